//! The deadline for single-writer instances. The agent writes it, and each such instance's fence enforces it.
//!
//! ```text
//!  engine.rs --Lease--> store.rs --RUN_DIR/lease.json--> host/src/launcher/fence.rs, and the agent's next life
//! ```
//!
//! Times in the file count from boot and include suspension, so all processes agree on them and a reboot invalidates
//! them. A fence may be an older version than the agent, so fields may only be added.
//!
//! A full disk must not stop instances, so two files alternate: the preallocated spare is overwritten and then swaps
//! names with the current file.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::PermissionsExt,
    path::Path,
    sync::OnceLock,
    time::{Duration, Instant},
};

use nix::{
    fcntl::{AT_FDCWD, RenameFlags, renameat2},
    time::ClockId,
};
use serde::{Deserialize, Serialize};

pub const FILE: &str = "lease.json";
/// Bytes preallocated per lease file: enough for about 200 unavailable nodes.
const ROOM: usize = 16 << 10;
/// Consecutive clock reads are this close unless the thread was preempted between them.
const CLOSE: Duration = Duration::from_millis(1);
/// Any real suspension lasts longer than this.
const MIN_SUSPENSION: Duration = Duration::from_millis(100);

/// The deadlines for single-writer instances, on the agent's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    /// Expiry of the cluster's lease; `None` if it never had one.
    pub ends: Option<Instant>,
    /// For each unavailable node, the time at which it will have been away for a whole lease. The leads rely on this
    /// deadline too.
    pub cut_off: BTreeMap<String, Instant>,
}

/// The boot ID and the time since boot.
pub type BootClock = (String, Duration);

/// The on-disk form of a [`Lease`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRecord {
    boot: String,
    /// Since the machine's boot, milliseconds.
    ends_ms: u64,
    /// The deadlines of unavailable nodes; since the machine's boot, milliseconds.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    cut_off_ms: BTreeMap<String, u64>,
}

impl LeaseRecord {
    /// Converts `lease` to boot time, given the boot clock at `now`; `None` without a lease.
    pub fn new(lease: &Lease, now: Instant, (boot, since): BootClock) -> Option<Self> {
        let at = |end: Instant| {
            let at = match end.checked_duration_since(now) {
                Some(left) => since + left,
                None => since.saturating_sub(now - end),
            };
            u64::try_from(at.as_millis()).unwrap_or(u64::MAX)
        };
        let cut_off = lease.cut_off.iter();
        Some(Self {
            ends_ms: at(lease.ends?),
            cut_off_ms: cut_off
                .map(|(node, end)| (node.clone(), at(*end)))
                .collect(),
            boot,
        })
    }

    /// The lease's expiry, given the boot clock at `now`; `None` if it has passed.
    pub fn still_to_come(&self, now: Instant, (boot, since): &BootClock) -> Option<Instant> {
        let left = Duration::from_millis(self.ends_ms).checked_sub(*since)?;
        (self.boot == *boot).then(|| now + left)
    }

    /// The time at which each unavailable node went away: its deadline minus `lease`.
    pub fn away(
        &self,
        lease: Duration,
        now: Instant,
        (boot, since): &BootClock,
    ) -> BTreeMap<String, Instant> {
        let cut_off = self.cut_off_ms.iter().filter(|_| self.boot == *boot);
        let away = cut_off.filter_map(|(node, end)| {
            let began = Duration::from_millis(*end).saturating_sub(lease);
            let began = now.checked_sub(since.saturating_sub(began))?;
            Some((node.clone(), began))
        });
        away.collect()
    }

    /// The deadline for single-writer instances on `node`, as time since boot; `None` if the file is from another boot.
    pub fn fence_at(&self, node: &str, boot: &str) -> Option<Duration> {
        let cut_off = self.cut_off_ms.get(node).copied().unwrap_or(u64::MAX);
        (self.boot == boot).then(|| Duration::from_millis(self.ends_ms.min(cut_off)))
    }
}

/// Replaces the lease file atomically. Allocates no disk blocks once both files exist.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let spare = path.with_extension("spare");
    write(&spare, bytes)?;
    match renameat2(
        AT_FDCWD,
        &spare,
        AT_FDCWD,
        path,
        RenameFlags::RENAME_EXCHANGE,
    ) {
        Ok(()) => Ok(()),
        // There is none yet, or the file system cannot exchange names.
        Err(_) => {
            fs::rename(&spare, path)?;
            write(&spare, bytes)
        }
    }
}

/// Overwrites the file in place and pads it to [`ROOM`] with spaces, which JSON ignores.
fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)?;
    file.set_permissions(fs::Permissions::from_mode(0o600))?;
    let had = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
    let mut padded = bytes.to_vec();
    padded.resize(bytes.len().max(had), b' ');
    file.write_all(&padded)?;
    if let Some(more) = ROOM.checked_sub(padded.len()) {
        // Padding may fail on a full disk; the lease itself is already written.
        let _ = file.write_all(&vec![b' '; more]);
    }
    Ok(())
}

/// The globally unique boot ID.
pub fn boot() -> io::Result<String> {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    Ok(id.trim().to_owned())
}

/// The time since boot, including suspension.
pub fn since_boot() -> Duration {
    read(ClockId::CLOCK_BOOTTIME)
}

/// Time spent suspended since the first call. Leases elapse during suspension, but [`Instant`] does not advance.
pub(crate) fn suspended() -> Duration {
    static FIRST: OnceLock<Duration> = OnceLock::new();
    let total = loop {
        let before = since_boot();
        let awake = read(ClockId::CLOCK_MONOTONIC);
        if since_boot() - before < CLOSE {
            break before.saturating_sub(awake);
        }
    };
    asleep(*FIRST.get_or_init(|| total), total)
}

/// Time spent suspended, given the offset between the two clocks at `first` and now (`total`).
fn asleep(first: Duration, total: Duration) -> Duration {
    let since = total.saturating_sub(first);
    if since < MIN_SUSPENSION {
        Duration::ZERO
    } else {
        since
    }
}

fn read(clock: ClockId) -> Duration {
    let time = clock.now();
    time.expect("Linux has had both clocks since 2.6.39").into()
}

/// Tokio's clock (pausing it pauses the agent) plus the time spent suspended, during which leases elapse.
pub fn now() -> Instant {
    clock().0
}

/// Returns [`now`] and the time spent suspended.
pub fn clock() -> (Instant, Duration) {
    let awake = tokio::time::Instant::now().into_std();
    let suspended = suspended();
    (awake + suspended, suspended)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn clock(boot: &str, seconds: u32) -> BootClock {
        (boot.to_owned(), SECOND * seconds)
    }

    #[test]
    fn a_lease_ends_at_the_same_time_in_the_next_life_and_not_after_a_reboot() {
        let now = Instant::now() + SECOND * 100;
        let lease = Lease {
            ends: Some(now + SECOND * 10),
            cut_off: BTreeMap::new(),
        };
        let written = LeaseRecord::new(&lease, now, clock("a", 50)).unwrap();
        let ends = |boot, seconds| written.still_to_come(now, &clock(boot, seconds));
        assert_eq!(ends("a", 53), Some(now + SECOND * 7));
        assert_eq!(ends("a", 61), None);
        assert_eq!(ends("b", 53), None);
        assert_eq!(
            LeaseRecord::new(&Lease::default(), now, clock("a", 50)),
            None
        );
    }

    #[test]
    fn an_instance_ends_with_the_lease_or_when_its_node_was_away_for_one() {
        let now = Instant::now() + SECOND * 100;
        let lease = Lease {
            ends: Some(now + SECOND * 10),
            cut_off: BTreeMap::from([
                ("away".to_owned(), now + SECOND * 4),
                ("long-away".to_owned(), now - SECOND * 3),
            ]),
        };
        let written = LeaseRecord::new(&lease, now, clock("a", 50)).unwrap();
        let text = serde_json::to_string(&written).unwrap();
        let read: LeaseRecord = serde_json::from_str(&text).unwrap();
        for (node, boot, seconds) in [
            ("here", "a", Some(60)),
            ("away", "a", Some(54)),
            ("long-away", "a", Some(47)),
            ("here", "b", None),
        ] {
            let ends = seconds.map(|seconds| SECOND * seconds);
            assert_eq!(read.fence_at(node, boot), ends, "{node} {boot}");
        }
    }

    #[test]
    fn a_node_that_was_away_before_the_agents_restart_has_been_so_since_then() {
        let now = Instant::now() + SECOND * 100;
        let lease = Lease {
            ends: Some(now + SECOND * 10),
            cut_off: BTreeMap::from([
                ("away".to_owned(), now + SECOND * 4),
                ("long-away".to_owned(), now - SECOND * 3),
            ]),
        };
        let written = LeaseRecord::new(&lease, now, clock("a", 50)).unwrap();
        let later = now + SECOND * 2;
        let away = BTreeMap::from([
            ("away".to_owned(), now - SECOND * 6),
            ("long-away".to_owned(), now - SECOND * 13),
        ]);
        assert_eq!(written.away(SECOND * 10, later, &clock("a", 52)), away);
        let rebooted = written.away(SECOND * 10, later, &clock("b", 52));
        assert_eq!(rebooted, BTreeMap::new());
    }

    #[test]
    fn a_lease_that_is_replaced_is_read_whole_and_keeps_its_blocks() {
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE);
        let inodes = || {
            let names = [path.clone(), path.with_extension("spare")];
            names.map(|name| fs::metadata(name).unwrap().ino())
        };
        let long = vec!["x"; 10_000];
        replace(&path, &serde_json::to_vec(&long).unwrap()).unwrap();
        let [first, second] = inodes();
        for text in ["a longer one", "short"] {
            replace(&path, &serde_json::to_vec(text).unwrap()).unwrap();
            let read: String = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
            assert_eq!(read, text);
            assert!(fs::metadata(&path).unwrap().len() >= 16 << 10);
        }
        assert_eq!(inodes(), [first, second]);
    }

    #[test]
    fn only_the_time_since_the_first_look_counts_as_suspended_and_no_jitter_does() {
        for (first, total, time) in [
            (7_000, 7_000, 0),
            (7_000, 7_099, 0),
            (7_000, 6_999, 0), // The clocks were read closer together than at first.
            (7_000, 7_100, 100),
            (7_000, 9_000, 2_000),
        ] {
            let [first, total, time] = [first, total, time].map(Duration::from_millis);
            assert_eq!(asleep(first, total), time, "{first:?} {total:?}");
        }
    }

    #[test]
    fn a_machine_that_is_awake_was_not_suspended() {
        assert_eq!(suspended(), Duration::ZERO);
        assert_eq!(boot().unwrap().len(), 36);
    }
}
