//! The pod networks that Weft is tried beside, and the programs of the real ones.

use std::{fs, os::unix::fs::symlink, process::Command};

use anyhow::Result;
use clap::ValueEnum;
use weft_rig::command::output;

use super::{cluster::PodNetwork, conformance::module::go};
use crate::{build, debian::cache, host};

/// The networks of berlin and paris.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Pair {
    /// Flannel with kube-proxy in nftables mode, and a stand-in for Multus.
    FlannelMultus,
    /// Cilium without kube-proxy, and a stand-in for Calico.
    CiliumCalico,
}

impl Pair {
    pub(super) fn provide(self) -> Result<[PodNetwork; 2]> {
        let (program, programs) = (go()?, cache("networks")?);
        let go = |args: &[&str]| {
            let mut command = Command::new(&program);
            command.current_dir(build::root().join("tests/kubernetes/networks"));
            output(
                command
                    .args(args)
                    .env("CGO_ENABLED", "0")
                    .env("GOBIN", &programs),
            )
        };
        let source = |module| go(&["list", "-m", "-f={{.Dir}}", module]);
        // Without inlining and debug information, the build takes less time.
        let install = |package: &str| {
            go(&[
                "install",
                "-gcflags=all=-l -dwarf=false",
                "-ldflags=-s",
                package,
            ])
        };
        go(&["list", "tool"])?;
        let scripts = match self {
            Self::FlannelMultus => {
                // Its UDP backend needs cgo, with which no package is shared with Cilium's build.
                let main =
                    fs::read_to_string(source("github.com/flannel-io/flannel")? + "/main.go")?;
                let path = programs.join("flannel.go");
                fs::write(&path, main.replace("pkg/backend/udp", "pkg/backend/vxlan"))?;
                install(&path.to_string_lossy())?;
                ["flannel", "multus"]
            }
            Self::CiliumCalico => {
                host::provide(host::Needs::CILIUM)?;
                install("github.com/cilium/cilium/daemon")?;
                install("github.com/cilium/cilium/plugins/cilium-cni")?;
                let link = programs.join("cilium");
                let _ = fs::remove_file(&link);
                symlink(source("github.com/cilium/cilium")?, link)?;
                ["cilium", "calico"]
            }
        };
        Ok(scripts.map(|script| PodNetwork {
            script,
            programs: programs.clone(),
        }))
    }
}
