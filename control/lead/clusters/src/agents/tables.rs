//! Computes the updates for an agent's stream: assignments and node tables.
//!
//! Only tables that the Knowledge Base marks as changed are projected. Those in which only backends have changed get one
//! patch together. So do the applications whose assignments have changed.
//!
//! A table that shows the same as the one before is not sent again, except while a migration waits for its nodes to
//! acknowledge a newer revision, and in a new incarnation.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, RandomState},
    time::Duration,
    vec,
};

use control_api::stream::{AssignmentPatch, Assignments, ResumePoint, TablePatch, ToAgent};
use control_model::{
    assignment::Assignment,
    host::ManagedBy,
    name::{Atom, Name, ServiceName},
};
use control_state::{
    assignment,
    base::{DirtyTables, KnowledgeBase},
    query::{copies, data},
    table::{self, Revision, Service, Table},
};

use crate::revoked::RevocationFilter;

/// Tables projected per hold of the replica's lock.
const AT_ONCE: usize = 8;
/// A table with more peers, such as an anchor's, takes as long as many others.
const MANY_PEERS: usize = 1_000;
/// The pause after a round, per peer of its largest table. Every node that comes changes such a table.
const PAUSE_PER_PEER: Duration = Duration::from_micros(400);
/// The same for each assignment that it has projected.
const PAUSE_PER_ASSIGNMENT: Duration = Duration::from_micros(400);

/// A state of the Knowledge Base, (incarnation, log index).
type State = (u64, u64);

/// Hash of the sources that determine tables and assignments (see `build.rs`).
const SOURCE_HASH: &str = env!("WEFT_TABLES");

/// The state last sent on one stream.
///
/// Updates go in rounds: first the tables that may have changed, then the assignments.
#[derive(Debug, Default)]
pub(crate) struct SentState {
    /// The agent has no stored state.
    pub(crate) is_blank_agent: bool,
    pub(crate) takes_patches: bool,
    /// The most peers of any table so far.
    most_peers: usize,
    /// The least time between the latest round and the next.
    pub(crate) pause: Duration,
    orders: Option<SentAssignments>,
    /// Fingerprint of the revocation list last sent.
    revoked_print: Option<String>,
    revoked: RevocationFilter,
    tables: BTreeMap<Atom, SentTable>,
    keys: RandomState,
    /// The state covered by the last complete round.
    seen: Option<State>,
    round: Option<Round>,
}

#[derive(Debug)]
struct Round {
    upto: State,
    /// The nodes whose tables are still to be looked at.
    nodes: vec::IntoIter<Atom>,
    patch: Option<TablePatch>,
}

/// A digest of the agent's assignments. Full copies for all clusters would outgrow the Knowledge Base.
#[derive(Debug, Default)]
struct SentAssignments {
    /// The index up to which they are current.
    index: u64,
    /// Of all but the list. Keyed per stream; `None` if another lead sent them.
    hash: Option<u64>,
    /// Of each application's part of the list.
    applications: BTreeMap<String, u64>,
}

impl SentAssignments {
    /// Notes the orders of `only` these applications, or of all. Returns the applications whose orders differ.
    fn note(
        &mut self,
        list: &[Assignment],
        only: Option<BTreeSet<String>>,
        keys: &RandomState,
    ) -> BTreeSet<String> {
        let mut hashes = BTreeMap::new();
        for order in list {
            let hash = hashes.entry(order.id.application()).or_default();
            *hash = keys.hash_one((*hash, order));
        }
        let mut changed = only.unwrap_or_else(|| self.applications.keys().cloned().collect());
        changed.extend(hashes.keys().map(|it| (*it).to_owned()));
        changed.retain(|name| match hashes.get(name.as_str()) {
            Some(&hash) => self.applications.insert(name.clone(), hash) != Some(hash),
            None => self.applications.remove(name).is_some(),
        });
        changed
    }
}

/// A digest of a sent table. Full copies for all nodes would be large.
#[derive(Debug)]
struct SentTable {
    revision: Revision,
    /// Of all but the services' entries. Keyed per stream, so that collisions cannot be crafted.
    hash: u64,
    entries: Vec<SentEntry>,
}

#[derive(Debug, PartialEq, Eq)]
struct SentEntry {
    name: ServiceName,
    /// Without its callers.
    hash: u64,
    is_patchable: bool,
}

impl SentState {
    /// The state of an agent that resumes from `reached`.
    pub(crate) fn up_to(
        base: &KnowledgeBase,
        cluster: &Name,
        reached: Option<ResumePoint>,
    ) -> Self {
        let (incarnation, index) = state(base);
        let stands = |it: &ResumePoint| {
            it.by == SOURCE_HASH && it.state.0 == incarnation && it.state.1 <= index
        };
        let mut sent = Self::default();
        let Some(reached) = reached.filter(stands) else {
            return sent;
        };
        let (_, index) = reached.state;
        sent.seen = Some(reached.state);
        let stands = !base.orders_changed(cluster, index)
            && sent.revoked.look(base, cluster).print == reached.revoked;
        sent.revoked_print = reached.revoked;
        sent.orders = stands.then(|| SentAssignments {
            index,
            ..SentAssignments::default()
        });
        sent
    }

    /// Whether the agent has its newest orders.
    pub(crate) fn orders_stand(&self) -> bool {
        self.orders.is_some()
    }

    pub(crate) fn reached(&self) -> Option<ResumePoint> {
        self.seen.map(|state| ResumePoint {
            state,
            by: SOURCE_HASH.to_owned(),
            revoked: self.revoked_print.clone(),
        })
    }

    /// Starts a round unless one is running. Returns urgent assignments, which do not wait for its end.
    pub(crate) fn begin(&mut self, base: &KnowledgeBase, cluster: &Name) -> Option<ToAgent> {
        if self.round.is_some() {
            return None;
        }
        if self.is_held(base, cluster) {
            return self.first_tables(base, cluster);
        }
        let mut nodes = self.changed_nodes(base, cluster);
        let upto = state(base);
        if self
            .seen
            .is_some_and(|(incarnation, _)| incarnation != upto.0)
        {
            // Members that were ahead have dropped what was sent, even if it still shows the same.
            self.tables.clear();
            self.orders = None;
        }
        self.pause = Duration::ZERO;
        let patch = self.patch(base, cluster, &mut nodes);
        let nodes = nodes.into_iter();
        self.round = Some(Round { upto, nodes, patch });
        let stops = self.has_much().then(|| self.new_stops(base, cluster));
        stops.flatten()
    }

    /// Takes the nodes out of `nodes` that a patch brings up to date. Returns that, unless it changes nothing.
    fn patch(
        &mut self,
        base: &KnowledgeBase,
        cluster: &Name,
        nodes: &mut Vec<Atom>,
    ) -> Option<TablePatch> {
        let (_, seen) = self.seen.filter(|_| self.takes_patches)?;
        let (revision, awaited) = (base.meta().revision(), base.bindings().awaited_revision());
        let mut services = BTreeMap::<ServiceName, (Service, u64)>::new();
        let mut patched = Vec::new();
        let mut patch = |node: &Atom| {
            let sent = self.tables.get_mut(node);
            let sent = sent.filter(|_| base.keeps_structure(cluster, node, seen))?;
            let mut changed = Vec::new();
            for entry in &mut sent.entries {
                if !base.entry_changed(&entry.name, seen) {
                    continue;
                }
                entry.is_patchable.then_some(())?;
                if !services.contains_key(&entry.name) {
                    let service = table::entry(base, cluster, &entry.name)?;
                    let hash = self.keys.hash_one(&service);
                    services.insert(entry.name.clone(), (service, hash));
                }
                changed.push((&mut entry.hash, services[&entry.name].1));
            }
            if changed.iter().any(|it| *it.0 != it.1) || Some(sent.revision) < awaited {
                changed.into_iter().for_each(|it| *it.0 = it.1);
                sent.revision = revision;
                patched.push(node.to_string());
            }
            Some(())
        };
        nodes.retain(|node| patch(node).is_none());
        (!patched.is_empty()).then(|| TablePatch {
            revision,
            nodes: patched,
            services: services.into_values().map(|it| it.0).collect(),
        })
    }

    /// True while the cluster may know more than the leads. An agent without state reports only after its first orders.
    fn is_held(&self, base: &KnowledgeBase, cluster: &Name) -> bool {
        base.recovery().is_relearning()
            || base.clusters().is_unheard(base.meta(), cluster) && !self.is_blank_agent
    }

    /// The tables of new nodes, which have nothing to lose. The installation that precedes a restore waits for them.
    fn first_tables(&mut self, base: &KnowledgeBase, cluster: &Name) -> Option<ToAgent> {
        let known = base
            .clusters()
            .get(cluster)
            .filter(|_| base.recovery().awaits_restore());
        let blank = known?.nodes.iter().filter(|it| it.1.report.is_blank());
        let tables = self.new_tables(base, cluster, blank.map(|it| it.0.clone()));
        (!tables.is_empty()).then_some(ToAgent::Tables(tables))
    }

    /// New orders, if there are any that do not wait for tables.
    fn new_stops(&mut self, base: &KnowledgeBase, cluster: &Name) -> Option<ToAgent> {
        // A blank agent learns its workers from the tables. Before that it would start their instances again.
        if self.is_blank_agent && self.seen.is_none() && has_workers(base, cluster) {
            return None;
        }
        let orders = self.has_stops(base, cluster);
        let orders = orders.then(|| self.new_orders(base, cluster));
        orders.flatten()
    }

    /// Whether the agent is owed stops or an urgent revocation.
    fn has_stops(&mut self, base: &KnowledgeBase, cluster: &Name) -> bool {
        let revoked = self.revoked.look(base, cluster);
        base.bindings().owed_stops().contains_key(cluster)
            || revoked.is_urgent && self.revoked_print != revoked.print
    }

    /// Whether a round is under way.
    pub(crate) fn is_looking(&self) -> bool {
        self.round.is_some()
    }

    /// Whether the round takes long.
    pub(crate) fn has_much(&self) -> bool {
        let nodes = self.round.as_ref().map(|round| round.nodes.len());
        nodes.is_some_and(|nodes| nodes > AT_ONCE || nodes > 0 && self.most_peers > MANY_PEERS)
    }

    /// Continues the round and returns its next messages.
    pub(crate) fn look(&mut self, base: &KnowledgeBase, cluster: &Name) -> Vec<ToAgent> {
        let Some(mut round) = self.round.take() else {
            return Vec::new();
        };
        if self.is_held(base, cluster) {
            // Its digests count as sent.
            return round.patch.map(ToAgent::Patch).into_iter().collect();
        }
        let tables = self.new_tables(base, cluster, round.nodes.by_ref().take(AT_ONCE));
        let tables = (!tables.is_empty()).then_some(ToAgent::Tables(tables));
        let tables = round
            .patch
            .take()
            .map(ToAgent::Patch)
            .into_iter()
            .chain(tables);
        if round.nodes.len() > 0 {
            self.round = Some(round);
            let stops = self.new_stops(base, cluster);
            return stops.into_iter().chain(tables).collect();
        }
        let orders = self.new_orders(base, cluster);
        self.seen = Some(round.upto);
        // The tables first: an instance that starts finds its node's services known.
        tables.chain(orders).collect()
    }

    fn new_orders(&mut self, base: &KnowledgeBase, cluster: &Name) -> Option<ToAgent> {
        let revoked = self.revoked.look(base, cluster);
        let knows = self.revoked_print == revoked.print;
        let last = self.orders.as_ref();
        if last.is_some_and(|last| knows && !base.orders_changed(cluster, last.index)) {
            return None;
        }
        let last = self.orders.get_or_insert_default();
        let is_patch = self.takes_patches && last.hash.is_some();
        let only = base.reordered(cluster, last.index).filter(|_| is_patch);
        last.index = base.meta().index();
        let mut list = assignment::project_some(base, cluster, only.as_ref());
        let applications = last.note(&list, only, &self.keys);
        self.pause = self.pause.max(PAUSE_PER_ASSIGNMENT * list.len() as u32);
        let delete_volumes = base.volumes().volumes_to_delete(cluster);
        let delete_copies = data::copies_to_delete(base, cluster);
        let retirements = copies::retirements(base, cluster);
        let nodes = base.clusters().node_orders(cluster);
        let published = control_state::publish::project(base, cluster);
        let rest = (
            &published,
            &nodes,
            &delete_volumes,
            &delete_copies,
            &retirements,
        );
        let hash = self.keys.hash_one(rest);
        if last.hash.replace(hash) == Some(hash) && knows && applications.is_empty() {
            return None;
        }
        self.revoked_print.clone_from(&revoked.print);
        list.retain(|it| !is_patch || applications.contains(it.id.application()));
        let assignments = Assignments {
            revision: state(base),
            list,
            revoked: revoked.revoked.clone(),
            delete_volumes,
            delete_copies,
            retirements,
            nodes,
            published,
        };
        Some(match is_patch {
            true => ToAgent::Reordered(AssignmentPatch {
                applications,
                assignments,
            }),
            false => ToAgent::Assignments(assignments),
        })
    }

    /// The nodes whose tables may show something else than what was seen.
    fn changed_nodes(&mut self, base: &KnowledgeBase, cluster: &Name) -> Vec<Atom> {
        let changed = self.seen.map_or(DirtyTables::All, |(_, seen)| {
            base.tables_changed(cluster, seen)
        });
        match changed {
            DirtyTables::All => {
                let nodes = base.clusters().get(cluster).map(|it| &it.nodes);
                let is_there = |node: &Atom| nodes.is_some_and(|nodes| nodes.contains_key(node));
                self.tables.retain(|node, _| is_there(node));
                nodes
                    .into_iter()
                    .flat_map(BTreeMap::keys)
                    .cloned()
                    .collect()
            }
            DirtyTables::Nodes(nodes) => nodes,
        }
    }

    fn new_tables(
        &mut self,
        base: &KnowledgeBase,
        cluster: &Name,
        nodes: impl Iterator<Item = Atom>,
    ) -> BTreeMap<String, Table> {
        let awaited = base.bindings().awaited_revision();
        let mut new = BTreeMap::new();
        for node in nodes {
            let Some(mut table) = table::project(base, cluster, &node) else {
                self.tables.remove(&node);
                continue;
            };
            let name = node.to_string();
            if self.is_new(node, &mut table, awaited) {
                new.insert(name, table);
            }
        }
        new
    }

    /// Notes a table that is to be sent: one that shows something else than the last, or is awaited.
    fn is_new(&mut self, node: Atom, table: &mut Table, awaited: Option<Revision>) -> bool {
        self.pause = self.pause.max(PAUSE_PER_PEER * table.peers.len() as u32);
        self.most_peers = self.most_peers.max(table.peers.len());
        let callers = Vec::from_iter(table.services.iter().map(|it| &it.callers));
        let rest = (&table.mesh, &table.node, &table.peers, &table.served);
        let hash = self.keys.hash_one((rest, callers));
        let entries = table.services.iter_mut().map(|service| {
            let callers = service.callers.take();
            let hash = self.keys.hash_one(&*service);
            service.callers = callers;
            SentEntry {
                name: service.name.parse().expect("it was written from a name"),
                hash,
                is_patchable: service.is_patchable(),
            }
        });
        let new = SentTable {
            revision: table.revision,
            hash,
            entries: entries.collect(),
        };
        let is_known = self.tables.get(&node).is_some_and(|last| {
            last.hash == hash && last.entries == new.entries && Some(last.revision) >= awaited
        });
        if !is_known {
            self.tables.insert(node, new);
        }
        !is_known
    }
}

fn has_workers(base: &KnowledgeBase, cluster: &Name) -> bool {
    let clusters = base.clusters().get(cluster).into_iter();
    let mut nodes = clusters.flat_map(|it| it.nodes.values());
    nodes.any(|it| it.report.host.managed_by == Some(ManagedBy::Worker))
}

fn state(base: &KnowledgeBase) -> State {
    (base.meta().incarnation(), base.meta().index())
}

#[cfg(test)]
mod tests {
    use control_model::{
        name::Slot,
        report::{EndpointFact, InstanceReport, Phase, Report},
    };
    use control_planner::plan::Inputs;
    use control_state::{bindings::SlotBindings, command::Command};

    use super::*;
    use crate::fixture::{apply, base, edge, report};

    /// All that is new.
    fn news(base: &KnowledgeBase, cluster: &Name, sent: &mut SentState) -> Vec<ToAgent> {
        let mut news = Vec::from_iter(sent.begin(base, cluster));
        while sent.is_looking() {
            news.extend(sent.look(base, cluster));
        }
        news
    }

    fn tables(messages: &[ToAgent]) -> Vec<&str> {
        let tables = messages.iter().filter_map(|message| match message {
            ToAgent::Tables(tables) => Some(tables.keys().map(String::as_str)),
            _ => None,
        });
        tables.flatten().collect()
    }

    /// An application of two services, of which one calls the other, both bound in the cluster and ready on its nodes.
    fn run_shop(base: &mut KnowledgeBase, nodes: &[&str]) {
        let goal = "\
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: shop }
spec:
  services:
    - { name: front, image: front }
    - { name: stock, image: stock, ports: [{ name: http, port: 80 }] }
  links: [{ from: front, to: stock }]
";
        for goal in control_model::goal::parse(goal).unwrap() {
            apply(base, Command::Apply(goal.into()));
        }
        let now_ms = base.meta().log_time_ms();
        for command in control_planner::plan::plan(base, &Inputs::default(), now_ms) {
            apply(base, command);
        }
        say(base, nodes, 2);
    }

    /// The cluster reports every instance at endpoint `endpoint` of a node of its own.
    fn say(base: &mut KnowledgeBase, nodes: &[&str], endpoint: u16) {
        let slots: Vec<_> = base.bindings().iter().collect();
        let instance = |(at, (slot, bindings)): (usize, &(&Slot, &SlotBindings))| {
            let node = nodes[at % nodes.len()];
            let number = base.clusters()[&edge()].nodes[node].number;
            InstanceReport {
                endpoint: Some(EndpointFact {
                    addr6: format!("fd00:1:2:0:0:{number:x}:0:{endpoint:x}")
                        .parse()
                        .unwrap(),
                    addr4: None,
                }),
                ..InstanceReport::new(
                    slot.at(*bindings.keys().next().unwrap()),
                    node,
                    Phase::Ready,
                    "",
                )
            }
        };
        let report = Report {
            nodes: base.clusters()[&edge()]
                .nodes
                .iter()
                .map(|(name, node)| (name.to_string(), node.report.clone()))
                .collect(),
            instances: slots.iter().enumerate().map(instance).collect(),
        };
        let command = Command::Report {
            cluster: edge(),
            session: 1,
            report: Box::new(report),
        };
        apply(base, command);
    }

    #[test]
    fn an_endpoint_s_change_is_told_to_the_caller_s_node_alone_and_orders_nothing() {
        let (mut base, mut sent) = (base(), SentState::default());
        let nodes = ["n1", "n2", "n3"];
        report(&mut base, &nodes, 100);
        run_shop(&mut base, &nodes);
        news(&base, &edge(), &mut sent);
        say(&mut base, &nodes, 3);
        let messages = news(&base, &edge(), &mut sent);
        assert_eq!(tables(&messages), ["n1"], "{messages:?}");
        assert_eq!(messages.len(), 1, "{messages:?}");
        assert_eq!(news(&base, &edge(), &mut sent), []);
    }

    #[test]
    fn a_patch_gives_the_tables_that_would_have_been_sent() {
        let (mut base, mut whole, mut sent) = (base(), SentState::default(), SentState::default());
        sent.takes_patches = true;
        let nodes = ["n1", "n2", "n3"];
        report(&mut base, &nodes, 100);
        run_shop(&mut base, &nodes);
        news(&base, &edge(), &mut whole);
        let ToAgent::Tables(known) = news(&base, &edge(), &mut sent).remove(0) else {
            panic!("a stream begins with tables");
        };
        say(&mut base, &nodes, 3);
        let [ToAgent::Patch(patch)] = &news(&base, &edge(), &mut sent)[..] else {
            panic!("only a backend has changed");
        };
        let patched = ToAgent::Tables(patch.apply(|node| known.get(node)));
        assert_eq!([patched], *news(&base, &edge(), &mut whole));
    }

    #[test]
    fn a_patch_gives_the_orders_that_would_have_been_sent_and_has_only_its_application() {
        let (mut base, mut sent) = (base(), SentState::default());
        sent.takes_patches = true;
        report(&mut base, &["n1"], 100);
        run_shop(&mut base, &["n1"]);
        let Some(ToAgent::Assignments(mut known)) = news(&base, &edge(), &mut sent).pop() else {
            panic!("a stream's first orders are whole");
        };
        let goal =
            "{ apiVersion: weft.dev/v1alpha1, kind: MeshApplication, metadata: { name: bar },
            spec: { services: [{ name: tap, image: tap }] } }";
        let goal = control_model::goal::parse(goal).unwrap().remove(0);
        let application = "default/bar".parse().unwrap();
        for command in [Command::Apply(goal.into()), Command::Delete { application }] {
            apply(&mut base, command);
            let now_ms = base.meta().log_time_ms();
            for command in control_planner::plan::plan(&base, &Inputs::default(), now_ms) {
                apply(&mut base, command);
            }
            let Some(ToAgent::Reordered(patch)) = news(&base, &edge(), &mut sent).pop() else {
                panic!("later orders are patches");
            };
            assert_eq!(patch.assignments.list.len(), 1);
            known = patch.apply(known.list);
            assert_eq!(known.list, assignment::project(&base, &edge()));
        }
    }

    #[test]
    fn leads_that_await_a_restore_send_only_the_tables_of_new_nodes() {
        let (mut base, mut sent) = (base(), SentState::default());
        let (cluster, incarnation, steps) = (edge(), 0, 1);
        let loss = Command::Reincarnate {
            cluster,
            incarnation,
            steps,
        };
        apply(&mut base, loss);
        report(&mut base, &["new", "old"], 100);
        for (name, node) in &mut base.raw().clusters.get_mut(&edge()).unwrap().nodes {
            node.report.applied = (0, if &**name == "old" { 900 } else { 0 });
        }
        let messages = news(&base, &edge(), &mut sent);
        assert_eq!((tables(&messages), messages.len()), (vec!["new"], 1));
    }

    #[test]
    fn only_what_changed_is_sent_and_a_new_stream_gets_everything() {
        let (mut base, mut sent) = (base(), SentState::default());
        report(&mut base, &["n1"], 100);
        let first = news(&base, &edge(), &mut sent);
        assert_eq!(tables(&first), ["n1"]);
        assert!(matches!(first.last(), Some(ToAgent::Assignments(_))));
        assert_eq!(news(&base, &edge(), &mut sent), []);
        report(&mut base, &["n1"], 200);
        assert_eq!(news(&base, &edge(), &mut sent), []);
        report(&mut base, &["n1", "n2"], 200);
        assert!(tables(&news(&base, &edge(), &mut sent)).contains(&"n2"));
        let again = news(&base, &edge(), &mut SentState::default());
        assert_eq!(tables(&again), ["n1", "n2"]);
    }

    #[test]
    fn who_comes_from_another_lead_is_sent_what_changed_since() {
        let (mut base, mut sent) = (base(), SentState::default());
        let nodes: Vec<String> = (10..30).map(|node| format!("n{node}")).collect();
        let nodes: Vec<&str> = nodes.iter().map(String::as_str).collect();
        report(&mut base, &nodes, 100);
        run_shop(&mut base, &nodes);
        assert_eq!(sent.reached(), None);
        sent.begin(&base, &edge());
        assert!(sent.has_much());
        assert_eq!(tables(&sent.look(&base, &edge())).len(), AT_ONCE);
        assert!(sent.is_looking() && !sent.orders_stand());
        assert_eq!(sent.reached(), None);
        assert!(tables(&news(&base, &edge(), &mut sent)).len() >= nodes.len() - AT_ONCE);
        let reached = sent.reached();
        assert_eq!(reached.as_ref().unwrap().state, (0, base.meta().index()));

        let mut there = SentState::up_to(&base, &edge(), reached.clone());
        assert!(there.orders_stand());
        assert_eq!(news(&base, &edge(), &mut there), []);
        say(&mut base, &nodes, 3);
        let messages = news(&base, &edge(), &mut sent);
        let mut there = SentState::up_to(&base, &edge(), reached.clone());
        assert!(there.orders_stand());
        assert_eq!(news(&base, &edge(), &mut there), messages);
        assert_eq!(tables(&messages), ["n10"]);

        // Everything is resent for a resume point from another history or version, and without one.
        let at = |state, by: &str| {
            let by = by.to_owned();
            let revoked = None;
            Some(ResumePoint { state, by, revoked })
        };
        let index = base.meta().index();
        for reached in [
            at((1, index), SOURCE_HASH),
            at((0, index + 1), SOURCE_HASH),
            at((0, index), "another"),
            None,
        ] {
            let mut anew = SentState::up_to(&base, &edge(), reached);
            assert!(anew.reached().is_none() && !anew.orders_stand());
            let messages = news(&base, &edge(), &mut anew);
            assert_eq!(tables(&messages), nodes);
            assert!(matches!(messages.last(), Some(ToAgent::Assignments(_))));
        }
    }

    #[test]
    fn who_comes_from_another_lead_is_told_what_is_revoked_if_it_was_told_another_list() {
        let (mut base, mut sent) = (base(), SentState::default());
        news(&base, &edge(), &mut sent);
        let before = sent.reached().unwrap();
        apply(
            &mut base,
            Command::RevokeCertificate {
                holder: "weft://demo/lead/a".to_owned(),
                certificate: None,
            },
        );
        let messages = news(&base, &edge(), &mut sent);
        assert!(
            matches!(&messages[..], [ToAgent::Assignments(it)] if !it.revoked.is_empty()),
            "{messages:?}"
        );
        let after = sent.reached().unwrap();
        let mut there = SentState::up_to(&base, &edge(), Some(after.clone()));
        assert!(there.orders_stand());
        assert_eq!(news(&base, &edge(), &mut there), []);
        let late = ResumePoint {
            revoked: before.revoked,
            ..after
        };
        let mut there = SentState::up_to(&base, &edge(), Some(late));
        assert!(!there.orders_stand());
        assert_eq!(news(&base, &edge(), &mut there), messages);
    }

    #[test]
    fn a_revocation_that_the_agent_knows_lets_no_orders_overtake_tables() {
        let (mut base, mut sent) = (base(), SentState::default());
        let nodes: Vec<String> = (10..30).map(|node| format!("n{node}")).collect();
        let nodes: Vec<&str> = nodes.iter().map(String::as_str).collect();
        let revoke = |lead: &str| Command::RevokeCertificate {
            holder: format!("weft://demo/lead/{lead}"),
            certificate: None,
        };
        apply(&mut base, revoke("a"));
        news(&base, &edge(), &mut sent);
        let reached = sent.reached();
        report(&mut base, &nodes, 100);
        run_shop(&mut base, &nodes);
        for overtakes in [false, true] {
            let mut there = SentState::up_to(&base, &edge(), reached.clone());
            assert!(!there.orders_stand());
            let first = there.begin(&base, &edge());
            assert!(there.has_much());
            assert_eq!(first.is_some(), overtakes, "{first:?}");
            apply(&mut base, revoke("b"));
        }
    }

    #[test]
    fn a_blank_agent_learns_its_workers_before_any_order() {
        let mut base = base();
        let nodes: Vec<String> = (10..30).map(|node| format!("n{node}")).collect();
        let nodes: Vec<&str> = nodes.iter().map(String::as_str).collect();
        report(&mut base, &nodes, 100);
        base.raw().owed_stops.entry(edge()).or_default();
        let cluster = base.raw().clusters.get_mut(&edge()).unwrap();
        let worker = cluster.nodes.values_mut().next().unwrap();
        worker.report.host.managed_by = Some(ManagedBy::Worker);
        for is_blank_agent in [false, true] {
            let mut sent = SentState {
                is_blank_agent,
                ..SentState::default()
            };
            let messages = news(&base, &edge(), &mut sent);
            let is_orders = |it: &ToAgent| matches!(it, ToAgent::Assignments(_));
            let expected = if is_blank_agent {
                messages.len() - 1
            } else {
                0
            };
            assert_eq!(messages.iter().position(is_orders), Some(expected));
        }
    }

    #[test]
    fn an_order_to_stop_waits_for_no_tables() {
        let (mut base, mut sent) = (base(), SentState::default());
        let nodes: Vec<String> = (10..30).map(|node| format!("n{node}")).collect();
        let nodes: Vec<&str> = nodes.iter().map(String::as_str).collect();
        report(&mut base, &nodes, 100);
        run_shop(&mut base, &nodes);
        let is_orders = |it: &ToAgent| matches!(it, ToAgent::Assignments(_));
        // Each cluster that joined has this.
        let earlier = Command::RevokeCertificate {
            holder: "weft://demo/agent/edge".to_owned(),
            certificate: None,
        };
        apply(&mut base, earlier);
        assert_eq!(sent.begin(&base, &edge()), None);
        assert!(!sent.look(&base, &edge()).iter().any(is_orders));
        // It runs an earlier copy of what was bound since.
        let newest =
            |(slot, lives): (&Slot, &SlotBindings)| (*lives.keys().max().unwrap(), slot.clone());
        let (epoch, slot) = base.bindings().iter().map(newest).max().unwrap();
        let copy = InstanceReport::new(slot.at(epoch - 1), "n10", Phase::Ready, "");
        let command = Command::Report {
            cluster: edge(),
            session: 1,
            report: Box::new(Report {
                nodes: BTreeMap::new(),
                instances: vec![copy],
            }),
        };
        apply(&mut base, command);
        let mut others = SentState::default();
        let messages = [sent.look(&base, &edge()), news(&base, &edge(), &mut others)];
        for messages in messages {
            assert!(is_orders(&messages[0]), "{messages:?}");
            assert!(!messages[1..].iter().any(is_orders), "{messages:?}");
        }
    }
}
