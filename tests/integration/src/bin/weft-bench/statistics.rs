//! The kernel's run time and run count of a dispatcher, including its tail calls.
//!
//! The kernel counts while a `BPF_ENABLE_STATS` descriptor is open, so counting ends with this process.
//! `kernel.bpf_stats_enabled` is not touched.

use std::{
    os::fd::OwnedFd,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use aya::{
    programs::ProgramInfo,
    sys::{Stats, enable_stats},
};

/// The programs of `bench datapath`, by position. The client's node translates packets, the backend's node only checks
/// and delivers them; between pods of one node one program does both.
pub(crate) const PROGRAMS: [&str; 5] = [
    "pod, same node",
    "pod, client's node",
    "tunnel, backend's node",
    "pod, backend's node",
    "tunnel, client's node",
];

/// Fewer runs in a round are only background traffic, such as neighbour discovery.
const FEWEST: u64 = 100;

/// Whether a case of the figures is a program.
pub(crate) fn is_program(case: &str) -> bool {
    PROGRAMS.contains(&case)
}

/// Programs are counted as long as this lives.
#[derive(Debug)]
pub(crate) struct BpfStatsGuard {
    _statistics: OwnedFd,
}

impl BpfStatsGuard {
    pub(crate) fn start() -> Result<Self> {
        let statistics = enable_stats(Stats::RunTime)
            .context("failed to enable the kernel's program statistics")?;
        Ok(Self {
            _statistics: statistics,
        })
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Program {
    pin: PathBuf,
}

/// Totals since the program was loaded, while statistics were enabled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Runs {
    nanoseconds: u64,
    count: u64,
}

impl Program {
    /// The dispatcher of this name among a NetManager's pins.
    pub(crate) fn pinned_below(bpffs: &Path, name: &str) -> Result<Self> {
        let pin = bpffs.join("programs").join(name);
        ensure!(pin.exists(), "no program is pinned at {}", pin.display());
        Ok(Self { pin })
    }

    pub(crate) fn runs(&self) -> Result<Runs> {
        let info = ProgramInfo::from_pin(&self.pin)
            .with_context(|| format!("failed to ask for {}", self.pin.display()))?;
        Ok(Runs {
            nanoseconds: u64::try_from(info.run_time().as_nanos())
                .context("a program ran for centuries")?,
            count: info.run_count(),
        })
    }
}

impl Runs {
    /// Nanoseconds per run since `earlier`; `None` where no load can have made it run.
    pub(crate) fn since(self, earlier: Self) -> Option<f64> {
        let count = self.count.checked_sub(earlier.count)?;
        let nanoseconds = self.nanoseconds.checked_sub(earlier.nanoseconds)?;
        (count >= FEWEST).then(|| nanoseconds as f64 / count as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cost_of_a_run_is_that_of_the_runs_between_two_looks() {
        let runs = |nanoseconds, count| Runs { nanoseconds, count };
        assert_eq!(runs(10_900, 104).since(runs(900, 4)), Some(100.0));
        assert_eq!(runs(10_800, 103).since(runs(900, 4)), None);
    }
}
