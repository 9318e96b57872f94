//! Corners of the plugin's calls, on network namespaces that stand for pods.

use anyhow::{Result, ensure};

use super::{load::SITE, pods, says};
use crate::{
    demo::mesh::{socket, vip},
    kubernetes::testbed::Testbed,
};

/// `cni COMMAND NUMBER [FIELDS]` calls the plugin for a network of its own; `add NUMBER` makes the namespace first.
const CALLS: &str = r#"cni() {
  CNI_COMMAND=$1 CNI_CONTAINERID=corner$2 CNI_NETNS=/run/netns/corner$2 CNI_IFNAME=net1 CNI_PATH=/opt/cni/bin \
  /opt/cni/bin/weft-cni <<<'{"cniVersion":"1.1.0","name":"corner","type":"weft-cni"'${3:-}'}'
}
add() { ip netns add corner$1; cni ADD $1; }
"#;

/// Fills the IPv4 blocks of a node of paris, which gets no further one while it is cut off.
pub(super) fn exhaust(bed: &Testbed) -> Result<()> {
    let script =
        format!("{CALLS} for i in $(seq 100); do said=$(add $i) || break; done; echo \"$said\"");
    says(&bed.paris.on("n2", &script)?, "IPv4")
}

/// The node of [`exhaust`], once it has waited for a block.
pub(super) fn without_ipv4(bed: &Testbed) -> Result<()> {
    bed.report.step("a node's IPv4 blocks have run out");
    let paris = &bed.paris;
    pods::start(paris, &[pods::idle("late", "n2")])?;
    bed.soon("a pod starts with IPv6 alone, and an event says so", || {
        let addresses = paris.exec("late", "busybox ip address show dev net1")?;
        ensure!(!addresses.contains("inet "), "{addresses}");
        says(&addresses, "inet6 fd")?;
        pods::event(paris, "late", "NoMeshIPv4")
    })?;
    bed.check(
        "GC with null for the valid attachments frees them all",
        || {
            let script =
                format!(r#"{CALLS} cni GC 0 ',"cni.dev/valid-attachments":null' && add 0"#);
            says(&paris.on("n2", &script)?, r#""address":"10.16."#).map(|()| "")
        },
    );
    paris
        .on(
            "n2",
            "for pod in /run/netns/corner*; do ip netns delete ${pod##*/}; done",
        )
        .map(drop)
}

/// The pod of [`without_ipv4`], once the leads have heard of it.
pub(super) fn served_by_ipv6(bed: &Testbed) -> Result<()> {
    bed.soon("the pod without IPv4 is served by the IPv6 VIP", || {
        let address = vip(&bed.listed("services")?, SITE, "balanced", 6)?;
        pods::answers(&bed.paris, "late", &socket(address, 80)).map(drop)
    })
}

/// Gives berlin the hook of kernels before 6.6.
pub(super) fn with_clsact(bed: &Testbed) -> Result<()> {
    let berlin = &bed.berlin;
    let patch = r#"[{"op":"add","path":"/spec/template/spec/containers/0/command/-","value":"--hook=clsact"}]"#;
    berlin.kubectl(&format!(
        "-n weft-system patch daemonset weft-netmanager --type json -p {patch}"
    ))?;
    berlin.kubectl("-n weft-system rollout status daemonset/weft-netmanager --timeout=3m")?;
    bed.check("with clsact, 20 of 20 pods are attached and detached", || {
        let script = format!(
            "{CALLS} for i in $(seq 20); do
              add $i >/dev/null && tc qdisc | grep clsact && cni DEL $i && ip netns delete corner$i || exit 1
            done"
        );
        berlin.on("n1", &script).map(|_| "")
    });
    Ok(())
}
