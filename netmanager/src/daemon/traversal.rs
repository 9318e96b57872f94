//! Configures the path manager from the table and the conditions, and combines its findings with the probes'.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use ebpf_common::layout::PATH_FLOOR;
use netmanager_api::{
    causes::chain,
    cni::roamed_file,
    conditions::{Conditions, NodeCandidates},
    round_trip::ORDINARY,
    table::{PathCause, PathFlaws, PathState, PeerPath, Table},
};
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, task::JoinSet, time::timeout};
use weft_identity::Revoked;

use weft_atomic_file::{AtomicFile, Fsync};

use super::{Settings, monotonic, node::Node};
use crate::{
    paths::{
        candidates::Advertised,
        control::{Config, DeviceConfig, PeerConfig, Status},
        process::Supervisor,
    },
    store::Store,
    wireguard::Device,
};

const HINTS_FILE: &str = "paths.json";
/// The daemon waits this long for the path manager, so that the first peers start on its shim.
const START_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default)]
pub struct TraversalSettings {
    /// Folder of the node's certificate. Without one there is no path manager, and only the table's endpoints are used.
    pub credentials: Option<PathBuf>,
    pub advertised: Vec<Advertised>,
    /// Relays besides the agent's, as `HOST:PORT`.
    pub relays: Vec<String>,
}

/// The last relays and candidates of the conditions. They are kept on disk, for a reboot without the control plane.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Hints {
    relays: Vec<String>,
    candidates: BTreeMap<u32, NodeCandidates>,
}

impl Hints {
    /// Keeps what `conditions` does not mention, unless it is of a node that is no longer a peer.
    fn updated(&self, conditions: &Conditions, table: Option<&Table>) -> Self {
        let mut candidates = self.candidates.clone();
        if let Some(table) = table {
            let peers: BTreeSet<u32> = table.peers.iter().map(|it| it.number).collect();
            candidates.retain(|node, _| peers.contains(node));
        }
        let lasting = |it: &NodeCandidates| {
            (
                it.node,
                NodeCandidates {
                    silent_peers: Vec::new(),
                    suspects: Vec::new(),
                    ..it.clone()
                },
            )
        };
        candidates.extend(conditions.candidates.iter().map(lasting));
        let relays = conditions.relays.as_ref().unwrap_or(&self.relays).clone();
        Self { relays, candidates }
    }
}

/// The daemon's handle to the path manager.
pub(super) struct Traversal {
    config: watch::Sender<Option<Config>>,
    pub(super) status: watch::Receiver<Option<Status>>,
    revoked: watch::Receiver<Revoked>,
    hints: Hints,
    /// The peers on the shim, at the last status.
    on_shim: BTreeSet<u32>,
    /// The content of the [`roamed_file`]; `None` before it is first written.
    roamed: Option<BTreeMap<IpAddr, IpAddr>>,
}

impl Traversal {
    pub(super) async fn start(
        tasks: &mut JoinSet<()>,
        settings: &Settings,
        store: &Store,
        revoked: watch::Receiver<Revoked>,
    ) -> Self {
        let (config, configs) = watch::channel(None);
        let (statuses, mut status) = watch::channel(None);
        if settings.traversal.credentials.is_some() {
            let supervisor = Supervisor {
                state: settings.state.clone(),
                keeper: settings.tunnel.keeper.clone(),
                config: configs,
                status: statuses,
            };
            tasks.spawn(supervisor.run());
            let _ = timeout(START_TIMEOUT, status.wait_for(Option::is_some)).await;
        }
        let hints = store.load_cached(HINTS_FILE);
        Self {
            config,
            status,
            revoked,
            on_shim: BTreeSet::new(),
            roamed: None,
            hints: hints.unwrap_or_default(),
        }
    }
}

impl Node {
    pub(super) fn take_hints(&mut self, conditions: &Conditions) {
        let own = self.table.as_ref().map(|it| it.node.number);
        let seekers = conditions
            .candidates
            .iter()
            .filter(|it| own.is_some_and(|own| it.silent_peers.contains(&own)));
        self.activity
            .set_seekers(seekers.map(|it| it.node).collect(), monotonic());
        let silent = conditions.candidates.iter().flat_map(|it| &it.silent_peers);
        self.activity
            .set_doubted(silent.copied().collect(), monotonic());
        self.activity
            .set_lead_connections(conditions.lead_connections, monotonic());
        let known = &self.parts.traversal.hints;
        let hints = known.updated(conditions, self.table.as_deref());
        if hints == *known {
            return;
        }
        let moved = hints
            .candidates
            .iter()
            .filter(|(node, it)| known.candidates.get(node) != Some(it));
        self.activity
            .search(moved.map(|(node, _)| *node), monotonic());
        // Not synced: candidates change often, and the agent has them too.
        if let Err(error) = self.parts.store.note(HINTS_FILE, &hints) {
            tracing::warn!(
                error = chain(&error),
                help = "forwarding goes on; free space in the NetManager's state directory, or make it writable",
                "failed to save the relay and peer addresses for NAT traversal"
            );
        }
        self.parts.traversal.hints = hints;
        self.configure_paths();
    }

    /// Handles a new status of the path manager.
    pub(super) fn paths_changed(&mut self) {
        let traversal = &mut self.parts.traversal;
        let status = traversal.status.borrow().clone().unwrap_or_default();
        let on_shim: BTreeSet<u32> = status.paths.into_keys().collect();
        if let Some(probes) = &self.paths.probes {
            let rerouted = on_shim.symmetric_difference(&traversal.on_shim);
            rerouted.for_each(|node| probes.search_again(*node));
        }
        // The counters of VIPs miss some traffic, such as calls of announced addresses.
        self.activity
            .search(&on_shim - &traversal.on_shim, monotonic());
        traversal.on_shim = on_shim;
        if traversal.roamed.as_ref() != Some(&status.roamed) {
            let bytes = serde_json::to_vec(&status.roamed).expect("addresses are plain data");
            if let Err(error) =
                AtomicFile::new(roamed_file(&self.parts.settings.socket), Fsync::Nothing)
                    .write(&bytes)
            {
                tracing::warn!(%error, "failed to list the peers' new addresses for this host's agent or worker");
            }
            traversal.roamed = Some(status.roamed);
        }
        if self.candidates() != self.parts.outbox.borrow().measured.candidates {
            self.activity.search_all(monotonic());
        }
        self.publish();
    }

    /// Sends the path manager its configuration if that changed. Until the devices are known it keeps the previous
    /// daemon's.
    pub(super) fn configure_paths(&self) {
        let (settings, traversal) = (&self.parts.settings.traversal, &self.parts.traversal);
        let sending = self.parts.tunnel.device();
        let (Some(credentials), Some(table), Some(sending)) =
            (&settings.credentials, &self.table, sending)
        else {
            return;
        };
        let peers = table.peers.iter().filter_map(|peer| {
            let hint = traversal.hints.candidates.get(&peer.number);
            let hint = hint.filter(|it| it.public_key == peer.public_key);
            let config = PeerConfig {
                name: peer.name.clone(),
                public_key: peer.public_key.parse().ok()?,
                endpoint: peer.endpoint,
                candidates: hint.map(|it| it.addresses.clone()).unwrap_or_default(),
            };
            Some((peer.number, config))
        });
        let devices = self.parts.tunnel.devices().into_iter();
        let devices = devices.map(|device| DeviceConfig {
            sends: device.ifindex == sending.ifindex,
            candidates: self.local_candidates(&device),
            name: device.name,
            kind: device.kind,
            port: device.port,
            public_key: device.public_key,
        });
        let slow = self
            .sight
            .rtt_us
            .iter()
            .filter(|(_, us)| u128::from(**us) > ORDINARY.as_micros());
        let prefix4 = table.mesh.prefix4.map(Into::into);
        let config = Some(Config {
            node: table.node.number,
            credentials: std::path::absolute(credentials).unwrap_or_else(|_| credentials.clone()),
            revoked: traversal.revoked.borrow().clone(),
            relays: [&settings.relays[..], &traversal.hints.relays].concat(),
            mesh: prefix4
                .into_iter()
                .chain([table.mesh.prefix6.into()])
                .collect(),
            devices: devices.collect(),
            peers: peers.collect(),
            is_idle: self.activity.is_idle(),
            suspects: self.suspect_paths(),
            slow_ms: slow
                .map(|(node, us)| (*node, (us / 1_000).next_power_of_two()))
                .collect(),
        });
        if *traversal.config.borrow() != config {
            traversal.config.send_replace(config);
        }
    }

    /// The paths in use that a relay might improve. It cannot improve on a full line, and a survey would add to that.
    fn suspect_paths(&self) -> BTreeSet<u32> {
        let lossy = self
            .sight
            .loss
            .keys()
            .filter(|it| !self.sight.queues_ms.contains_key(it));
        let mtus = self.paths.narrow.borrow();
        let narrow = mtus.keys().filter(|it| mtus[it] < PATH_FLOOR);
        // Both ends must come to the relay, also if only one direction is narrow.
        let inward = self.paths.probes.iter().flat_map(|it| it.narrow_from());
        let all = lossy.chain(narrow).copied().chain(inward);
        all.filter(|it| self.activity.of(*it).is_some()).collect()
    }

    pub(super) fn path_flaws(&self) -> BTreeMap<u32, PathFlaws> {
        let status = self.parts.traversal.status.borrow();
        let mut flaws = status
            .as_ref()
            .map(|it| it.flaws.clone())
            .unwrap_or_default();
        for (node, queue_ms) in &self.sight.queues_ms {
            flaws.entry(*node).or_default().queue_ms = *queue_ms;
        }
        flaws
    }

    fn local_candidates(&self, device: &Device) -> Vec<SocketAddr> {
        let settings = &self.parts.settings;
        let offset = match settings.tunnel.port {
            0 => 0,
            first => device.port.wrapping_sub(first),
        };
        let advertised = settings.traversal.advertised.iter();
        let advertised = advertised.map(|it| it.of_device(device.port, offset));
        let interfaces = self.parts.underlay.iter();
        let interfaces = interfaces.map(|ip| SocketAddr::new(*ip, device.port));
        advertised.chain(interfaces).collect()
    }

    /// The candidates of the device that the hello announces.
    pub(super) fn candidates(&self) -> Vec<SocketAddr> {
        let Some(device) = self.parts.tunnel.announced() else {
            return Vec::new();
        };
        let status = self.parts.traversal.status.borrow();
        match status.as_ref().and_then(|it| it.candidates.as_ref()) {
            Some((key, candidates)) if *key == device.public_key => candidates.clone(),
            _ => self.local_candidates(&device),
        }
    }

    /// The relayed and unreachable peers.
    pub(super) fn peer_paths(&self) -> BTreeMap<u32, PeerPath> {
        let status = self.parts.traversal.status.borrow();
        let on_shim = status.as_ref().map(|it| &it.paths);
        judge(on_shim.unwrap_or(&BTreeMap::new()), &self.sight.unreachable)
    }

    /// Every peer with a known path, by number. `None` is a direct path.
    pub(super) fn known_paths(&self) -> BTreeMap<u32, Option<PeerPath>> {
        let direct = self.sight.rtt_us.keys().map(|node| (*node, None));
        let others = self.peer_paths().into_iter();
        direct
            .chain(others.map(|(node, path)| (node, Some(path))))
            .collect()
    }
}

/// The probes decide whether a peer is reachable, and the path manager says by which way or why not.
fn judge(
    on_shim: &BTreeMap<u32, PeerPath>,
    unreachable: &BTreeSet<u32>,
) -> BTreeMap<u32, PeerPath> {
    let is_relayed = |path: &PeerPath| path.state() == PathState::Relayed;
    let mut paths = on_shim.clone();
    paths.retain(|node, path| is_relayed(path) != unreachable.contains(node));
    for node in unreachable {
        paths
            .entry(*node)
            .or_insert(PeerPath::broken(PathCause::NoAnswer));
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_probes_make_a_peer_unreachable() {
        let relayed = PeerPath {
            cause: PathCause::UdpBlocked,
            relay: "lead/a".to_owned(),
        };
        let absent = PeerPath::broken(PathCause::PeerNotAtRelay);
        let silent = PeerPath::broken(PathCause::NoAnswer);
        let on_shim = [(1, &relayed), (2, &relayed), (3, &absent), (4, &absent)];
        let on_shim = on_shim.map(|(node, path)| (node, path.clone()));
        let want = [(1, relayed), (2, silent.clone()), (4, absent), (5, silent)];
        assert_eq!(judge(&on_shim.into(), &[2, 4, 5].into()), want.into());
    }

    #[test]
    fn hints_outlast_conditions_that_do_not_mention_them() {
        let conditions = Conditions {
            relays: Some(vec!["lead.example:443".to_owned()]),
            candidates: vec![NodeCandidates {
                node: 7,
                public_key: String::new(),
                addresses: Vec::new(),
                silent_peers: Vec::new(),
                suspects: Vec::new(),
            }],
            ..Conditions::default()
        };
        let hints = Hints::default().updated(&conditions, None);
        assert_eq!((hints.relays.len(), hints.candidates.len()), (1, 1));
        assert_eq!(hints.updated(&Conditions::default(), None), hints);
        let none = Conditions {
            relays: Some(Vec::new()),
            ..Conditions::default()
        };
        assert!(hints.updated(&none, None).relays.is_empty());
    }
}
