//! The programs of a Kubernetes cluster, from conda-forge and Debian, kept in the cache.
//!
//! | program | version | from |
//! |---|---|---|
//! | kube-apiserver, controller-manager, scheduler, kubelet, proxy, kubectl | 1.34.3 | conda-forge |
//! | runc, helm, etcd, CoreDNS, CNI plugins | 1.4.1, 4.2.0, 3.4.16, 1.8.4, 1.3.0 | conda-forge |
//! | containerd, busybox | the release's | Debian |

use std::{
    env, fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};

use super::image::Image;
use crate::debian::{Apt, cache};

/// Another version, another folder.
const FOLDER: &str = "kubernetes-1.34.3-1";
const PACKAGES: [&str; 8] = [
    "kubernetes-server=1.34.3",
    "kubernetes-node=1.34.3",
    "kubernetes-client=1.34.3",
    "runc=1.4.1",
    "kubernetes-helm=4.2.0",
    "etcd=3.4.16",
    "coredns=1.8.4",
    "cni-plugins=1.3.0",
];
const PROGRAMS: [&str; 10] = [
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kubelet",
    "kube-proxy",
    "kubectl",
    "runc",
    "helm",
    "etcd",
    "coredns",
];
const PLUGINS: [&str; 4] = ["bridge", "host-local", "loopback", "portmap"];
/// Environment variable naming a directory that already has the programs.
pub(super) const OWN: &str = "WEFT_KUBERNETES";

/// The folder that has all of them, got once.
pub(super) fn programs() -> Result<PathBuf> {
    if let Some(folder) = env::var_os(OWN).map(PathBuf::from) {
        let proof = folder.join("kube-apiserver");
        ensure!(proof.exists(), "{OWN}: {} is not there", proof.display());
        return Ok(folder);
    }
    let folder = cache(FOLDER)?;
    let done = folder.join("done");
    if done.exists() {
        return Ok(folder);
    }
    get(&folder)?;
    fs::write(done, "")?;
    Ok(folder)
}

/// Checks that clusters can run on this machine; the error names the way out.
pub(crate) fn is_possible() -> Result<()> {
    ensure!(
        Path::new("/sys/fs/cgroup/cpuset").is_dir(),
        "the clusters under test need cgroup v1: boot with systemd.unified_cgroup_hierarchy=0"
    );
    if env::var_os(OWN).is_some() || cache(FOLDER)?.join("done").exists() {
        return Ok(());
    }
    check()
}

/// Debian's static busybox, which is in every image.
pub(super) fn busybox() -> Result<PathBuf> {
    let folder = cache("image")?.join("busybox");
    if !folder.exists() {
        Apt::own().unpack(&["busybox-static"], &folder, "usr/share/doc/busybox-static")?;
    }
    let paths = ["bin/busybox", "usr/bin/busybox"].map(|it| folder.join(it));
    paths
        .into_iter()
        .find(|it| it.exists())
        .context("busybox-static holds no busybox")
}

fn check() -> Result<()> {
    let asked = Command::new("micromamba")
        .arg("--version")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    ensure!(
        asked.is_ok_and(|status| status.success()),
        "micromamba is missing, which gets the programs: conda install -c conda-forge micromamba, or see https://mamba.readthedocs.io; or name a folder that has them: {OWN}=DIR"
    );
    Ok(())
}

fn get(folder: &Path) -> Result<()> {
    check()?;
    let conda = folder.join("conda");
    eprintln!("$ micromamba create -c conda-forge {}", PACKAGES.join(" "));
    let status = Command::new("micromamba")
        .args([
            "create",
            "--yes",
            "--quiet",
            "--override-channels",
            "-c",
            "conda-forge",
            "-p",
        ])
        .arg(&conda)
        .args(PACKAGES)
        .stdout(Stdio::null())
        .status()
        .context("failed to start micromamba")?;
    ensure!(status.success(), "micromamba: {status}");
    let debian = folder.join("debian");
    if !debian.exists() {
        Apt::own().unpack(&["containerd"], &debian, "usr/bin/containerd")?;
    }
    let link = |from: PathBuf, name: &str| -> Result<()> {
        let path = folder.join(name);
        let _ = fs::remove_file(&path);
        symlink(&from, &path).with_context(|| format!("failed to make {}", path.display()))
    };
    for program in PROGRAMS {
        link(conda.join("bin").join(program), program)?;
    }
    for program in ["containerd", "containerd-shim-runc-v2", "ctr"] {
        link(debian.join("usr/bin").join(program), program)?;
    }
    for folder in [folder.join("cni"), folder.join("images")] {
        fs::create_dir_all(folder)?;
    }
    for plugin in PLUGINS {
        fs::copy(
            conda.join("lib/cni").join(plugin),
            folder.join("cni").join(plugin),
        )
        .with_context(|| format!("conda-forge's cni-plugins has no {plugin}"))?;
    }
    let busybox = busybox()?;
    let coredns = fs::canonicalize(folder.join("coredns"))?;
    for (name, programs) in [
        ("pause", vec![]),
        ("busybox", vec![]),
        ("coredns", vec![coredns]),
    ] {
        let image = Image {
            name: &format!("localhost/{name}:1"),
            busybox: &busybox,
            programs: &programs,
        };
        image.write(&folder.join("images").join(format!("{name}.tar")))?;
    }
    Ok(())
}
