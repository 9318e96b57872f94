//! The files under `daemonset/` that are made from others: the CRD from the Rust types, `install.yaml` from the chart.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Result, ensure};
use weft_rig::command::output;

use crate::build;

const HEAD: &str = "# Made by cargo xtask kubernetes render.\n";
const NAMESPACE: &str = "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: weft-system\n  labels: { pod-security.kubernetes.io/enforce: privileged }\n";

/// Hands each file with its right content to `take`, the CRD first: the other holds it.
fn render(
    built: &Path,
    programs: &Path,
    take: impl Fn(PathBuf, String) -> Result<()>,
) -> Result<()> {
    let folder = build::root().join("daemonset");
    let crd = output(Command::new(built.join("weft")).args(["kubernetes", "crd"]))?;
    take(
        folder.join("chart/templates/crd.yaml"),
        format!("{HEAD}{crd}\n"),
    )?;
    let words = "template weft chart -n weft-system --set cluster=first".split(' ');
    let all = output(
        Command::new(programs.join("helm"))
            .args(words)
            .current_dir(&folder),
    )?;
    take(
        folder.join("install.yaml"),
        format!("{HEAD}{NAMESPACE}{all}\n"),
    )
}

pub(super) fn write(built: &Path, programs: &Path) -> Result<()> {
    render(built, programs, |path, text| Ok(fs::write(path, text)?))
}

pub(super) fn check(built: &Path, programs: &Path) -> Result<()> {
    render(built, programs, |path, text| {
        ensure!(
            fs::read_to_string(&path)? == text,
            "{} is old: cargo xtask kubernetes render",
            path.display()
        );
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_chart_has_the_version_of_the_programs() {
        let chart = include_str!("../../../daemonset/chart/Chart.yaml");
        for field in ["version", "appVersion"] {
            let want = format!("{field}: {}", env!("CARGO_PKG_VERSION"));
            assert!(chart.lines().any(|line| line == want), "no {want:?}");
        }
        let values = include_str!("../../../daemonset/chart/values.yaml");
        assert!(values.contains(&format!("\nimage: {}\n", crate::kubernetes::image::WEFT.0)));
    }
}
