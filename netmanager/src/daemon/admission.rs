//! Keeps the kernel's admission of peers current, and names the calls that it refuses.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use ebpf_common::{
    addr::{Mesh6, NODE_ENDPOINT, Name6},
    layout::{Addr, Arrival, PROTO_ICMP6, PROTO_TCP, PROTO_UDP},
    reason::Reason,
};
use netmanager_api::{
    observe::{Outcome, Trace, TraceRequest},
    table::Table,
};

use super::node::Node;
use crate::{
    admission::{Rules, missing_link},
    datapath::{AdmissionMaps, DatapathError},
    plan::PodEndpoint,
};

pub(super) struct Admission {
    maps: AdmissionMaps,
    /// The inputs of the last complete write.
    inputs: Option<(Arc<Table>, Vec<PodEndpoint>)>,
    /// The maps' contents; `None` if they are not in force, or not known.
    pub(super) rules: Option<Rules>,
    /// The sites and endpoints of the calls that the last window has refused.
    refused: BTreeSet<(u32, u32)>,
    /// A call that was refused in the last two windows. A table that is merely late does not last so long.
    pub(super) example: Option<String>,
}

impl Admission {
    pub(super) fn new(maps: AdmissionMaps) -> Self {
        Self {
            maps,
            inputs: None,
            rules: None,
            refused: BTreeSet::new(),
            example: None,
        }
    }

    pub(super) fn apply(
        &mut self,
        table: &Arc<Table>,
        pods: &[PodEndpoint],
    ) -> Result<(), DatapathError> {
        if matches!(&self.inputs, Some(it) if Arc::ptr_eq(&it.0, table) && it.1 == pods) {
            return Ok(());
        }
        self.inputs = None;
        let have = self.rules.take();
        if let Some(want) = Rules::of(table, pods) {
            self.maps
                .write(&have.map_or_else(|| self.maps.read(), Ok)?, &want)?;
            self.rules = Some(want);
        }
        self.inputs = Some((table.clone(), pods.to_vec()));
        Ok(())
    }

    /// Ends a window of refusals.
    pub(super) fn read_refusals(&mut self) -> Result<(), DatapathError> {
        let refused = self.maps.take_refused()?;
        let pair = |it: &Arrival| (it.site, it.endpoint);
        let lasting = refused.iter().find(|it| self.refused.contains(&pair(it)));
        self.example = (lasting.zip(self.inputs.as_ref()))
            .map(|(arrival, (table, pods))| missing_link(table, pods, arrival));
        self.refused = refused.iter().map(pair).collect();
        Ok(())
    }
}

impl Node {
    /// Traces a call from a peer's cluster to a local endpoint; `None` if the request is about another.
    pub(super) fn trace_arrival(&self, request: &TraceRequest) -> Option<Trace> {
        let (table, pods) = self.admission.inputs.as_ref()?;
        let is_meant = |cluster: &str, name: &str| [cluster, name].contains(&&*request.from);
        let peer = (table.peers.iter()).find(|it| is_meant(it.cluster(), &it.name))?;
        let pod = pods.iter().find(|pod| match request.to {
            IpAddr::V4(address) => pod.addr4 == Some(address),
            IpAddr::V6(address) => pod.addr6 == address,
        })?;
        let (node, endpoint) = (peer.number, NODE_ENDPOINT);
        let source = Mesh6::new(table.mesh.prefix6.network().to_bits())?
            .encode(Name6::Endpoint { node, endpoint });
        let (proto, port) = match (&*request.protocol, request.port) {
            ("tcp", Some(port)) => (PROTO_TCP, port),
            ("udp", Some(port)) => (PROTO_UDP, port),
            _ => (PROTO_ICMP6, 0),
        };
        let refused = self.admission.rules.as_ref().and_then(|rules| {
            let arrival = Arrival {
                site: rules.site(&Addr::from_v6(source)).unwrap_or(0),
                endpoint: pod.number,
                port_be: port.to_be(),
                proto,
                pad: 0,
            };
            (!rules.admits(&arrival)).then(|| Outcome::Refused {
                reason: Reason::NotAdmitted.name().to_owned(),
                why: missing_link(table, pods, &arrival),
                answer: "nothing".to_owned(),
            })
        });
        Some(Trace {
            node: self.parts.settings.node.clone(),
            from: request.from.clone(),
            source: SocketAddr::new(IpAddr::V6(source.into()), 0),
            to: SocketAddr::new(request.to, port),
            protocol: request.protocol.to_uppercase(),
            service: None,
            policy: None,
            outcome: refused.unwrap_or(Outcome::Admitted),
            paths: Vec::new(),
        })
    }
}
