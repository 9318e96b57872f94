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
};

use anyhow::{Context, Result, anyhow, ensure};

use super::image::Image;
use crate::{
    conda,
    debian::{Apt, cache},
};

/// Another version, another folder.
const FOLDER: &str = "kubernetes-1.34.3-1";
const HELM: &str = "kubernetes-helm=4.2.0";
const PACKAGES: [&str; 8] = [
    "kubernetes-server=1.34.3",
    "kubernetes-node=1.34.3",
    "kubernetes-client=1.34.3",
    "runc=1.4.1",
    HELM,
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
    check_cgroups(Path::new("/sys/fs/cgroup"))?;
    if is_installed()? {
        return Ok(());
    }
    check()
}

/// Checks that nodes can get kubelet's controllers from the hierarchy at `root`, of either version.
fn check_cgroups(root: &Path) -> Result<()> {
    // Below the true root of v2, as in a container, a cgroup with processes cannot enable more of them.
    let file = match root.join("cgroup.type").exists() {
        true => "cgroup.subtree_control",
        false => "cgroup.controllers",
    };
    let listed = fs::read_to_string(root.join(file)).ok();
    for controller in ["cpu", "cpuset", "memory", "pids"] {
        let is_there = match &listed {
            Some(listed) => listed.split_whitespace().any(|it| it == controller),
            None => root.join(controller).is_dir(),
        };
        ensure!(
            is_there,
            "the clusters under test need the cgroup controller {controller} in {}: enable it at boot, or delegate it to this container",
            root.display()
        );
    }
    Ok(())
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
    conda::check().map_err(|why| anyhow!("{why}; or name a folder that has them: {OWN}=DIR"))
}

/// The clusters' helm, or the same version alone, which saves their download.
pub(crate) fn helm() -> Result<PathBuf> {
    if is_installed()? {
        return Ok(programs()?.join("helm"));
    }
    conda::program(HELM, "helm")
}

fn is_installed() -> Result<bool> {
    Ok(env::var_os(OWN).is_some() || cache(FOLDER)?.join("done").exists())
}

fn get(folder: &Path) -> Result<()> {
    check()?;
    let conda = folder.join("conda");
    conda::install(&PACKAGES, &conda)?;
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

#[cfg(test)]
mod tests {
    use std::process;

    use super::*;

    #[test]
    fn either_cgroup_version_will_do_if_it_offers_kubelets_controllers() {
        const ALL: &str = "cpuset cpu io memory pids\n";
        let root = env::temp_dir().join(format!("weft-cgroups-{}", process::id()));
        let check = |files: &[(&str, &str)]| {
            for (name, content) in files {
                let path = root.join(name);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, content).unwrap();
            }
            let checked = check_cgroups(&root);
            fs::remove_dir_all(&root).unwrap();
            checked.map_err(|error| error.to_string())
        };
        let v1 = ["cpu/tasks", "cpuset/tasks", "memory/tasks", "pids/tasks"].map(|it| (it, ""));
        assert_eq!(check(&v1), Ok(()));
        assert!(check(&v1[..3]).unwrap_err().contains("controller pids "));
        assert_eq!(check(&[("cgroup.controllers", ALL)]), Ok(()));
        let error = check(&[("cgroup.controllers", "cpuset cpu pids\n")]).unwrap_err();
        assert!(error.contains("controller memory "), "{error}");
        let container = |enabled| {
            check(&[
                ("cgroup.type", "domain"),
                ("cgroup.controllers", ALL),
                ("cgroup.subtree_control", enabled),
            ])
        };
        assert_eq!(container(ALL), Ok(()));
        assert!(container("").unwrap_err().contains("controller cpu "));
    }
}
