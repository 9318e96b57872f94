//! Runs real leads under injected faults and checks that the clients' history is linearizable.
//!
//! ```text
//!  50 clients --TLS, idempotency keys--> lead a, b, c, each in a namespace of its own      history --> linearizable?
//!                                          ^
//!  seed --> nemesis: kill -9, SIGSTOP, cuts by nftables, a full file system
//! ```
//!
//! A register is an application with one service, named by the value; its generation counts the writes. Lost writes,
//! duplicate writes and stale reads therefore all break the history. Power cuts and clock jumps are left to the
//! simulation (`cargo xtask sim`).

mod client;
mod nemesis;
pub mod pool;
mod registers;

use std::{
    fmt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use tokio::{runtime::Builder, time::sleep};
use weft_rig::{leads::NAMES, random::Random};

use self::{
    nemesis::{Machines, Nemesis},
    pool::{CLIENTS, ClientPool, ClientStats, Record},
};
use crate::leads::{LeadHosts, Leads, apart::LeadNetwork};

/// The lead whose file system is small.
const SMALL: usize = 2;
/// Size of that file system, bytes.
const SIZE: u64 = 128 << 20;
/// Timeout after the last fault until every lead serves.
const RECOVERY: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub struct Faults {
    /// The folder with `weft`.
    pub binaries: PathBuf,
    /// Directory for the leads' data and for the record of a failed run.
    pub data: PathBuf,
    /// Seed of the fault schedule.
    pub seed: u64,
    /// Duration of fault injection.
    pub time: Duration,
    /// The round-trip time between the leads.
    pub rtt: Duration,
}

/// Summary of a successful run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    pub faults: usize,
    pub seen: ClientStats,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} faults: {}", self.faults, self.seen)
    }
}

impl Faults {
    /// Runs it, as root and in a mount namespace of its own.
    ///
    /// # Errors
    /// A check fails (the error names the file with the record), or a prerequisite is missing.
    pub fn run(&self) -> Result<Summary> {
        let folder = crate::folder_in(&self.data, "weft-faults-")?;
        let small = folder.path().join(format!("weft/data-{}", NAMES[SMALL]));
        let disk = nemesis::Disk::mount(&small, SIZE)?;
        let machines = LeadNetwork::new(self.rtt)?;
        // Processes that this thread starts die with it.
        machines.hub().run(|| {
            let runtime = Builder::new_current_thread()
                .enable_all()
                .build()
                .context("failed to start the runtime")?;
            runtime.block_on(self.live(folder.path(), &machines, disk))
        })
    }

    async fn live(
        &self,
        folder: &Path,
        machines: &LeadNetwork,
        disk: nemesis::Disk,
    ) -> Result<Summary> {
        let mut random = Random::new(self.seed);
        let leads = Leads::start(&self.binaries, folder, &[], LeadHosts::apart(machines)).await?;
        let mut crowd = ClientPool::gather(&leads, &mut random);
        let mut nemesis = Nemesis::new(
            Machines {
                leads,
                apart: machines,
                disk,
                small: SMALL,
            },
            random,
        );
        let outcome = self.torment(&mut nemesis, &mut crowd).await;
        let record = Record {
            leads: folder,
            kept: &self.data,
            name: format!("weft-faults-{}", self.seed),
            event_log: nemesis.event_log(),
        };
        let seen = crowd.end(outcome, record).await?;
        Ok(Summary {
            faults: nemesis.count(),
            seen,
        })
    }

    /// Injects faults until the time is up, heals them, and requires every lead to serve all acknowledged writes.
    async fn torment(&self, nemesis: &mut Nemesis<'_>, crowd: &mut ClientPool) -> Result<()> {
        let end = Instant::now() + self.time;
        while Instant::now() < end {
            nemesis.strike().await?;
            crowd.look()?;
        }
        nemesis.calm().await?;
        let end = Instant::now() + RECOVERY;
        let before = crowd.acknowledged();
        while let Err(error) = nemesis.all_serve().await {
            ensure!(
                Instant::now() < end,
                "not every lead serves again: {error:#}"
            );
            sleep(Duration::from_millis(200)).await;
        }
        while crowd.acknowledged() < before + CLIENTS {
            ensure!(Instant::now() < end, "changes are not acknowledged again");
            sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }
}
