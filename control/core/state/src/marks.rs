//! The changes that parts note for the index.
//!
//! ```text
//!  a part's method --marks--> Change --KnowledgeBase::settle--> index, watches, the tables' revision
//! ```
//!
//! Only a part holds its [`Marks`], so each change of its data and the note of it are in one method.

use std::fmt;

use control_model::name::{AppName, Atom, Name, ServiceName, Slot};

/// Cluster and node name. The node name is empty for bindings that have no node yet.
pub type NodeKey = (Name, Atom);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Touch {
    /// The addresses or readiness of its instances.
    Backends,
    /// Its assignments too.
    Bindings,
}

/// Identifies an object of the control API. It displays as the object's key there.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectKey {
    Application(AppName),
    Service(ServiceName),
    /// Slot and epoch.
    Binding(Slot, u64),
    Migration(Slot),
    Cluster(Name),
    Node(Name, Atom),
}

impl ObjectKey {
    /// The application that it belongs to.
    #[must_use]
    pub fn application(&self) -> Option<AppName> {
        match self {
            Self::Application(name) => Some(name.clone()),
            Self::Service(name) => Some(name.app()),
            Self::Binding(slot, _) | Self::Migration(slot) => Some(slot.service.app()),
            Self::Cluster(_) | Self::Node(..) => None,
        }
    }
}

impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Application(name) => name.fmt(f),
            Self::Service(name) => name.fmt(f),
            Self::Binding(slot, epoch) => write!(f, "{slot}@{epoch}"),
            Self::Migration(slot) => slot.fmt(f),
            Self::Cluster(name) => name.fmt(f),
            Self::Node(cluster, node) => write!(f, "{cluster}/{node}"),
        }
    }
}

/// One change of a part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Object(ObjectKey),
    Tables,
    Facts,
    Standing(Name),
    Record(AppName),
    Everything,
    Application(AppName),
    Service(ServiceName, Touch),
    /// The node, phase or addresses of an instance of the service in the cluster.
    Instance(ServiceName, Name),
    /// The value of a secret, by namespace and name; with a cluster, only that site's.
    Secret(Name, Name, Option<Name>),
    Node(NodeKey),
    Landmark(Name),
    Measured(Name),
    Orders(Name),
    Bound(Name),
    Unbound(Name),
    Spreading(Spreading),
}

/// A change of a cluster that shows in the objects of other parts. The index finds those.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Spreading {
    /// Its state, which is part of what users see of its bindings and volumes.
    State(Name),
    /// It is lost or back, which decides whether the pods of its exports take flows.
    Exports(Name),
    /// The readiness of its nodes. Tables list unready and stopping instances only while their node forwards.
    Health(Name),
    /// The state of the ports that are published there.
    Ports(Name),
    /// The paths of these nodes, which the applications show that call from or to them.
    Paths(Name, Vec<Atom>),
    /// The set of peers that any node's paths can name.
    Peers,
}

/// The changes of one part that the index has not absorbed yet; empty between log entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Marks {
    changes: Vec<Change>,
    /// True if a change makes the index's answers wrong.
    outdates_index: bool,
}

impl Marks {
    pub(crate) fn outdates_index(&self) -> bool {
        self.outdates_index
    }

    pub(crate) fn drain(&mut self, into: &mut Vec<Change>) {
        into.append(&mut self.changes);
        self.outdates_index = false;
    }

    fn add(&mut self, change: Change) {
        use Change::{Facts, Object, Record, Standing, Tables};
        self.outdates_index |= !matches!(
            change,
            Object(_) | Tables | Facts | Standing(_) | Record(_) | Change::Spreading(_)
        );
        self.changes.push(change);
    }

    /// Tells watches that an object may have changed.
    pub(crate) fn mark(&mut self, key: ObjectKey) {
        self.add(Change::Object(key));
    }

    /// Advances the revision of the tables, which is part of the replicated state.
    pub(crate) fn touch_tables(&mut self) {
        self.add(Change::Tables);
    }

    /// Placement inputs other than goals have changed.
    pub(crate) fn touch_facts(&mut self) {
        self.add(Change::Facts);
    }

    /// A cluster, or one of its nodes or paths, has become usable or unusable.
    pub(crate) fn touch_standing(&mut self, cluster: &Name) {
        self.add(Change::Standing(cluster.clone()));
    }

    /// An application's record has changed.
    pub(crate) fn touch_record(&mut self, application: &AppName) {
        self.add(Change::Record(application.clone()));
    }

    /// Has the index rebuilt, without advancing the revision of the tables.
    pub(crate) fn reindex(&mut self) {
        self.add(Change::Everything);
    }

    /// Marks a service dirty after a change that no table shows yet.
    pub(crate) fn reindex_service(&mut self, service: &ServiceName, touch: Touch) {
        self.add(Change::Service(service.clone(), touch));
    }

    /// A node has changed in a way that its peers see.
    pub(crate) fn touch_node(&mut self, cluster: &Name, node: &str) {
        self.add(Change::Node((cluster.clone(), node.into())));
    }

    /// A cluster has a new landmark.
    pub(crate) fn touch_landmark(&mut self, cluster: &Name) {
        self.add(Change::Landmark(cluster.clone()));
    }

    /// A cluster's nodes have measured other round-trip times.
    pub(crate) fn touch_measured(&mut self, cluster: &Name) {
        self.add(Change::Measured(cluster.clone()));
    }

    /// A cluster's assignments have changed.
    pub(crate) fn touch_cluster(&mut self, cluster: &Name) {
        self.add(Change::Orders(cluster.clone()));
    }

    pub(crate) fn bind(&mut self, cluster: &Name) {
        self.add(Change::Bound(cluster.clone()));
    }

    pub(crate) fn unbind(&mut self, cluster: &Name) {
        self.add(Change::Unbound(cluster.clone()));
    }

    pub(crate) fn touch_everything(&mut self) {
        self.touch_tables();
        self.reindex();
    }

    /// Marks an application dirty, without advancing the revision of the tables.
    pub(crate) fn reindex_application(&mut self, application: &AppName) {
        self.add(Change::Application(application.clone()));
    }

    pub(crate) fn touch_application(&mut self, application: &AppName) {
        self.touch_tables();
        self.reindex_application(application);
    }

    pub(crate) fn touch_service(&mut self, service: &ServiceName, touch: Touch) {
        self.touch_tables();
        // Its instances take capacity from other services.
        self.touch_facts();
        self.reindex_service(service, touch);
    }

    pub(crate) fn touch_export(&mut self, service: &ServiceName) {
        self.touch_service(service, Touch::Backends);
        self.mark(ObjectKey::Service(service.clone()));
    }

    pub(crate) fn touch_instance(&mut self, cluster: &Name, service: &ServiceName) {
        self.touch_service(service, Touch::Backends);
        self.add(Change::Instance(service.clone(), cluster.clone()));
    }

    /// With `site`, only the members of fleets there are affected.
    pub(crate) fn touch_secret(&mut self, namespace: &Name, name: &Name, site: Option<&Name>) {
        self.add(Change::Secret(
            namespace.clone(),
            name.clone(),
            site.cloned(),
        ));
    }

    pub(crate) fn spread(&mut self, change: Spreading) {
        self.add(Change::Spreading(change));
    }
}
