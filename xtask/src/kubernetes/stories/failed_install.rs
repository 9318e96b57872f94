//! An install that fails on nodes where Weft never ran, and its uninstall.

use std::thread;

use anyhow::Result;

use crate::kubernetes::{
    cluster::{Cluster, NODES},
    testbed::Testbed,
};

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.paris.helm("uninstall weft -n weft-system --wait")?;
    show_during(bed, || {});
    Ok(())
}

/// Runs after the uninstall. It mostly waits, so `other`, which must leave paris alone, runs meanwhile.
pub(super) fn show_during(bed: &Testbed, other: impl FnOnce()) {
    let paris = &bed.paris;
    let result = thread::scope(|scope| {
        let attempt = scope.spawn(move || install_and_uninstall(paris));
        other();
        attempt.join().expect("the thread returns its errors")
    });
    bed.report.step("an install with a mistyped join string");
    bed.check("helm uninstall removes it", || {
        if result.is_err() {
            let line = "uninstall weft -n weft-system --no-hooks --ignore-not-found";
            paris.helm(line)?;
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
