//! Memory use by kind of process.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use serde_json::Value;

use super::{
    mesh::{Mesh, text},
    report::Report,
};

/// Memory budget per process, MiB. Excludes map memory and code, which is shared and larger in the demo's build than in
/// a release.
const BUDGETS: [(&str, u64); 5] = [
    ("netmanager", 15),
    ("tunnel", 16),
    ("paths", 8),
    ("lead", 50),
    ("agent", 20),
];

/// Reports the largest process of each kind and checks its budget.
pub(super) fn show(mesh: &Mesh, report: &Report) -> Result<()> {
    let largest = largest(&mesh.processes()?);
    for (kind, budget) in BUDGETS {
        let Some((count, own, maps)) = largest.get(kind) else {
            // The kernel's WireGuard needs no process.
            ensure!(kind == "tunnel", "no {kind} process runs");
            continue;
        };
        let seen = format!("{:.1} MiB the largest of {count}", *own as f64 / 1024.0);
        let seen = match maps {
            0 => seen,
            maps => format!("{seen}, and {:.1} MiB of maps", *maps as f64 / 1024.0),
        };
        let claim = format!("each {kind} process takes at most {budget} MiB");
        report.claim(
            &claim,
            if *own <= budget * 1024 {
                Ok(seen)
            } else {
                Err(seen)
            },
        );
    }
    Ok(())
}

/// Per kind: the process count, and the largest private and map memory, KiB.
fn largest(processes: &[Value]) -> BTreeMap<String, (usize, u64, u64)> {
    let mut kinds: BTreeMap<String, (usize, u64, u64)> = BTreeMap::new();
    for process in processes {
        let number = |name: &str| process[name].as_u64().unwrap_or(0);
        let entry = kinds.entry(text(process, "kind").to_owned()).or_default();
        entry.0 += 1;
        entry.1 = entry.1.max(number("own_kib"));
        entry.2 = entry.2.max(number("map_kib"));
    }
    kinds
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_largest_of_a_kind_counts() {
        let processes = [
            json!({ "kind": "lead", "own_kib": 10, "map_kib": 0 }),
            json!({ "kind": "lead", "own_kib": 30, "map_kib": 0 }),
            json!({ "kind": "agent", "own_kib": 5, "map_kib": 2 }),
        ];
        let largest = largest(&processes);
        assert_eq!(largest["lead"], (2, 30, 0));
        assert_eq!(largest["agent"], (1, 5, 2));
    }
}
