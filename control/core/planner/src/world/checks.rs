//! The world's checks of the Knowledge Base after each entry.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    assignment::Assignment,
    name::{Atom, Name},
    table::BindingState,
};
use control_state::{
    assignment,
    base::{DirtyTables, KnowledgeBase},
    bindings::{Binding, SlotBindings},
    marks::ObjectKey,
    table::{self, RemoteRefs, Revision, Table},
};

/// Projections that are updated incrementally, as a lead does.
#[derive(Default)]
pub(super) struct Streams {
    seen: BTreeMap<Name, u64>,
    orders: BTreeMap<Name, (Vec<Assignment>, Vec<control_model::publish::Publication>)>,
    tables: BTreeMap<(Name, Atom), Table>,
}

/// Asserts that the entries that have changed since `seen` turn a node's table into the present one.
fn check_entries((kb, cluster, seen): (&KnowledgeBase, &Name, u64), mut old: Table, new: &Table) {
    for service in &mut old.services {
        let name = service.name.parse().unwrap();
        if !kb.entry_changed(&name, seen) {
            continue;
        }
        if !service.is_patchable() {
            return;
        }
        service.patch(&table::entry(kb, cluster, &name).unwrap());
    }
    assert_eq!(old, *new);
}

impl Streams {
    /// Updates the dirty projections and asserts that they equal a full recomputation.
    pub(super) fn check(&mut self, kb: &KnowledgeBase) {
        kb.check_index();
        for (name, cluster) in kb.clusters().iter() {
            let seen = self.seen.insert(name.clone(), kb.meta().index());
            if let Some(seen) = seen
                && let Some(mut woken) = kb.clusters_changed_since(seen)
                && !woken.any(|it| it == name)
            {
                assert!(!kb.records_changed(name, seen), "{name} is not woken");
                assert_eq!(
                    kb.tables_changed(name, seen),
                    DirtyTables::Nodes(Vec::new())
                );
            }
            let published = control_state::publish::project(kb, name);
            let orders = (assignment::project(kb, name), published);
            if let Some(changed) = seen.and_then(|it| kb.reordered(name, it)) {
                let is_kept = |it: &&Assignment| !changed.contains(it.id.application());
                let [old, new] = [&self.orders[name].0, &orders.0]
                    .map(|it| Vec::from_iter(it.iter().filter(is_kept)));
                assert_eq!(old, new, "orders of {name} beside those of {changed:?}");
            }
            if seen.is_none_or(|seen| kb.orders_changed(name, seen)) {
                self.orders.insert(name.clone(), orders);
            } else {
                assert_eq!(self.orders[name], orders, "orders of {name}");
            }
            let changed = seen.map_or(DirtyTables::All, |seen| kb.tables_changed(name, seen));
            let named = RemoteRefs::of(kb, name);
            let own: BTreeSet<u32> = cluster.nodes.values().map(|it| it.number).collect();
            let mut endpoints = BTreeSet::new();
            for node in cluster.nodes.keys() {
                let Some(mut table) = table::project(kb, name, node) else {
                    continue;
                };
                table.revision = Revision::default();
                let mut peers = table.peers.iter().map(|it| it.number);
                assert!(peers.all(|it| own.contains(&it) || named.nodes.contains(&it)));
                let backends = table.services.iter().flat_map(|it| &it.backends);
                let away = backends.filter(|it| !own.contains(&it.node));
                endpoints.extend(away.map(|it| it.addr6));
                let key = (name.clone(), node.clone());
                let may_differ = match &changed {
                    DirtyTables::All => true,
                    DirtyTables::Nodes(nodes) => nodes.contains(node),
                };
                if may_differ {
                    if let Some(seen) = seen.filter(|it| kb.keeps_structure(name, node, *it)) {
                        check_entries((kb, name, seen), self.tables[&key].clone(), &table);
                    }
                    self.tables.insert(key, table);
                } else {
                    assert_eq!(self.tables[&key], table, "table of {name}/{node}");
                }
            }
            // An instance without a node is in no table.
            let mut lives = kb.bindings().values().flat_map(SlotBindings::values);
            let is_on_a_node =
                |it: &Arc<Binding>| it.cluster != *name || cluster.nodes.contains_key(&it.node);
            if lives.all(is_on_a_node) {
                assert_eq!(named.endpoints, endpoints, "endpoints that {name} knows");
            }
            assert!(named.endpoints.is_superset(&endpoints));
        }
    }
}

/// The keys whose values are not the same in both.
fn differing<'a, K: Ord, V: PartialEq>(
    a: &'a BTreeMap<K, V>,
    b: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = &'a K> {
    let new = b.keys().filter(|key| !a.contains_key(key));
    a.iter()
        .filter(|(key, value)| b.get(key) != Some(value))
        .map(|(key, _)| key)
        .chain(new)
}

/// Asserts that [`KnowledgeBase::changed_since`] names what users are shown otherwise than before.
pub fn check_trail(before: &KnowledgeBase, now: &KnowledgeBase) {
    let Some(named) = now.changed_since(before.meta().index()) else {
        return;
    };
    let named: BTreeSet<&ObjectKey> = named.collect();
    let check = |thing: ObjectKey| assert!(named.contains(&thing), "{thing:?} is not in {named:?}");
    for name in differing(
        before.applications().applications(),
        now.applications().applications(),
    ) {
        check(ObjectKey::Application(name.clone()));
    }
    for name in before
        .applications()
        .services()
        .keys()
        .chain(now.applications().services().keys())
    {
        if !now.applications().services().contains_key(name) {
            check(ObjectKey::Service(name.clone()));
        } else if before.applications().vips(before.meta(), name)
            != now.applications().vips(now.meta(), name)
        {
            check(ObjectKey::Application(name.app()));
        }
    }
    for slot in differing(before.bindings().slots(), now.bindings().slots()) {
        let of = |kb: &KnowledgeBase| -> BTreeMap<_, _> {
            let lives = kb.bindings().get(slot).into_iter().flatten();
            lives.map(|(epoch, it)| (*epoch, it.clone())).collect()
        };
        for epoch in differing(&of(before), &of(now)) {
            check(ObjectKey::Binding(slot.clone(), *epoch));
        }
    }
    for slot in differing(before.bindings().migrations(), now.bindings().migrations()) {
        check(ObjectKey::Migration(slot.clone()));
    }
    for name in differing(before.clusters().clusters(), now.clusters().clusters()) {
        check(ObjectKey::Cluster(name.clone()));
    }
    for (name, cluster) in before.clusters().iter() {
        let bound = |kb: &KnowledgeBase| {
            let bindings = kb.bindings().values().flat_map(SlotBindings::values);
            bindings.filter(|it| it.cluster == *name).count()
        };
        assert_eq!(now.bound_to(name) as usize, bound(now));
        if bound(before) != bound(now) {
            check(ObjectKey::Cluster(name.clone()));
        }
        let nodes = now.clusters().get(name).map(|now| &now.nodes);
        for node in cluster.nodes.keys() {
            if !nodes.is_some_and(|nodes| nodes.contains_key(node)) {
                check(ObjectKey::Node(name.clone(), node.clone()));
            }
        }
    }
}

/// A slot has one live binding, and a probing one only while it migrates.
pub fn check_one_live_binding(kb: &KnowledgeBase) {
    for (slot, bindings) in kb.bindings().iter() {
        let count = |state: BindingState| bindings.values().filter(|b| b.state == state).count();
        assert!(!bindings.is_empty(), "{slot} is empty");
        assert!(
            count(BindingState::Active) <= 1,
            "too many bindings: {slot} {bindings:?}"
        );
        let probing = count(BindingState::Probing);
        assert!(
            probing <= usize::from(kb.bindings().migrating(slot).is_some()),
            "too many bindings: {slot}"
        );
    }
}
