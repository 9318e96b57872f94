//! The network in which restic runs: the host's own, with its hosts file and name servers. A repository that takes backups
//! then also serves restores, although a mover has an instance's network.

use std::{fs, io, path::Path};

use control_model::goal::runtime::Egress;

use crate::{
    instance::{pod::Pod, sandbox::unshare_privately},
    linux::netns::{self, on_thread},
    network::mount_resolv_conf,
    storage::mounts::{Bind, MountedFile},
};

/// The paths at which a mover has the host's network namespace and files.
const NETNS: &str = "/run/weft-host-netns";
const HOSTS: &str = "/run/weft-host-hosts";
const RESOLV_CONF: &str = "/run/weft-host-resolv.conf";

/// Refuses a server that this host's instances may not reach.
pub(crate) fn check_egress(egress: Egress, repository: &str) -> io::Result<()> {
    match egress == Egress::None && repository.starts_with("s3:") {
        true => Err(io::Error::other(
            "this host has egress: none, so it reaches no S3 server: use a folder",
        )),
        false => Ok(()),
    }
}

/// Moves a thread of the agent there. A supervisor's thread is in its instance's network.
pub(super) fn enter() -> io::Result<()> {
    netns::enter(Path::new("/proc/self/ns/net"))
}

/// Gives a mover the means for [`enter_from_mover`]. It needs a fence, since its restic leaves the pod's network.
pub(crate) fn lend(pod: &Pod) -> io::Result<([Bind; 1], [MountedFile; 2])> {
    on_thread(|| enter().and_then(|()| pod.keep_node_netns()))?;
    let netns = Bind {
        from: pod.node_netns(),
        to: NETNS.into(),
        ..Bind::default()
    };
    let files = [("/etc/hosts", HOSTS), ("/etc/resolv.conf", RESOLV_CONF)];
    let files = files.map(|(own, path)| MountedFile {
        path: path.to_owned(),
        content: fs::read(own).unwrap_or_default(),
        mode: 0o444,
    });
    Ok(([netns], files))
}

/// Moves a thread of a mover there. An agent of 0.3.0 whose program was replaced has lent nothing.
pub(crate) fn enter_from_mover() -> io::Result<()> {
    if !Path::new(NETNS).exists() {
        return Ok(());
    }
    netns::enter(Path::new(NETNS))?;
    unshare_privately()?;
    // A mounted file has no name of its own any more, and Linux binds no such file.
    let copy = |path: &str| {
        let copy = Path::new(path).with_added_extension("copy");
        fs::copy(path, &copy).map(|_| copy)
    };
    let hosts = Path::new("/etc/hosts");
    if hosts.exists() {
        netns::bind(&copy(HOSTS)?, hosts)?;
    }
    mount_resolv_conf(&copy(RESOLV_CONF)?)
}

#[cfg(test)]
mod tests {
    use nix::sched::{CloneFlags, unshare};

    use super::*;
    use crate::storage::{
        mounts::{self, Volumes},
        private_dirs::{RUN, tmpfs},
    };

    #[test]
    #[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
    fn a_mover_gets_the_network_and_the_names_that_a_backup_has() {
        let view = || {
            let files =
                ["/etc/hosts", "/etc/resolv.conf"].map(|it| fs::read(it).unwrap_or_default());
            (fs::read_link("/proc/thread-self/ns/net").unwrap(), files)
        };
        let (host, dir) = (view(), tempfile::tempdir().unwrap());
        let pod = Pod::named(dir.path(), String::new());
        let mover = on_thread(|| {
            unshare_privately()?;
            unshare(CloneFlags::CLONE_NEWNET)?;
            let (binds, files) = lend(&pod)?;
            fs::write(pod.hosts(), "an instance's")?;
            netns::bind(&pod.hosts(), Path::new("/etc/hosts"))?;
            mount_resolv_conf(&pod.hosts())?;
            let volumes = Volumes::open(&binds)?;
            tmpfs(Path::new(RUN), 0o755)?;
            volumes.mount()?;
            mounts::write(&files, None, &[])?;
            enter_from_mover().map(|()| view())
        });
        assert_eq!(mover.unwrap(), host);
    }
}
