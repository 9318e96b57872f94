//! The capacity of nodes whose file leaves it out: the machine's own, less a reserve for the system and Weft.

use std::{collections::BTreeMap, path::Path};

use control_model::goal::{Bytes, Cpu, Requests};

use super::LocalNode;

const RESERVED_CPU_MILLI: u64 = 100;
/// A tenth of the memory is reserved, within these bounds, and never more than half.
const MIN_RESERVED_BYTES: u64 = 256 << 20;
const MAX_RESERVED_BYTES: u64 = 2 << 30;

/// The CPUs that this process may use, the machine's memory, and the size of the file system on which `data` is or will be.
pub(crate) fn of_machine(data: &Path) -> Requests {
    let cpus = std::thread::available_parallelism().map_or(1, |it| it.get() as u64);
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let total = meminfo.lines().find_map(|it| it.strip_prefix("MemTotal:"));
    let kib = total.and_then(|it| it.split_whitespace().next()?.parse::<u64>().ok());
    Requests {
        cpu: Cpu::milli(cpus * 1000),
        memory: Bytes::new(kib.unwrap_or(0) << 10),
        gpus: 0,
        disk: Bytes::new(data.ancestors().find_map(disk).map_or(0, |(_, size)| size)),
    }
}

/// The free and the total bytes of the file system.
pub(crate) fn disk(dir: &Path) -> Option<(u64, u64)> {
    let stats = rustix::fs::statvfs(dir).ok()?;
    Some((
        stats.f_bavail.saturating_mul(stats.f_frsize),
        stats.f_blocks.saturating_mul(stats.f_frsize),
    ))
}

/// Each node's capacity. Nodes without a value share equally what the others leave.
pub(crate) fn divide(nodes: &[LocalNode], machine: Requests) -> BTreeMap<String, Requests> {
    let share = |total: u64, given: &dyn Fn(&LocalNode) -> Option<u64>| {
        let taken = nodes.iter().filter_map(given).fold(0, u64::saturating_add);
        let sharers = nodes.iter().filter(|it| given(it).is_none()).count();
        total.saturating_sub(taken) / sharers.max(1) as u64
    };
    let memory = machine.memory.get();
    let reserved = (memory / 10).clamp(MIN_RESERVED_BYTES, MAX_RESERVED_BYTES);
    let memory = memory - reserved.min(memory / 2);
    let memory = share(memory, &|it| it.memory.map(Bytes::get)) >> 20 << 20;
    let cpu = machine.cpu.as_milli().saturating_sub(RESERVED_CPU_MILLI);
    let cpu = share(cpu, &|it| it.cpu.map(Cpu::as_milli));
    // The kubelet keeps a tenth too.
    let disk = share(machine.disk.get() / 10 * 9, &|_| None);
    let capacity = |node: &LocalNode| Requests {
        cpu: node.cpu.unwrap_or(Cpu::milli(cpu)),
        memory: node.memory.unwrap_or(Bytes::new(memory)),
        gpus: node.gpus,
        disk: Bytes::new(disk >> 20 << 20),
    };
    let nodes = nodes.iter();
    nodes.map(|it| (it.name.clone(), capacity(it))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_without_values_share_the_machine_less_its_reserve() {
        let nodes = "[{ name: a, cni_socket: s, cpu: 1, memory: 1Gi }, { name: b, cni_socket: s }, \
                     { name: c, cni_socket: s, memory: 1Gi }]";
        let nodes: Vec<LocalNode> = serde_saphyr::from_str(nodes).unwrap();
        for (nodes, machine_mib, want) in [
            (&nodes[..], 10_240, (1_450, 7_168)),
            (&nodes[1..2], 1_024, (3_900, 768)),
            (&nodes[1..2], 400, (3_900, 200)),
        ] {
            let machine = Requests {
                cpu: Cpu::milli(4_000),
                memory: Bytes::new(machine_mib << 20),
                gpus: 0,
                disk: Bytes::new(10 << 30),
            };
            let b = divide(nodes, machine)["b"];
            assert_eq!((b.cpu.as_milli(), b.memory.get() >> 20), want);
            assert_eq!(b.disk.get() * nodes.len() as u64, 9 << 30);
        }
        let machine = of_machine(Path::new("/not/there/yet"));
        assert!(machine.memory.get() > 0 && machine.disk.get() > 0);
    }
}
