//! Samples the power of the agent's own machine from the energy counters of Linux's powercap class.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use tokio::fs;

use super::power::{Sample, is_counted};

/// `USER_HZ`, the unit of `/proc/stat`.
const TICKS_PER_SECOND: f64 = 100.0;

#[derive(Debug)]
pub(super) struct Rapl {
    powercap: PathBuf,
    /// `/proc/stat`.
    stat: PathBuf,
    last: Option<Counters>,
}

#[derive(Debug)]
struct Counters {
    /// By the domain's directory.
    energy_uj: BTreeMap<PathBuf, u64>,
    ticks: Ticks,
}

/// The time of all CPUs together. It also serves as the clock, since it never steps.
#[derive(Debug)]
struct Ticks {
    busy: u64,
    all: u64,
    cpus: usize,
}

impl Rapl {
    pub(super) fn new(powercap: PathBuf, stat: PathBuf) -> Self {
        Self {
            powercap,
            stat,
            last: None,
        }
    }

    /// The means since the last call; `None` if that interval is of no use.
    pub(super) async fn sample(&mut self) -> Result<Option<Sample>, String> {
        let last = self.last.take();
        let energy_uj = energy(&self.powercap).await?;
        let ticks = ticks(&read(&self.stat).await?);
        let ticks = ticks.ok_or_else(|| format!("{} lists no CPU times", self.stat.display()))?;
        let now = self.last.insert(Counters { energy_uj, ticks });
        Ok(last.and_then(|last| between(&last, now)))
    }
}

/// A counter that went back has wrapped or was reset. The two look alike, so the interval is skipped.
fn between(last: &Counters, now: &Counters) -> Option<Sample> {
    let used = |(domain, uj): (&PathBuf, &u64)| uj.checked_sub(*last.energy_uj.get(domain)?);
    let used_uj: u64 = now.energy_uj.iter().map(used).sum::<Option<u64>>()?;
    let all = now
        .ticks
        .all
        .checked_sub(last.ticks.all)
        .filter(|it| *it > 0)?;
    let busy = now.ticks.busy.checked_sub(last.ticks.busy)?;
    let elapsed_ticks = all as f64 / now.ticks.cpus as f64;
    Some(Sample {
        node: String::new(),
        busy_vcpus: busy as f64 / elapsed_ticks,
        watts: used_uj as f64 / 1e6 / (elapsed_ticks / TICKS_PER_SECOND),
    })
}

async fn energy(powercap: &Path) -> Result<BTreeMap<PathBuf, u64>, String> {
    let absent = |why: &str| {
        let path = powercap.display();
        format!(
            "{path} {why}: most virtual machines and ARM boards have no RAPL; use a file or the declared figure"
        )
    };
    let unlisted = |error: io::Error| absent(&format!("cannot be listed ({error})"));
    let mut entries = fs::read_dir(powercap).await.map_err(unlisted)?;
    let mut energy_uj = BTreeMap::new();
    while let Some(entry) = entries.next_entry().await.map_err(unlisted)? {
        // AMD's domains have this prefix too. Those of `intel-rapl-mmio` are duplicates.
        let is_domain = entry
            .file_name()
            .to_string_lossy()
            .starts_with("intel-rapl:");
        let domain = entry.path();
        if is_domain && is_counted(read(&domain.join("name")).await?.trim()) {
            let file = domain.join("energy_uj");
            let uj = read(&file).await?.trim().parse::<u64>();
            energy_uj.insert(
                domain,
                uj.map_err(|_| format!("{} holds no number", file.display()))?,
            );
        }
    }
    match energy_uj.is_empty() {
        true => Err(absent("lists no package")),
        false => Ok(energy_uj),
    }
}

async fn read(file: &Path) -> Result<String, String> {
    fs::read_to_string(file).await.map_err(|error| {
        let way_out = match error.kind() {
            io::ErrorKind::PermissionDenied => ": run the agent as root, or use kepler",
            _ => "",
        };
        format!("failed to read {}: {error}{way_out}", file.display())
    })
}

/// The columns are those of proc_stat(5). The two for guests are left out, since `user` and `nice` include them.
fn ticks(stat: &str) -> Option<Ticks> {
    let columns = stat
        .lines()
        .next()?
        .strip_prefix("cpu ")?
        .split_whitespace();
    let columns: Vec<u64> = columns.map(|it| it.parse().ok()).collect::<Option<_>>()?;
    let [user, nice, system, idle, iowait, irq, softirq, steal, ..] = columns[..] else {
        return None;
    };
    let busy = user + nice + system + irq + softirq;
    let cpus = stat
        .lines()
        .skip(1)
        .filter(|it| it.starts_with("cpu"))
        .count();
    (cpus > 0).then_some(Ticks {
        busy,
        all: busy + idle + iowait + steal,
        cpus,
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Two CPUs after `seconds`, of which they were busy for `busy_seconds` together. Each domain has used `joules`.
    fn write_machine(root: &Path, seconds: u64, busy_seconds: u64, joules: u64) {
        for (folder, name) in [
            ("intel-rapl:0", "package-0"),
            ("intel-rapl:0:0", "core"),
            ("intel-rapl:0:1", "dram"),
            ("intel-rapl:1", "package-1"),
            ("intel-rapl:2", "psys"),
            ("intel-rapl-mmio:0", "package-0"),
        ] {
            let folder = root.join(folder);
            fs::create_dir_all(&folder).unwrap();
            fs::write(folder.join("name"), format!("{name}\n")).unwrap();
            fs::write(
                folder.join("energy_uj"),
                format!("{}\n", joules * 1_000_000),
            )
            .unwrap();
        }
        let (busy, idle) = (100 * busy_seconds, 100 * (2 * seconds - busy_seconds));
        let stat = format!("cpu  {busy} 0 0 {idle} 0 0 0 0 {busy} 0\ncpu0 1\ncpu1 1\nintr 7\n");
        fs::write(root.join("stat"), stat).unwrap();
    }

    #[tokio::test]
    async fn packages_and_memory_count_once_and_a_wrap_skips_one_interval() {
        let dir = tempfile::tempdir().unwrap();
        let mut rapl = Rapl::new(dir.path().to_owned(), dir.path().join("stat"));
        for (seconds, busy_seconds, joules, expected) in [
            (30, 0, 1000, None),
            (60, 45, 1600, Some((1.5, 60.0))),
            (90, 60, 100, None),
            (120, 75, 400, Some((0.5, 30.0))),
            (120, 75, 400, None),
        ] {
            write_machine(dir.path(), seconds, busy_seconds, joules);
            let sample = rapl.sample().await.unwrap();
            assert_eq!(
                sample.map(|it| (it.busy_vcpus, it.watts)),
                expected,
                "{seconds}"
            );
        }
    }

    #[tokio::test]
    async fn a_machine_without_rapl_says_so() {
        let dir = tempfile::tempdir().unwrap();
        for powercap in [dir.path().to_owned(), dir.path().join("missing")] {
            let mut rapl = Rapl::new(powercap, dir.path().join("stat"));
            let error = rapl.sample().await.unwrap_err();
            assert!(error.contains("have no RAPL"), "{error}");
        }
    }
}
