//! A rolling upgrade under load: leads of two versions in one group, and nothing is lost.
//!
//! ```text
//!  older   a b c     a - c     - - c  ...         clients write and read at all of them, all the time
//!  newer   - - -     - b -     a b -  ...  a b c  --> the feature level rises, the states are the same
//!                    '-- each of these groups is led by either version for a while
//! ```
//!
//! Each lead is upgraded as `docs/operations/upgrade.md` describes. The clients' history is checked as in [`crate::faults`],
//! but no faults are injected.

use std::{
    collections::BTreeSet,
    fmt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use control_model::feature::LEVEL;
use tokio::{runtime::Builder, time::sleep};
use weft_rig::{leads::NAMES, random::Random};

use crate::{
    faults::pool::{ClientPool, ClientStats, Record},
    leads::{LeadHosts, Leads},
};

/// Upgrade order. A leader hands over to the first of the others, so with this order both versions get to lead in both
/// mixed groups.
const ORDER: [usize; 3] = [0, 2, 1];
/// Timeout of each step.
const PATIENCE: Duration = Duration::from_secs(60);
/// Log entries to wait for the leads' state comparison, which happens every 5,000. How long they take depends on the machine.
const COMPARISON_ENTRIES: u64 = 10_000;
const LOOK: Duration = Duration::from_millis(200);

#[derive(Clone, Debug)]
pub struct MixedVersionRun {
    /// The folder with the older `weft`.
    pub older: PathBuf,
    /// The folder with the newer one.
    pub newer: PathBuf,
    /// Directory for the leads' data and for the record of a failed run.
    pub data: PathBuf,
    /// Seed of the clients' operations.
    pub seed: u64,
    /// Time under each leader of a mixed group.
    pub time: Duration,
}

/// Summary of a successful run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The feature level before and after it.
    pub levels: (u64, u64),
    /// The entry at which the upgraded leads had the same state.
    pub compared: u64,
    pub seen: ClientStats,
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ((before, after), entry) = (self.levels, self.compared);
        write!(
            f,
            "feature level {before}, then {after}; the same state at entry {entry}: {}",
            self.seen
        )
    }
}

/// The leads, and what was done to them.
struct Upgrade<'a> {
    what: &'a MixedVersionRun,
    leads: Leads,
    newer: BTreeSet<usize>,
    began: Instant,
    event_log: String,
}

impl MixedVersionRun {
    /// # Errors
    /// A check fails (the error names the file with the record), or a prerequisite is missing.
    pub fn run(&self) -> Result<Summary> {
        let folder = crate::folder_in(&self.data, "weft-mixed-")?;
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .context("failed to start the runtime")?;
        runtime.block_on(self.live(folder.path()))
    }

    async fn live(&self, folder: &Path) -> Result<Summary> {
        let leads = Leads::start(&self.older, folder, &[], LeadHosts::here()?).await?;
        let mut crowd = ClientPool::gather(&leads, &mut Random::new(self.seed));
        let mut upgrade = Upgrade {
            what: self,
            leads,
            newer: BTreeSet::new(),
            began: Instant::now(),
            event_log: String::new(),
        };
        let outcome = upgrade.run(&mut crowd).await;
        let (outcome, found) = match outcome {
            Ok(found) => (Ok(()), Some(found)),
            Err(error) => (Err(error), None),
        };
        let record = Record {
            leads: folder,
            kept: &self.data,
            name: format!("weft-mixed-{}", self.seed),
            event_log: upgrade.event_log.clone(),
        };
        let seen = crowd.end(outcome, record).await?;
        let (levels, compared) = found.context("an upgrade that fails ends with its error")?;
        Ok(Summary {
            levels,
            compared,
            seen,
        })
    }
}

impl Upgrade<'_> {
    /// Upgrades the leads in turn. Returns the feature levels and the index at which the states were compared.
    async fn run(&mut self, crowd: &mut ClientPool) -> Result<((u64, u64), u64)> {
        self.work(crowd).await?;
        let before = self.status("level").await?;
        for lead in ORDER {
            self.exchange(lead).await?;
            let older: BTreeSet<_> = (0..NAMES.len())
                .filter(|it| !self.newer.contains(it))
                .collect();
            if !older.is_empty() {
                for version in [self.newer.clone(), older] {
                    self.let_lead(&version).await?;
                    self.work(crowd).await?;
                }
                let level = self.status("level").await?;
                ensure!(
                    level == before,
                    "the feature level rose from {before} to {level} while a lead was older"
                );
            }
        }
        let since = self.status("log_index").await?;
        self.until("the feature level has risen", PATIENCE, async |this| {
            Ok((this.status_field("level").await? == u64::from(LEVEL)).then_some(()))
        })
        .await?;
        let (compared, is_same) = loop {
            self.work(crowd).await?;
            // The request fails during an election.
            if let Ok(Some(found)) = self.compared(since).await {
                break found;
            }
            ensure!(
                self.status("log_index").await? < since + COMPARISON_ENTRIES,
                "the leads did not compare their states within {COMPARISON_ENTRIES} log entries"
            );
        };
        ensure!(
            is_same,
            "the leads have different states at entry {compared}"
        );
        Ok(((before, u64::from(LEVEL)), compared))
    }

    fn log(&mut self, what: &str) {
        let line = format!("{:.1?}: {what}", self.began.elapsed());
        println!("{line}");
        self.event_log.push_str(&line);
        self.event_log.push('\n');
    }

    /// Lets the clients work for a while.
    async fn work(&mut self, crowd: &mut ClientPool) -> Result<()> {
        let before = crowd.acknowledged();
        let end = Instant::now() + self.what.time;
        while Instant::now() < end {
            sleep(LOOK).await;
            crowd.look()?;
            self.all_run()?;
        }
        let written = crowd.acknowledged() - before;
        ensure!(written > 0, "no write was acknowledged");
        self.log(&format!("{written} writes"));
        Ok(())
    }

    /// Fails if a lead has exited.
    fn all_run(&mut self) -> Result<()> {
        for (lead, name) in NAMES.iter().enumerate() {
            let ended = self.leads.group.ended(lead)?;
            ensure!(ended.is_none(), "lead {name} ended by itself: {ended:?}");
        }
        Ok(())
    }

    async fn exchange(&mut self, lead: usize) -> Result<()> {
        let name = NAMES[lead];
        self.until("another lead leads", PATIENCE, async |this| {
            // It may be refused while the others catch up, and is asked for again.
            let drained = this.leads.drain_lead(lead).await;
            Ok((drained.is_ok() && this.leads.leader().await? != lead).then_some(()))
        })
        .await?;
        self.leads.exchange(lead, &self.what.newer).await?;
        self.newer.insert(lead);
        self.leads.await_lead(lead).await?;
        self.log(&format!("lead {name} is of the newer version"));
        Ok(())
    }

    /// Moves leadership to one of `wanted`.
    async fn let_lead(&mut self, wanted: &BTreeSet<usize>) -> Result<()> {
        let leader = self
            .until(
                "a lead of the other version leads",
                PATIENCE,
                async |this| {
                    let leader = this.leads.leader().await?;
                    if wanted.contains(&leader) {
                        return Ok(Some(leader));
                    }
                    // It may be refused while the others catch up, and is asked for again.
                    let _ = this.leads.drain_lead(leader).await;
                    Ok(None)
                },
            )
            .await?;
        let version = match self.newer.contains(&leader) {
            true => "newer",
            false => "older",
        };
        self.log(&format!("lead {} leads, {version}", NAMES[leader]));
        Ok(())
    }

    /// Reads a number from `weft status`, retrying until a lead answers.
    async fn status(&mut self, name: &str) -> Result<u64> {
        let value = self.until("a lead says how it is", PATIENCE, async |this| {
            Ok(Some(this.status_field(name).await?))
        });
        value.await
    }

    async fn status_field(&self, name: &str) -> Result<u64> {
        let status = self.leads.get(0, "/v1/status").await?;
        status[name]
            .as_u64()
            .with_context(|| format!("a status has the number {name:?}: {status}"))
    }

    /// The index after `since` at which all leads reported their state, and whether the states match.
    async fn compared(&self, since: u64) -> Result<Option<(u64, bool)>> {
        let leads = self.leads.get(0, "/v1/leads").await?;
        let leads = leads["items"].as_array().context("a list has items")?;
        let checkpoints: BTreeSet<_> = leads
            .iter()
            .map(|lead| {
                (
                    lead["state"]["index"].as_u64(),
                    lead["state"]["hash"].as_str(),
                )
            })
            .collect();
        let entries: BTreeSet<_> = checkpoints.iter().map(|(index, _)| *index).collect();
        let [Some(entry)] = entries.into_iter().collect::<Vec<_>>()[..] else {
            return Ok(None);
        };
        Ok((entry > since).then_some((entry, checkpoints.len() == 1)))
    }

    /// Waits until `look` finds something.
    async fn until<T>(
        &mut self,
        what: &str,
        limit: Duration,
        mut look: impl AsyncFnMut(&Self) -> Result<Option<T>>,
    ) -> Result<T> {
        let end = Instant::now() + limit;
        loop {
            self.all_run()?;
            let found = look(self).await;
            match found {
                Ok(Some(found)) => return Ok(found),
                found if Instant::now() >= end => {
                    found.with_context(|| format!("not in {limit:?}: {what}"))?;
                    anyhow::bail!("not in {limit:?}: {what}");
                }
                // A leader is being elected, or a lead starts.
                _ => sleep(LOOK).await,
            }
        }
    }
}
