//! A node without a BPF file system, as each of kind's is.

use anyhow::{Context, Result};
use serde_json::json;

use super::{chart::is_in_mesh, pods, says};
use crate::{demo::mesh::text, kubernetes::testbed::Testbed};

const NODE: &str = "n2";
const UPGRADE: &str =
    "upgrade weft daemonset/chart -n weft-system --reset-then-reuse-values --wait --timeout 150s";

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report.step("a node has no BPF file system");
    let paris = &bed.paris;
    let netmanager = format!(
        "pods -n weft-system -l app.kubernetes.io/name=weft-netmanager --field-selector spec.nodeName={NODE}"
    );
    paris.on(NODE, "umount /sys/fs/bpf")?;
    paris.kubectl(&format!("delete {netmanager}"))?;
    let refusal = bed.soon("its NetManager says so", || {
        let listed = paris.list(&netmanager)?;
        let pod = listed.first().context("the node has no NetManager")?;
        let name = text(&pod["metadata"], "name");
        let log = paris.kubectl(&format!("-n weft-system logs {name}"))?;
        says(&log, "no bpf file system")
    });
    paris.helm(&format!("{UPGRADE} -f daemonset/chart/presets/kind.yaml"))?;
    bed.soon("kind's preset mounts one for the node", || {
        paris.on(NODE, "ls /sys/fs/bpf/weft/programs")?;
        is_in_mesh(bed, paris)
    })?;
    bed.check("a pod there gets net1", || {
        let mut pod = pods::idle("bpffs", NODE);
        pod["metadata"]["annotations"] = json!({ "weft.dev/attach": "true" });
        pods::start(paris, &[pod])?;
        paris.exec("bpffs", "ls /sys/class/net/net1").map(|_| "")
    });
    paris.kubectl("-n shop delete pod bpffs --ignore-not-found")?;
    paris.helm(&format!("{UPGRADE} --set node.mountBpffs=false"))?;
    refusal
}
