//! The programs and CRDs of the Go module `tests/kubernetes/conformance`, built once per version of its files.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use weft_rig::command::output;

use crate::{build, conda, debian::cache};

const SOURCE: &str = "tests/kubernetes/conformance";
const FILES: [&str; 4] = ["go.mod", "go.sum", "suite_test.go", "coredns/main.go"];
/// The `go` line of go.mod.
const OLDEST_GO: (u32, u32) = (1, 25);
/// conda-forge's package, for a machine with no such Go.
const GO_PACKAGE: &str = "go-nocgo=1.26.3";

/// Paths in the cache.
#[derive(Debug)]
pub(super) struct Module {
    pub(super) suite: PathBuf,
    pub(super) coredns: PathBuf,
    /// ServiceExport and ServiceImport, in one YAML file.
    pub(super) crds: PathBuf,
}

impl Module {
    pub(super) fn provide() -> Result<Self> {
        let source = build::root().join(SOURCE);
        let hash = format!("sha256sum {} | sha256sum | cut -c-16", FILES.join(" "));
        let hash = output(Command::new("sh").args(["-c", &hash]).current_dir(&source))?;
        let folder = cache(&format!("conformance/{hash}"))?;
        let module = Self {
            suite: folder.join("suite"),
            coredns: folder.join("coredns"),
            crds: folder.join("crds.yaml"),
        };
        let done = folder.join("done");
        if !done.exists() {
            module.build(&source)?;
            fs::write(done, "")?;
        }
        Ok(module)
    }

    fn build(&self, source: &Path) -> Result<()> {
        let program = go()?;
        let go = |line: &str| {
            eprintln!("$ go {line}");
            let mut command = Command::new(&program);
            command.args(line.split(' ')).current_dir(source);
            command.env("CGO_ENABLED", "0");
            command
        };
        let flags = "-trimpath -buildvcs=false -ldflags=-s -o";
        output(go(&format!("test -c -vet=off {flags}")).arg(&self.suite))?;
        let mut coredns = go(&format!("build {flags}"));
        output(coredns.arg(&self.coredns).arg("./coredns"))?;
        let api = output(&mut go("list -m -f {{.Dir}} sigs.k8s.io/mcs-api"))?;
        let mut crds = Vec::new();
        for kind in ["serviceexports", "serviceimports"] {
            let path = format!("{api}/config/crd/multicluster.x-k8s.io_{kind}.yaml");
            let crd = fs::read_to_string(&path);
            crds.push(crd.with_context(|| format!("failed to read {path}"))?);
        }
        Ok(fs::write(&self.crds, crds.join("\n---\n"))?)
    }
}

/// The machine's Go if it is new enough, else conda-forge's.
pub(in crate::kubernetes) fn go() -> Result<PathBuf> {
    let own = Command::new("go").args(["env", "GOVERSION"]).output();
    if own.is_ok_and(|it| is_new_enough(&String::from_utf8_lossy(&it.stdout))) {
        return Ok("go".into());
    }
    let prefix = cache("conformance")?.join(GO_PACKAGE.replace('=', "-"));
    let program = prefix.join("bin/go");
    if !program.exists() {
        conda::install(&[GO_PACKAGE], &prefix)?;
    }
    Ok(program)
}

fn is_new_enough(version: &str) -> bool {
    let parts = version.split(|it: char| !it.is_ascii_digit());
    let mut numbers = parts.filter_map(|it| it.parse::<u32>().ok());
    let version = numbers.next().zip(numbers.next());
    version.is_some_and(|it| it >= OLDEST_GO)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_go_older_than_the_module_demands_is_not_used() {
        for (version, want) in [
            ("go1.26.8\n", true),
            ("go1.25rc1\n", true),
            ("go1.19.8\n", false),
            ("go1.9\n", false),
            ("\n", false),
        ] {
            assert_eq!(is_new_enough(version), want, "{version}");
        }
        let module = fs::read_to_string(build::root().join(SOURCE).join("go.mod")).unwrap();
        let (major, minor) = OLDEST_GO;
        assert!(module.contains(&format!("\ngo {major}.{minor}.")));
    }
}
