//! Go programs of `tests/kubernetes`: the CNI project's `cnitool`, metrics-server, and a command for CRI-O's `ocicni`.

use std::{fs, path::PathBuf, process::Command};

use anyhow::{Result, ensure};
use weft_rig::command::output;

use super::{
    cluster::{Cluster, wait, work_dir},
    conformance::module::go,
    image,
    testbed::PATIENCE,
};
use crate::{build, debian::cache};

const MANIFEST: &str = include_str!("../../../tests/kubernetes/tools/metrics-server.yaml");

/// Builds a package of a module, and returns the folder with its program.
fn install(module: &str, package: &str) -> Result<PathBuf> {
    let folder = cache("tools")?;
    output(
        Command::new(go()?)
            .args([
                "install",
                "-gcflags=all=-l -dwarf=false",
                "-ldflags=-s",
                package,
            ])
            .current_dir(build::root().join("tests/kubernetes").join(module))
            .env("CGO_ENABLED", "0")
            .env("GOBIN", &folder),
    )?;
    Ok(folder)
}

pub(super) fn cnitool() -> Result<PathBuf> {
    Ok(install("tools", "github.com/containernetworking/cni/cnitool")?.join("cnitool"))
}

pub(super) fn ocicni() -> Result<PathBuf> {
    Ok(install("ocicni", ".")?.join("ocicni"))
}

/// Runs `work` while the cluster has a metrics-server.
pub(super) fn with_metrics_server<T>(
    cluster: &Cluster,
    work: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let built = install("tools", "sigs.k8s.io/metrics-server/cmd/metrics-server")?;
    let images = work_dir().join("tools");
    fs::create_dir_all(&images)?;
    image::write_built(
        ("localhost/metrics-server:1", &["metrics-server"]),
        &built,
        &images.join("metrics-server.tar"),
    )?;
    cluster.import(&images)?;
    cluster.apply(MANIFEST)?;
    let measures = wait(PATIENCE, || {
        ensure!(
            !cluster.list("podmetrics -n weft-system")?.is_empty(),
            "metrics-server has measured no pod"
        );
        Ok(())
    });
    let result = measures.and_then(|_| work());
    cluster.kubectl_with("delete -f -", MANIFEST)?;
    result
}
