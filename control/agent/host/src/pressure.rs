//! Reports the free disk, and notices that the machine is short of disk or memory.

use std::{fs, io, sync::Weak, time::Duration};

use control_model::host::Pressure;

use crate::{config::capacity::disk, shared::Shared};

const INTERVAL: Duration = Duration::from_secs(2);
/// The least free space, unless that is more than a twentieth of the disk. It equals a lead's reserve.
const DISK_BYTES: u64 = 256 << 20;
/// The least available memory, as for the kubelet.
const MEMORY_BYTES: u64 = 100 << 20;

/// Reports to the driver's hosts until the driver is dropped.
pub(crate) fn watch(shared: Weak<Shared>) -> io::Result<()> {
    let (mut known, mut reported) = (None, None::<u64>);
    let look = move || {
        while let Some(shared) = shared.upgrade() {
            let found = judge(disk(&shared.data), memory(), known);
            if std::mem::replace(&mut known, found) != found {
                match found {
                    Some(resource) => {
                        tracing::warn!(
                            %resource,
                            help = "free disk space, as with weft image prune, or memory, or move services off this host",
                            "this host is short of a resource: it takes no new instances"
                        )
                    }
                    None => tracing::info!("this host takes new instances again"),
                }
                shared
                    .hosts
                    .send_modify(|hosts| hosts.values_mut().for_each(|it| it.pressure = found));
            }
            // Each report is a log entry.
            if let Some((free, _)) = disk(shared.volumes.root()).or_else(|| disk(&shared.data))
                && reported.is_none_or(|it| it.abs_diff(free) > (it / 8).max(DISK_BYTES / 8))
            {
                reported = Some(free);
                shared
                    .hosts
                    .send_modify(|hosts| hosts.values_mut().for_each(|it| it.free_disk = reported));
            }
            drop(shared);
            std::thread::sleep(INTERVAL);
        }
    };
    std::thread::Builder::new()
        .name("pressure".to_owned())
        .spawn(look)
        .map(drop)
}

/// A shortage ends at twice its threshold, so that it does not flap.
fn judge(
    disk: Option<(u64, u64)>,
    memory: Option<u64>,
    known: Option<Pressure>,
) -> Option<Pressure> {
    let is_short = |resource, free: u64, least: u64| {
        (free < least << u8::from(known == Some(resource))).then_some(resource)
    };
    let disk =
        disk.and_then(|(free, size)| is_short(Pressure::Disk, free, DISK_BYTES.min(size / 20)));
    disk.or_else(|| is_short(Pressure::Memory, memory?, MEMORY_BYTES))
}

fn memory() -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let line = text
        .lines()
        .find_map(|it| it.strip_prefix("MemAvailable:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_begins_at_its_threshold_and_ends_at_twice_that() {
        let (disk, memory) = (Some(Pressure::Disk), Some(Pressure::Memory));
        for (free_mib, size_mib, memory_mib, known, want) in [
            (256, 30_000, 100, None, None),
            (255, 30_000, 100, None, disk),
            (511, 30_000, 100, disk, disk),
            (512, 30_000, 100, disk, None),
            (60, 1_000, 100, None, None),
            (900, 30_000, 99, None, memory),
            (900, 30_000, 199, memory, memory),
        ] {
            assert_eq!(
                judge(
                    Some((free_mib << 20, size_mib << 20)),
                    Some(memory_mib << 20),
                    known
                ),
                want
            );
        }
        assert_eq!(judge(None, None, disk), None);
    }
}
