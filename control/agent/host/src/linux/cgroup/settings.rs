//! Translates requests and limits into the values of cgroup files (kernel: admin-guide/cgroup-v2, cgroup-v1/memory).

use control_model::goal::{Requests, runtime::Limits};

use super::Kind;

/// The kernel's default period. The minimum quota is a hundredth of it.
const PERIOD_US: u64 = 100_000;

/// The files to write, in order. An instance without a CPU request gets the least share, as on Kubernetes.
pub(super) fn settings(
    kind: Kind,
    requests: Requests,
    limits: Limits,
) -> Vec<(&'static str, String)> {
    let request = requests.cpu.as_milli();
    let quota = match limits.cpu.as_milli() {
        0 => None,
        limit => Some((limit * PERIOD_US / 1000).max(PERIOD_US / 100)),
    };
    let memory = [limits.memory.get(), requests.memory.get()];
    let memory = memory.into_iter().find(|bytes| *bytes > 0);
    // One CPU weighs the kernel's default: 100 under v2, 1024 under v1.
    let all = match kind {
        Kind::V2 => vec![
            ("cpu.weight", Some((request / 10).clamp(1, 10_000))),
            // A quota alone keeps the default period.
            ("cpu.max", quota),
            ("memory.max", memory),
            ("memory.swap.max", memory.map(|_| 0)),
        ],
        Kind::V1Cpu => vec![
            (
                "cpu.shares",
                Some((request * 1024 / 1000).clamp(2, 262_144)),
            ),
            ("cpu.cfs_period_us", quota.map(|_| PERIOD_US)),
            ("cpu.cfs_quota_us", quota),
        ],
        // The second counts memory and swap together, and must never be below the first.
        Kind::V1Memory => vec![
            ("memory.limit_in_bytes", memory),
            ("memory.memsw.limit_in_bytes", memory),
        ],
        Kind::V1Usage | Kind::V1Pids => Vec::new(),
    };
    all.into_iter()
        .filter_map(|(file, value)| Some((file, value?.to_string())))
        .collect()
}

/// The warning for a kernel that lacks `file`, with the way out. `swaps` is the text of `/proc/swaps`.
pub(super) fn warning(file: &str, swaps: &str) -> Option<&'static str> {
    match file {
        "memory.max" | "memory.limit_in_bytes" => Some(NO_MEMORY_CONTROLLER),
        "memory.swap.max" | "memory.memsw.limit_in_bytes" => {
            // The first line holds the headings.
            (swaps.lines().count() > 1).then_some(
                "instances can exceed their memory limits by swapping: boot with swapaccount=1, or run swapoff -a",
            )
        }
        "cpu.weight" | "cpu.shares" => Some(
            "CPU requests are not enforced: the cpu cgroup controller is not available to this process",
        ),
        _ => Some(
            "CPU limits are not enforced: they need the cpu cgroup controller and a kernel with \
             CONFIG_CFS_BANDWIDTH",
        ),
    }
}

pub(super) const NO_MEMORY_CONTROLLER: &str = "memory limits are not enforced: the memory cgroup controller is not available; on Raspberry Pi \
 OS, append cgroup_enable=memory to the line in /boot/firmware/cmdline.txt and reboot";
