//! Answers queries from the observe socket and the metrics server.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::SystemTime};

use ebpf_common::{addr::NODE_ENDPOINT, layout::Endpoint};
use netmanager_api::{
    causes::chain,
    observe::{BackendRoute, NodePath, Outcome, Trace, TraceRequest, is_named},
    table::{PathState, PeerPath},
};

use super::node::Node;
use crate::observe::{DaemonQuery, NODE, Names, Plan, TraceWithProbe, pod_name, trace};

/// A probe that names no source port takes one from here on: above the ports that stacks take by themselves
/// (Linux' `ip_local_port_range`, 32768 to 60999).
const PROBE_PORTS: std::ops::Range<u16> = 61_000..65_000;

impl Node {
    /// Answers one query; the requester may be gone.
    pub(super) fn explain(&mut self, ask: DaemonQuery) {
        match ask {
            DaemonQuery::Names(reply) => {
                let _ = reply.send(self.names());
            }
            DaemonQuery::Trace(request, reply) => {
                let _ = reply.send(self.trace(request));
            }
        }
    }

    /// Names for the kernel's numeric ids, from the latest table.
    fn names(&mut self) -> Arc<Names> {
        if let Some(names) = &self.names {
            return names.clone();
        }
        let node = &self.parts.settings.node;
        let names = Arc::new(match &self.table {
            Some(table) => Names::of(node, table, self.planner.have(), &self.attachments),
            None => Names {
                node: node.clone(),
                ..Names::default()
            },
        });
        self.names = Some(names.clone());
        names
    }

    fn trace(&mut self, mut request: TraceRequest) -> Result<TraceWithProbe, String> {
        if let Some(trace) = self.trace_arrival(&request) {
            return Ok(TraceWithProbe { trace, probe: None });
        }
        let names = self.names();
        let config = self
            .planner
            .have()
            .config
            .ok_or("this node has no table yet: there is nothing to trace")?;
        let (endpoint, netns) = self.endpoint_of(&request.from)?;
        if request.probe {
            if request.protocol == "udp" {
                let why = "a UDP probe would reach the application: probe with --proto tcp or icmp";
                return Err(why.to_owned());
            }
            request.sport.get_or_insert_with(any_port);
        }
        let live = self.parts.datapath.live().map_err(|error| chain(&error))?;
        let asker = trace::TraceContext {
            config: &config,
            endpoint: &endpoint,
            names: &names,
        };
        let mut trace = trace::trace(&live, asker, &request)?;
        trace.paths = self.paths_to(&trace.outcome, &names);
        let probe = request.probe.then(|| Plan {
            netns,
            is_tcp: request.protocol == "tcp",
            from: trace.source,
            to: trace.to,
            elsewhere: elsewhere(&trace),
        });
        Ok(TraceWithProbe { trace, probe })
    }

    /// The known paths to the nodes of an outcome's backends.
    fn paths_to(&self, outcome: &Outcome, names: &Names) -> Vec<NodePath> {
        let backends = outcome.backends();
        let paths = self.known_paths().into_iter().filter_map(|(node, detail)| {
            Some(NodePath {
                node: names.peers.get(&node)?.clone(),
                state: detail.as_ref().map_or(PathState::Direct, PeerPath::state),
                detail,
            })
        });
        let is_used = |path: &NodePath| backends.iter().any(|it| it.node == path.node);
        paths.filter(is_used).collect()
    }

    /// The endpoint of a pod, by its name or the last part of it, and its network namespace.
    fn endpoint_of(&self, wanted: &str) -> Result<(Endpoint, Option<PathBuf>), String> {
        let by_number = |number| {
            let mut endpoints = self.planner.have().endpoints.values();
            endpoints
                .find(|endpoint| endpoint.number == number)
                .copied()
        };
        if wanted == NODE {
            let own = by_number(NODE_ENDPOINT).ok_or("this node has no endpoint yet")?;
            return Ok((own, None));
        }
        let named: Vec<_> = self
            .attachments
            .iter()
            .filter(|attachment| is_named(&pod_name(attachment), wanted))
            .collect();
        let [attachment] = named[..] else {
            let all: Vec<String> = self.attachments.iter().map(pod_name).collect();
            let how_many = if named.is_empty() {
                "no"
            } else {
                "more than one"
            };
            return Err(format!(
                "{how_many} pod of this node is named {wanted:?}: it has {} and {NODE}",
                all.join(", ")
            ));
        };
        let endpoint = by_number(attachment.number)
            .ok_or_else(|| format!("{wanted} is reserved, but not attached yet"))?;
        Ok((endpoint, Some(PathBuf::from(&attachment.netns))))
    }

    /// Entries in use, of the maps that user space fills.
    pub(super) fn map_entries(&self) -> BTreeMap<&'static str, u64> {
        let have = self.planner.have();
        let slots = have.runs.values().map(|run| run.len() as u64).sum();
        BTreeMap::from([
            ("ENDPOINTS", have.endpoints.len() as u64),
            ("LOCAL", have.local.len() as u64),
            ("VIPS", have.vips.len() as u64),
            ("SLOTS", slots),
            ("BACKENDS", have.backends.len() as u64),
        ])
    }
}

/// The backend's node, if it is remote.
fn elsewhere(trace: &Trace) -> Option<String> {
    match &trace.outcome {
        Outcome::Opens { backend, .. } | Outcome::Existing { backend, .. } => match backend.way {
            BackendRoute::Tunnel { .. } => Some(backend.node.clone()),
            _ => None,
        },
        _ => None,
    }
}

/// A port that the probe before did not have, most likely.
fn any_port() -> u16 {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let span = u32::from(PROBE_PORTS.end - PROBE_PORTS.start);
    PROBE_PORTS.start + (now.subsec_micros() % span) as u16
}
