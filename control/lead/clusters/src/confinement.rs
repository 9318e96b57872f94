//! Confines an agent's report to its own cluster, and each node's part to that node.
//!
//! The Knowledge Base accepts reports only for instances bound to the cluster. This module checks the values that could
//! attract other nodes' traffic: another node's key or address, or an address outside the mesh's endpoints. Such claims
//! are dropped and logged; the rest of the report is kept.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use control_model::{
    declared::ExportedPod,
    name::Name,
    report::{Phase, Report, TerminatingPod},
};
use control_state::{
    base::KnowledgeBase,
    clusters::{ClusterTag, Node},
    meta::Mesh,
    query::relearning,
};

mod host;
mod paths;
mod unheard;

/// The most nodes of one cluster: each gets a number and an IPv4 block that others cannot have.
pub(crate) const NODES: usize = 1_000;
/// An epoch this far beyond the next one was never assigned. A restore skips as many, to stay above those of a lost
/// log.
const EPOCHS: u64 = 1 << 24;

/// Cluster and node name.
type Holder<'a> = (&'a Name, &'a str);

/// The owning node of each public key, node number and IPv4 block.
#[derive(Default)]
struct Owners<'a> {
    keys: BTreeMap<&'a str, Holder<'a>>,
    numbers: BTreeMap<u32, Holder<'a>>,
    blocks: BTreeMap<u32, Holder<'a>>,
}

impl<'a> Owners<'a> {
    fn within(base: &'a KnowledgeBase, cluster: &'a Name) -> Self {
        let mut held = Self::default();
        for (name, node) in (base.clusters().get(cluster).iter()).flat_map(|it| &it.nodes) {
            let whose = (cluster, name.as_str());
            if !node.report.public_key.is_empty() {
                held.keys.insert(&node.report.public_key, whose);
            }
            held.numbers.insert(node.number, whose);
            held.blocks
                .extend(node.blocks4.keys().map(|block| (*block, whose)));
        }
        held
    }
}

struct Claims<'a> {
    base: &'a KnowledgeBase,
    mesh: Option<&'a Mesh>,
    cluster: &'a Name,
    own: Owners<'a>,
}

impl<'a> Claims<'a> {
    /// The node of another cluster that has what `tag` stands for.
    fn other(&self, tag: ClusterTag, has_it: impl Fn(&Node) -> bool) -> Option<Holder<'a>> {
        let others = self.base.clusters().tagged(tag);
        others
            .filter(|it| it.0 != self.cluster)
            .find_map(|(cluster, known)| {
                let (name, _) = known.nodes.iter().find(|it| has_it(it.1))?;
                Some((cluster, name.as_str()))
            })
    }

    /// Whether `node` may have a public key. A node that the cluster does not list any more has left its key to others.
    fn key(&self, node: &str, key: &str, is_listed: impl Fn(&str) -> bool) -> Result<(), String> {
        if key.is_empty() {
            return Ok(());
        }
        let own = self.own.keys.get(key).copied();
        let own = own.filter(|(_, holder)| is_listed(holder));
        let holder =
            own.or_else(|| self.other(ClusterTag::key(key), |it| it.report.public_key == key));
        self.free(node, "the public key", holder)
    }

    fn addr6(&self, node: &str, addr6: Ipv6Addr) -> Result<(), String> {
        let number = self.mesh.and_then(|mesh| mesh.node_of(addr6));
        let number = number.ok_or_else(|| foreign(addr6.into()))?;
        let own = self.own.numbers.get(&number).copied();
        let holder = own.or_else(|| self.other(ClusterTag::Node(number), |it| it.number == number));
        self.free(node, addr6, holder)
    }

    fn addr4(&self, node: &str, addr4: Ipv4Addr) -> Result<(), String> {
        let block = self.mesh.and_then(|mesh| mesh.block_of(addr4));
        let block = block.ok_or_else(|| foreign(addr4.into()))?;
        let own = self.own.blocks.get(&block).copied();
        let holder = own.or_else(|| {
            self.other(ClusterTag::Block(block), |it| {
                it.blocks4.contains_key(&block)
            })
        });
        self.free(node, addr4, holder)
    }

    /// Unowned values may be claimed: a restore forgets later allocations.
    fn free(
        &self,
        node: &str,
        what: impl std::fmt::Display,
        holder: Option<Holder<'_>>,
    ) -> Result<(), String> {
        match holder {
            Some((cluster, other)) if (cluster, other) != (self.cluster, node) => {
                Err(format!("{what} of node {other} of cluster {cluster}"))
            }
            _ => Ok(()),
        }
    }
}

fn foreign(address: IpAddr) -> String {
    format!("{address}, which is not an endpoint address of this mesh")
}

/// True for a pod whose addresses are of its own node in `cluster`.
pub(crate) fn is_own(base: &KnowledgeBase, cluster: &Name, pod: &ExportedPod) -> bool {
    let node = base
        .clusters()
        .get(cluster)
        .and_then(|it| it.nodes.get(&pod.node));
    base.meta().mesh().zip(node).is_some_and(|(mesh, node)| {
        let has = |addr4| {
            mesh.block_of(addr4)
                .is_some_and(|it| node.blocks4.contains_key(&it))
        };
        mesh.node_of(pod.endpoint.addr6) == Some(node.number) && pod.endpoint.addr4.is_none_or(has)
    })
}

/// Removes illegitimate claims from `report` and returns their descriptions.
pub(crate) fn confine(base: &KnowledgeBase, cluster: &Name, report: &mut Report) -> Vec<String> {
    let claims = Claims {
        mesh: base.meta().mesh(),
        cluster,
        base,
        own: Owners::within(base, cluster),
    };
    let mut left_out = Vec::new();
    let listed: BTreeSet<String> = report.nodes.keys().cloned().collect();
    unheard::complete_instances(base, cluster, report);
    for (name, node) in &mut report.nodes {
        unheard::complete(base, (cluster, name), node);
        if let Err(claim) = claims.key(name, &node.public_key, |it| listed.contains(it)) {
            left_out.push(format!("node {name} has {claim}"));
            node.public_key.clear();
            node.lose();
        }
        (node.addresses).take_if(|it| {
            !base
                .clusters()
                .takes_addresses(base.meta(), cluster, name, it)
        });
        let is_earlier = node.applied != (0, 0) && node.applied.0 < base.meta().incarnation();
        if relearning::is_behind(base.meta(), node)
            || base.recovery().awaits_restore() && is_earlier
        {
            "it has a later one than the leads, which have lost changes: run weft restore with the latest backup, or apply your goal files again"
                .clone_into(&mut node.host.table_failure);
        }
        let refused = paths::confine(node).into_iter();
        let refused = refused.chain(host::confine(&mut node.host));
        left_out.extend(refused.map(|claim| format!("node {name} reports {claim}")));
        node.used4.retain(|addr4| {
            let claim = claims.addr4(name, *addr4).err();
            let is_left = claim.is_none();
            left_out.extend(claim.map(|claim| format!("node {name} uses {claim}")));
            is_left
        });
    }
    for instance in &mut report.instances {
        // The node itself stays ready in the log. Its agent would not fence the single writers that a failover replaces.
        let node = report.nodes.get(&instance.node);
        if instance.phase == Phase::Ready
            && node.is_some_and(|it| relearning::is_behind(base.meta(), it))
        {
            instance.phase = Phase::NotReady;
            "its node has a later table than the leads, and does not apply theirs"
                .clone_into(&mut instance.reason);
        }
        if host::confine_image(&mut instance.image) {
            left_out.push(format!("{} has a malformed digest", instance.id.service));
        }
        instance
            .terminating
            .truncate(TerminatingPod::MAX_PER_INSTANCE);
        let service = &instance.id.service;
        instance.terminating.retain_mut(|pod| {
            let addr4 = pod.endpoint.addr4;
            let claim = claims.addr6(&pod.node, pod.endpoint.addr6).err();
            let claim = claim.or_else(|| claims.addr4(&pod.node, addr4?).err());
            let is_kept = claim.is_none();
            left_out
                .extend(claim.map(|claim| format!("a terminating pod of {service} is at {claim}")));
            is_kept
        });
        let Some(endpoint) = &mut instance.endpoint else {
            continue;
        };
        let (service, node) = (&instance.id.service, &instance.node);
        let addr4 = endpoint.addr4;
        if let Some(claim) = addr4.and_then(|addr4| claims.addr4(node, addr4).err()) {
            left_out.push(format!("{service} is at {claim}"));
            endpoint.addr4 = None;
        }
        if let Err(claim) = claims.addr6(node, endpoint.addr6) {
            left_out.push(format!("{service} is at {claim}"));
            instance.endpoint = None;
        }
    }
    let last = base.meta().next_epoch().saturating_add(EPOCHS);
    report.instances.retain(|instance| {
        let id = &instance.id;
        if id.epoch > last {
            left_out.push(format!(
                "epoch {} of {}, which the leads never assigned",
                id.epoch, id.service
            ));
        }
        id.epoch <= last
    });
    left_out
}

#[cfg(test)]
mod tests {
    use control_model::{
        name::InstanceId,
        report::{EndpointFact, InstanceReport},
    };

    use super::*;
    use crate::fixture::{base, edge, report};

    fn instance(addr6: &str, epoch: u64) -> InstanceReport {
        InstanceReport {
            endpoint: Some(EndpointFact {
                addr6: addr6.parse().unwrap(),
                addr4: None,
            }),
            ..InstanceReport::new(
                InstanceId {
                    service: "shop/one/web".to_owned(),
                    instance: 0,
                    epoch,
                },
                "m1",
                Phase::Ready,
                "",
            )
        }
    }

    #[test]
    fn a_cluster_claims_no_key_address_or_epoch_of_others() {
        let mut base = base();
        report(&mut base, &["n1"], 100);
        let theirs = base.clusters()[&edge()].nodes["n1"].clone();
        let fog: Name = "fog".parse().unwrap();
        let of_edge = format!("fd00:1:2:0:0:{:x}:0:2", theirs.number);
        let honest = Report {
            nodes: BTreeMap::from([("m1".to_owned(), {
                let mut node = theirs.report.clone();
                node.public_key = "key of m1".to_owned();
                node
            })]),
            instances: vec![instance("fd00:1:2:0:0:77:0:2", 5)],
        };
        let mut claimed = honest.clone();
        assert_eq!(confine(&base, &fog, &mut claimed), Vec::<String>::new());
        assert_eq!(claimed, honest);

        let mut claimed = honest.clone();
        claimed.nodes.insert("m2".to_owned(), theirs.report.clone());
        claimed.instances.push(instance(&of_edge, 6));
        claimed
            .instances
            .push(instance("fd00:1:2:0:0:77:0:2", 1 << 40));
        let left_out = confine(&base, &fog, &mut claimed);
        assert_eq!(left_out.len(), 3, "{left_out:?}");
        assert!(left_out[0].contains("the public key of node n1 of cluster edge"));
        assert!(claimed.nodes["m2"].public_key.is_empty());
        assert_eq!(claimed.nodes["m1"], honest.nodes["m1"]);
        assert_eq!(claimed.instances.len(), 2);
        assert_eq!(claimed.instances[0], honest.instances[0]);
        assert_eq!(claimed.instances[1].endpoint, None);
        // The cluster that owns that key and address may report them.
        let mut own = claimed.clone();
        own.nodes.insert("n1".to_owned(), theirs.report.clone());
        own.instances = vec![instance(&of_edge, 6)];
        own.instances[0].node = "n1".to_owned();
        let before = own.clone();
        assert_eq!(confine(&base, &edge(), &mut own), Vec::<String>::new());
        assert_eq!(own, before);
    }

    #[test]
    fn terminating_pods_are_few_and_at_their_own_nodes() {
        let mut base = base();
        report(&mut base, &["n1", "n2"], 100);
        let number = base.clusters()[&edge()].nodes["n1"].number;
        let on = |node: &str| TerminatingPod {
            node: node.to_owned(),
            is_serving: true,
            endpoint: EndpointFact {
                addr6: format!("fd00:1:2:0:0:{number:x}:0:2").parse().unwrap(),
                addr4: None,
            },
        };
        for (pods, kept) in [
            (vec![on("n1"), on("n2")], 1),
            (vec![on("n1"); 100], TerminatingPod::MAX_PER_INSTANCE),
        ] {
            let mut claimed = Report::default();
            claimed.instances.push(instance("fd00:1:2:0:0:77:0:2", 5));
            claimed.instances[0].terminating = pods;
            confine(&base, &edge(), &mut claimed);
            assert_eq!(claimed.instances[0].terminating, vec![on("n1"); kept]);
        }
    }

    #[test]
    fn a_node_claims_no_key_and_no_address_of_its_neighbours() {
        let mut base = base();
        report(&mut base, &["n1", "n2"], 100);
        let known = &base.clusters()[&edge()].nodes;
        let nodes = known
            .iter()
            .map(|(name, node)| (name.to_string(), node.report.clone()));
        let nodes = nodes.collect();
        let of = |name: &str| instance(&format!("fd00:1:2:0:0:{:x}:0:2", known[name].number), 5);
        let mut claimed = Report {
            nodes,
            instances: vec![of("n1"), of("n2")],
        };
        for (instance, node) in claimed.instances.iter_mut().zip(["n1", "n2"]) {
            instance.node = node.to_owned();
        }
        let honest = claimed.clone();
        assert_eq!(confine(&base, &edge(), &mut claimed), Vec::<String>::new());
        assert_eq!(claimed, honest);

        claimed.nodes.get_mut("n1").unwrap().public_key = "key of n2".to_owned();
        claimed.instances[0].endpoint = claimed.instances[1].endpoint.clone();
        let left_out = confine(&base, &edge(), &mut claimed);
        assert_eq!(left_out.len(), 2, "{left_out:?}");
        assert!(
            left_out
                .iter()
                .all(|it| it.contains("of node n2 of cluster edge"))
        );
        assert!(claimed.nodes["n1"].public_key.is_empty() && !claimed.nodes["n1"].ready);
        assert_eq!(claimed.nodes["n2"], honest.nodes["n2"]);
        assert_eq!(claimed.instances[0].endpoint, None);
        assert_eq!(claimed.instances[1], honest.instances[1]);

        // A machine that was given another name keeps its key.
        let mut renamed = honest.clone();
        let machine = renamed.nodes.remove("n2").unwrap();
        renamed.nodes.insert("n3".to_owned(), machine);
        renamed.instances.pop();
        assert_eq!(confine(&base, &edge(), &mut renamed), Vec::<String>::new());
    }

    #[test]
    fn nobody_claims_an_address_that_is_no_endpoint_s_of_the_mesh() {
        let mut base = base();
        report(&mut base, &["n1"], 100);
        base.raw().mesh.as_mut().unwrap().prefix4 = Some("10.16.0.0/12".parse().unwrap());
        let number = base.clusters()[&edge()].nodes["n1"].number;
        let own = format!("fd00:1:2:0:0:{number:x}:0:2");
        for outside in [
            "::1",
            "2001:db8::1",
            "fe80::1",
            "fd12:3456:789a::7",
            "::ffff:192.168.1.7",
            // A VIP.
            "fd00:1:2:1000:0:5::",
        ] {
            let mut claimed = Report {
                nodes: BTreeMap::new(),
                instances: vec![instance(outside, 5)],
            };
            claimed.instances[0].node = "n1".to_owned();
            let left_out = confine(&base, &edge(), &mut claimed);
            assert_eq!(left_out.len(), 1, "{outside}: {left_out:?}");
            assert_eq!(claimed.instances[0].endpoint, None, "{outside}");
        }
        // A VIP and two from elsewhere; the first of a block that nobody has may be one from before a restore.
        for (addr4, is_taken) in [
            ("10.24.0.5", false),
            ("127.0.0.1", false),
            ("192.0.2.1", false),
            ("10.16.2.1", true),
        ] {
            let addr4: Ipv4Addr = addr4.parse().unwrap();
            let mut with = instance(&own, 5);
            with.node = "n1".to_owned();
            with.endpoint.as_mut().unwrap().addr4 = Some(addr4);
            let mut node = base.clusters()[&edge()].nodes["n1"].report.clone();
            node.used4 = vec![addr4];
            let mut claimed = Report {
                nodes: BTreeMap::from([("n1".to_owned(), node)]),
                instances: vec![with],
            };
            let left_out = confine(&base, &edge(), &mut claimed);
            assert_eq!(left_out.is_empty(), is_taken, "{addr4}: {left_out:?}");
            let endpoint = claimed.instances[0].endpoint.as_ref().unwrap();
            assert_eq!(endpoint.addr4, is_taken.then_some(addr4));
            assert_eq!(claimed.nodes["n1"].used4.is_empty(), !is_taken);
        }
    }

    #[test]
    fn a_cluster_claims_no_ipv4_address_of_another() {
        let mut base = base();
        report(&mut base, &["n1"], 100);
        base.raw().mesh.as_mut().unwrap().prefix4 = Some("10.16.0.0/12".parse().unwrap());
        let addr4: Ipv4Addr = "10.16.2.1".parse().unwrap();
        let block = base.meta().mesh().unwrap().block_of(addr4).unwrap();
        let nodes = &mut base.raw().clusters.get_mut(&edge()).unwrap().nodes;
        nodes.get_mut("n1").unwrap().blocks4.insert(block, None);
        let mut claimed = Report::default();
        claimed.instances.push(instance("fd00:1:2:0:0:77:0:2", 5));
        claimed.instances[0].endpoint.as_mut().unwrap().addr4 = Some(addr4);
        confine(&base, &"fog".parse().unwrap(), &mut claimed);
        assert_eq!(claimed.instances[0].endpoint.as_ref().unwrap().addr4, None);
    }
}
