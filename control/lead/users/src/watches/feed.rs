//! The current objects of one kind, and their recent changes.
//!
//! A step holds the changes of one log entry. It depends only on the log, so all leads send the same.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use control_api::watch::{Item, Kind, Revision, WatchEvent};
use control_model::name::ServiceName;
use control_state::{base::KnowledgeBase, marks::ObjectKey};
use serde::Serialize;

use super::revision;
use crate::show;

#[derive(Debug)]
pub(crate) struct KeyedItem {
    key: String,
    item: Item,
}

#[derive(Clone, Debug)]
pub(crate) enum Line {
    Put(Arc<KeyedItem>),
    Delete(String),
}

impl Line {
    pub(crate) fn write(self, text: &mut Vec<u8>) {
        match self {
            Self::Put(shown) => {
                let key = shown.key.clone();
                let item = &shown.item;
                write(text, &WatchEvent::Put { key, item });
            }
            Self::Delete(key) => write(text, &WatchEvent::<Item>::Delete { key }),
        }
    }
}

/// Writes an event as a line of JSON behind what is in `text`.
pub(crate) fn write<T: Serialize>(text: &mut Vec<u8>, event: &WatchEvent<T>) {
    serde_json::to_writer(&mut *text, event).expect("wire types are JSON, and memory takes it");
    text.push(b'\n');
}

#[derive(Debug)]
struct Step {
    index: u64,
    lines: Bytes,
}

#[derive(Debug)]
pub(super) struct Feed {
    kind: Kind,
    now: Revision,
    items: BTreeMap<ObjectKey, Arc<KeyedItem>>,
    /// The last steps, and the entry after which they are all there.
    steps: VecDeque<Step>,
    since: u64,
    /// Total size of the steps, and its limit.
    bytes: usize,
    most: usize,
}

impl Feed {
    pub(super) fn new(kind: Kind, base: &KnowledgeBase, most: usize) -> Self {
        let shown = |thing: ObjectKey| Some((thing.clone(), show(base, &thing)?));
        Self {
            kind,
            now: revision(base),
            items: show::things(base, kind)
                .into_iter()
                .filter_map(shown)
                .collect(),
            steps: VecDeque::new(),
            since: base.meta().index(),
            bytes: 0,
            most,
        }
    }

    /// Whether it is of this incarnation.
    pub(super) fn is_of(&self, base: &KnowledgeBase) -> bool {
        self.now.incarnation == revision(base).incarnation
    }

    /// Whether every step after entry `index` is there.
    pub(super) fn reaches_back_to(&self, index: u64) -> bool {
        self.since <= index
    }

    /// Records the changes since the last call, and returns whether there were any.
    pub(super) fn look(&mut self, base: &KnowledgeBase) -> bool {
        let seen = std::mem::replace(&mut self.now, revision(base)).index;
        let concerned = concerned(base, self.kind, seen).unwrap_or_else(|| {
            let known = self.items.keys().cloned();
            known.chain(show::things(base, self.kind)).collect()
        });
        let mut lines = Vec::new();
        for thing in concerned {
            let now = show(base, &thing);
            let line = match (self.items.get(&thing), now) {
                (Some(known), Some(now)) if known.item == now.item => continue,
                (None, None) => continue,
                (_, Some(now)) => {
                    self.items.insert(thing, now.clone());
                    Line::Put(now)
                }
                (Some(_), None) => {
                    self.items.remove(&thing);
                    Line::Delete(thing.to_string())
                }
            };
            line.write(&mut lines);
        }
        if lines.is_empty() {
            return false;
        }
        let revision = self.now;
        write(&mut lines, &WatchEvent::<Item>::Bookmark { revision });
        self.bytes += lines.len();
        self.steps.push_back(Step {
            index: revision.index,
            lines: lines.into(),
        });
        // The oldest step does not count, so a watcher that keeps up gets steps of any size.
        let most = self.most;
        while let Some(old) = self
            .steps
            .pop_front_if(|old| self.bytes - old.lines.len() > most)
        {
            self.bytes -= old.lines.len();
            self.since = old.index;
        }
        true
    }

    /// The first step after entry `index`, and the entry up to which everything is known with it.
    pub(super) fn after(&self, index: u64) -> (u64, Option<Bytes>) {
        let next = self.steps.partition_point(|step| step.index <= index);
        match self.steps.get(next) {
            Some(step) => (step.index, Some(step.lines.clone())),
            None => (index.max(self.now.index), None),
        }
    }

    pub(super) fn all(&self) -> Vec<Line> {
        self.items.values().cloned().map(Line::Put).collect()
    }

    /// The current state of each object that may have changed after entry `seen`.
    pub(super) fn changed_since(&self, base: &KnowledgeBase, seen: u64) -> Vec<Line> {
        let concerned = concerned(base, self.kind, seen).unwrap_or_default();
        let line = |thing: ObjectKey| match self.items.get(&thing) {
            Some(now) => Line::Put(now.clone()),
            None => Line::Delete(thing.to_string()),
        };
        concerned.into_iter().map(line).collect()
    }
}

fn show(base: &KnowledgeBase, thing: &ObjectKey) -> Option<Arc<KeyedItem>> {
    let item = show::item(base, thing)?;
    let key = thing.to_string();
    Some(Arc::new(KeyedItem { key, item }))
}

/// The objects of `kind` that may have changed after entry `seen`; `None` if that is no longer known.
pub(crate) fn concerned(
    base: &KnowledgeBase,
    kind: Kind,
    seen: u64,
) -> Option<BTreeSet<ObjectKey>> {
    let mut concerned = BTreeSet::new();
    for thing in base.changed_since(seen)? {
        match (kind, thing) {
            (Kind::Applications, ObjectKey::Application(_))
            | (Kind::Services, ObjectKey::Service(_))
            | (Kind::Bindings, ObjectKey::Binding(..))
            | (Kind::Clusters, ObjectKey::Cluster(_))
            | (Kind::Nodes, ObjectKey::Node(..))
            | (Kind::Migrations, ObjectKey::Migration(_)) => {
                concerned.insert(thing.clone());
            }
            (Kind::Applications, ObjectKey::Binding(slot, _) | ObjectKey::Migration(slot)) => {
                let services = with_callers(base, &slot.service);
                concerned.extend(services.map(|it| ObjectKey::Application(it.app())));
            }
            (Kind::Services, ObjectKey::Binding(slot, _) | ObjectKey::Migration(slot)) => {
                concerned.extend(with_callers(base, &slot.service).map(ObjectKey::Service));
            }
            (Kind::Services, ObjectKey::Application(name)) => {
                let state = base.applications().get(name);
                let services = state.into_iter().flat_map(|it| it.spec.services.keys());
                concerned.extend(services.map(|service| ObjectKey::Service(name.service(service))));
            }
            (Kind::Nodes, ObjectKey::Cluster(name)) => {
                let nodes = base.clusters().get(name).map(|it| it.nodes.keys());
                let nodes = nodes.into_iter().flatten().cloned();
                concerned.extend(nodes.map(|node| ObjectKey::Node(name.clone(), node)));
            }
            _ => {}
        }
    }
    Some(concerned)
}

/// A service and its callers, whose notes on their links depend on its instances.
fn with_callers(base: &KnowledgeBase, service: &ServiceName) -> impl Iterator<Item = ServiceName> {
    let callers = base.callers_of(service).into_iter();
    callers.chain([service.clone()])
}
