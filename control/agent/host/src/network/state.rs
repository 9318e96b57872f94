//! The desired state of a node's network, in a file from which the next agent takes over.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use control_model::{
    goal::{Port, publish::Locality},
    publish::Publication,
};
use serde::{Deserialize, Serialize};
use weft_atomic_file::{AtomicFile, Fsync};

use super::{
    forwarding::Forwarding,
    host::{Host, Mesh},
};

/// The files of an instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    pub netns: PathBuf,
    pub resolv_conf: PathBuf,
    /// The path of `resolv_conf` in the sandbox of a host program. The host must not have this path.
    pub resolv_conf_inside: PathBuf,
    #[serde(default)]
    pub has_name_server: bool,
    /// False for `egress: all`, and for an instance that an earlier release started.
    #[serde(default)]
    pub blocks_metadata: bool,
}

/// An instance that can take the visitors of its service's published ports without the mesh.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Server {
    pub(crate) service: String,
    pub(crate) epoch: u64,
    /// Empty while it is not ready.
    pub(crate) ports: Vec<Port>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct State {
    /// The instances with egress, by pod name.
    pub(super) instances: BTreeMap<String, Instance>,
    pub(super) addresses: BTreeMap<String, Ipv4Addr>,
    pub(super) ports: Vec<Publication>,
    /// By pod name.
    pub(super) servers: BTreeMap<String, Server>,
    /// The boot and the namespace to which `forwarding` applies.
    pub(super) netns_id: String,
    pub(super) forwarding: Forwarding,
    /// The last mesh that the node had. The filters must not open while its routes are being restored.
    pub(super) mesh: Mesh,
}

impl State {
    /// True if nothing is ordered.
    pub(super) fn is_empty(&self) -> bool {
        self.instances.is_empty() && self.ports.is_empty()
    }

    /// The ports to open: one with `local: true` only beside an instance, and one at an address only where that is.
    pub(super) fn open_ports(&self, host: &Host) -> Vec<Publication> {
        let is_open = |it: &&Publication| {
            let prefix = format!("{}.", it.service.replace('/', "."));
            (it.reach.local != Locality::Only
                || self.instances.keys().any(|pod| pod.starts_with(&prefix)))
                && it
                    .reach
                    .host_ip
                    .is_none_or(|address| host.is_local(address))
        };
        self.ports.iter().filter(is_open).cloned().collect()
    }

    /// The newest ready instance of this node that takes a port's visitors directly.
    pub(super) fn direct_target(&self, publication: &Publication) -> Option<SocketAddr> {
        let servers = self
            .servers
            .iter()
            .filter(|(_, it)| it.service == publication.service);
        let slots = servers
            .clone()
            .map(|(pod, _)| pod.rsplit_once('.').map(|it| it.0));
        // The VIP balances over several replicas.
        if publication.reach.local == Locality::Preferred && BTreeSet::from_iter(slots).len() > 1 {
            return None;
        }
        let targets = servers.filter_map(|(pod, server)| {
            let key = (publication.protocol, publication.vip_port);
            let port = server
                .ports
                .iter()
                .find(|it| (it.protocol, it.port) == key)?;
            Some((
                server.epoch,
                SocketAddr::from((*self.addresses.get(pod)?, port.target_port)),
            ))
        });
        targets
            .max()
            .map(|it| it.1)
            .filter(|_| publication.reach.local != Locality::Any)
    }

    /// Notes the node's mesh and gives new instances their addresses.
    pub(super) fn update(&mut self, host: &Host) {
        let mesh = host.mesh();
        if mesh.link.is_some() {
            self.mesh.link = mesh.link;
        }
        // The families are restored one after the other.
        let is_replaced = |old: &ipnet::IpNet| {
            let mut present = mesh.prefixes.iter();
            present.any(|new| new.addr().is_ipv4() == old.addr().is_ipv4())
        };
        self.mesh.prefixes.retain(|old| !is_replaced(old));
        self.mesh.prefixes.extend(&mesh.prefixes);

        // An address is not reused while its old link is there.
        let links = host
            .links
            .keys()
            .filter_map(|name| super::veth::address_of(name));
        let mut taken: BTreeSet<_> = self.addresses.values().copied().chain(links).collect();
        self.addresses
            .retain(|pod, _| self.instances.contains_key(pod));
        self.servers
            .retain(|pod, _| self.instances.contains_key(pod));
        for pod in self.instances.keys() {
            if !self.addresses.contains_key(pod)
                && let Some(address) = host.free_address(&taken)
            {
                taken.insert(address);
                self.addresses.insert(pod.clone(), address);
            }
        }
    }
}

/// The state and its file.
#[derive(Debug)]
pub(super) struct Store {
    pub(super) state: State,
    path: PathBuf,
    /// The content of the file; `None` if there is no file, and so nothing in the kernel.
    saved: Option<State>,
}

impl Store {
    /// Leaves out the instances that are gone.
    pub(super) fn load(path: &Path) -> Self {
        let saved = fs::read(path).ok().map(|bytes| {
            serde_json::from_slice::<State>(&bytes).unwrap_or_else(|error| {
                tracing::error!(
                    path = %path.display(),
                    %error,
                    help = "run weft restart for the services on this host",
                    "the node's network state file is corrupt: running instances lose their egress"
                );
                State::default()
            })
        });
        let mut state = saved.clone().unwrap_or_default();
        state
            .instances
            .retain(|_, instance| instance.netns.exists());
        Self {
            state,
            path: path.to_owned(),
            saved,
        }
    }

    /// True if nothing is ordered and nothing is left to undo.
    pub(super) fn is_idle(&self) -> bool {
        self.state.is_empty() && self.saved.is_none()
    }

    /// Replaces the file atomically. It need not survive a power failure, since the kernel's state does not either.
    pub(super) fn save(&mut self) -> io::Result<()> {
        if self.saved.as_ref() == Some(&self.state) {
            return Ok(());
        }
        let write = || {
            fs::create_dir_all(self.path.parent().unwrap_or(&self.path))?;
            AtomicFile::new(&self.path, Fsync::Nothing).write(&serde_json::to_vec(&self.state)?)
        };
        write().map_err(|error| {
            io::Error::other(format!("failed to write {}: {error}", self.path.display()))
        })?;
        self.saved = Some(self.state.clone());
        Ok(())
    }

    pub(super) fn remove(&mut self) {
        // A file that stays only makes the next agent clean up again.
        let _ = fs::remove_file(&self.path);
        (self.state, self.saved) = (State::default(), None);
    }
}
