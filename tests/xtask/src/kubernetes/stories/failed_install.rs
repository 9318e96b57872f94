//! An install that fails on nodes where Weft never ran, and its uninstall.

use anyhow::Result;

use crate::kubernetes::{
    cluster::{Cluster, NODES},
    testbed::Testbed,
};

/// Runs after the uninstall.
pub(super) fn show(bed: &Testbed) {
    bed.report.step("an install with a mistyped join string");
    bed.check("helm uninstall removes it", || {
        let result = install_and_uninstall(&bed.paris);
        if result.is_err() {
            let line = "uninstall weft -n weft-system --no-hooks --ignore-not-found";
            bed.paris.helm(line)?;
        }
        result.map(|()| "")
    });
}

fn install_and_uninstall(cluster: &Cluster) -> Result<()> {
    cluster.kubectl("-n weft-system delete secret/weft-agent configmap/weft-authority")?;
    for node in NODES {
        cluster.on(node, "rm -rf /var/lib/weft/*")?;
    }
    cluster
        .helm("install weft daemonset/chart -n weft-system --set cluster=paris,join=mistyped")?;
    cluster.helm("uninstall weft -n weft-system --timeout=90s")?;
    Ok(())
}
