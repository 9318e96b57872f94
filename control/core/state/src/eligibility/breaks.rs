//! The constraint that no link crosses a break, an unreachable pair of clusters.
//!
//! A slot never goes where a break would cut it off from a partner. One stranded partner must not block a service with
//! many, so the slot's [`Origin`] makes two exceptions:
//!
//! - a slot that must move, or is added to a running service, may stay cut off from the partners that are so already;
//! - a slot that is down may go wherever it is of use to some partner.
//!
//! Among such clusters, the search takes the one that cuts off the fewest.

use std::{
    collections::{BTreeMap, BTreeSet},
    vec,
};

use control_model::{
    goal::{Grantee, Link},
    name::{AppName, Name, ServiceName, Slot},
};

use super::{filter::Unfit, reach::Reach, stay, view::View};
use crate::{base::KnowledgeBase, bindings::migration::State, query::data};

/// A link with both ends resolved.
#[derive(Clone, Debug)]
pub struct Call {
    pub from: ServiceName,
    pub to: ServiceName,
    pub reach: Reach,
    /// The clusters of the callee's pods, if it is an exported service.
    pub pods: BTreeSet<Name>,
}

impl Call {
    /// The links from and to an application's services, those of other applications included.
    pub fn of(kb: &KnowledgeBase, app: &AppName) -> Vec<Self> {
        let services = kb.applications.get(app).into_iter();
        let services = services.flat_map(|it| it.spec.services.keys());
        let callers = services.flat_map(|name| kb.callers_of(&app.service(name)));
        let apps: BTreeSet<AppName> = callers.map(|it| it.app()).chain([app.clone()]).collect();
        let is_own = |owner: &AppName, link: &Link| owner == app || link.to.is_of(app);
        Self::among(kb, &apps, is_own)
    }

    /// The links from and to one service.
    pub(crate) fn around(kb: &KnowledgeBase, service: &ServiceName) -> Vec<Self> {
        let callers = kb.callers_of(service).into_iter();
        let apps = callers.map(|it| it.app()).chain([service.app()]).collect();
        Self::among(kb, &apps, |owner, link| {
            link.to == *service || link.from == service.service && service.is_of(owner)
        })
    }

    fn among(
        kb: &KnowledgeBase,
        apps: &BTreeSet<AppName>,
        is_meant: impl Fn(&AppName, &Link) -> bool,
    ) -> Vec<Self> {
        let mut calls = Vec::new();
        for app in apps {
            let links = kb.applications.get(app).into_iter();
            let links = links
                .flat_map(|it| &it.spec.links)
                .filter(|it| it.needs_path());
            calls.extend(links.filter(|link| is_meant(app, link)).map(|link| {
                let pods = kb.declared.pods(&link.to);
                Self {
                    from: app.service(&link.from),
                    to: link.to.clone(),
                    reach: Reach::of_limit(kb, link),
                    pods: pods.map(|(cluster, _)| cluster.clone()).collect(),
                }
            }));
        }
        calls
    }
}

/// The calls of each service that is to be placed; empty while the mesh has no break.
pub(super) type Calls = BTreeMap<ServiceName, Vec<Call>>;

/// The cluster that a slot comes from, by name or number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin<C> {
    /// It had no instance, and no other replica serves.
    New,
    /// It had no instance; the first replica that serves is there.
    Joins(C),
    /// It serves there, and leaves if a break lasts.
    Serves(C),
    /// It serves there, and no break moves it: it is pinned, is a job, or is due for an update or a drain.
    Stays(C),
    /// Its instance there does not serve, or is gone.
    Left(C),
}

impl<'a> Origin<&'a Name> {
    pub fn of(kb: &'a KnowledgeBase, slot: &Slot) -> Self {
        let Some((_, live)) = kb.bindings.live(slot) else {
            let state = kb.applications.get(&slot.service.app());
            let changed_ms = state.map_or(0, |it| it.changed_ms);
            // It stopped first, in a migration that no change of goals has overtaken.
            let migration = kb.bindings.migration(slot).filter(|it| {
                it.state == State::Stopping
                    || it.state == State::Done && it.state_since_ms > changed_ms
            });
            let data = data::data_of(kb, slot).map(|it| &it.cluster);
            let left = data.or(migration.map(|it| &it.from));
            return left.map_or_else(|| Self::of_new(kb, &slot.service), Self::Left);
        };
        let cluster = kb.clusters.get(&live.cluster);
        let is_due = cluster.is_some_and(|it| it.drained_since_ms.is_some())
            || !kb.applications.is_current(&slot.service, live);
        if !kb.clusters.is_ready(live) {
            Self::Left(&live.cluster)
        } else if stay(kb, slot).is_some() || live.is_job() || is_due {
            Self::Stays(&live.cluster)
        } else {
            Self::Serves(&live.cluster)
        }
    }

    fn of_new(kb: &'a KnowledgeBase, service: &ServiceName) -> Self {
        let slots = kb.bindings.range(service.slots());
        let mut replicas = slots.filter_map(|(slot, _)| kb.bindings.live(slot));
        let serving = replicas.find(|(_, it)| kb.clusters.is_ready(it));
        serving.map_or(Self::New, |(_, it)| Self::Joins(&it.cluster))
    }
}

impl<C: Copy + PartialEq> Origin<C> {
    pub fn map<D>(self, convert: impl FnOnce(C) -> Option<D>) -> Origin<D> {
        let converted = match self {
            Self::New => None,
            Self::Joins(cluster) => convert(cluster).map(Origin::Joins),
            Self::Serves(cluster) => convert(cluster).map(Origin::Serves),
            Self::Stays(cluster) => convert(cluster).map(Origin::Stays),
            Self::Left(cluster) => convert(cluster).map(Origin::Left),
        };
        converted.unwrap_or(Origin::New)
    }

    /// The first of `users` that a serving slot reaches now, and would not reach from `at`.
    pub fn strands(
        self,
        at: C,
        mut users: impl Iterator<Item = C>,
        is_broken: impl Fn(C, C) -> bool,
    ) -> Option<C> {
        let (Self::Serves(here) | Self::Stays(here)) = self else {
            return None;
        };
        users.find(|user| is_broken(at, *user) && !is_broken(here, *user))
    }

    /// True if the slot is down, and would be of use in `at`: a user or a caller reaches it there, or, if no link leads
    /// to it, it reaches a callee. No break keeps it out of such a cluster.
    pub fn is_needed<I: Iterator<Item = C>>(
        self,
        at: C,
        users: &Users<C>,
        mut ends: impl Iterator<Item = LinkEnd<I>> + Clone,
        is_broken: impl Fn(C, C) -> bool,
    ) -> bool {
        if !matches!(self, Self::Left(_)) {
            return false;
        }
        let is_reached = |other: C| !is_broken(at, other);
        let is_called = ends.clone().any(|end| end.role == Role::Callee);
        users.has_namespace
            || users.clusters.iter().copied().any(is_reached)
            || ends.any(|mut end| match end.role {
                Role::Callee => end.callers.any(is_reached),
                Role::Caller => !is_called && end.callees.any(is_reached),
                Role::Both => false,
            })
    }

    /// The clusters at a link's other end whose breaks with `at` keep the slot out of `at`.
    ///
    /// `is_lasting` is `None` for two clusters without a break.
    pub fn cut_off(
        self,
        at: C,
        end: &LinkEnd<impl Iterator<Item = C> + Clone>,
        is_lasting: impl Fn(C, C) -> Option<bool>,
    ) -> Vec<C> {
        let is_here = self == Self::Serves(at);
        let is_cut = |other: &C| {
            is_lasting(at, *other).is_some_and(|lasts| match self {
                Self::New | Self::Serves(_) => lasts || !is_here,
                Self::Joins(before) | Self::Stays(before) | Self::Left(before) => {
                    is_lasting(before, *other).is_none()
                }
            })
        };
        let (callers, callees) = (end.callers.clone(), end.callees.clone());
        match (end.role, end.reach) {
            (Role::Caller | Role::Both, Reach::Every) => callees.filter(is_cut).collect(),
            (Role::Callee, Reach::Every) => callers.filter(is_cut).collect(),
            (Role::Both, Reach::Nearest) => Vec::new(),
            (Role::Caller, Reach::Nearest) => {
                let is_gone = |it| is_lasting(at, it).is_some_and(|lasts| lasts || !is_here);
                let has_none = callees.clone().all(is_gone);
                callees.filter(|it| has_none && is_cut(it)).collect()
            }
            (Role::Callee, Reach::Nearest) => {
                let has_none = |caller: &C| {
                    let mut others = callees.clone();
                    others.all(|other| is_lasting(*caller, other).is_some())
                };
                callers.filter(is_cut).filter(has_none).collect()
            }
        }
    }
}

/// The users of a service that have no link to it.
pub struct Users<C> {
    /// The clusters of its ingress, and of the hosts that it is granted to.
    pub clusters: Vec<C>,
    /// True if it is granted to a namespace, whose instances may call from anywhere.
    pub has_namespace: bool,
}

impl<C> Default for Users<C> {
    fn default() -> Self {
        Self {
            clusters: Vec::new(),
            has_namespace: false,
        }
    }
}

/// A slot's part in a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Caller,
    Callee,
    /// The link leads from its service to itself.
    Both,
}

impl Role {
    pub fn of(call: &Call, service: &ServiceName) -> Self {
        match (call.from == *service, call.to == *service) {
            (true, true) => Self::Both,
            (true, false) => Self::Caller,
            (false, _) => Self::Callee,
        }
    }
}

/// A link as one slot sees it: the clusters of all other instances, except the lost ones.
pub struct LinkEnd<I> {
    pub role: Role,
    pub reach: Reach,
    pub callers: I,
    pub callees: I,
}

impl View<'_> {
    /// Empty while the mesh has no break.
    pub fn users(&self, service: &ServiceName) -> Users<&Name> {
        let app = self.kb.applications.get(&service.app());
        let Some(app) = app.filter(|_| !self.grounds().paths.unreachable.is_empty()) else {
            return Users::default();
        };
        let grants = app.spec.grants.iter();
        let mut grants =
            grants.filter(|it| it.services.is_empty() || it.services.contains(&service.service));
        let hosts = grants.clone().filter_map(|grant| match &grant.to {
            Grantee::HostsOf(cluster) => Some(cluster),
            Grantee::Namespace(_) => None,
        });
        let goal = app.spec.services.get(&service.service).into_iter();
        let ingress = goal.flat_map(|goal| &goal.ingress).map(|it| &it.cluster);
        let clusters = ingress.chain(hosts).filter(|it| self.is_there(it));
        Users {
            clusters: clusters.collect(),
            has_namespace: grants.any(|it| matches!(it.to, Grantee::Namespace(_))),
        }
    }

    /// Checks that a move to `name` cuts the slot off from none of its users.
    pub(crate) fn stranded_users(&self, slot: &Slot, name: &Name) -> Option<Unfit> {
        let users = self.users(&slot.service).clusters;
        if users.is_empty() {
            return None;
        }
        let breaks = &self.grounds().paths.unreachable;
        let is_broken = |a, b| breaks.get(a, b).is_some();
        let user = Origin::of(self.kb, slot).strands(name, users.into_iter(), is_broken)?;
        Some(Unfit::Users {
            cluster: user.clone(),
            cause: breaks.get(name, user)?.cause,
        })
    }

    /// Checks the slot's links against the breaks between `name` and the slots that are placed.
    pub fn breaks(&self, slot: &Slot, name: &Name) -> Vec<Unfit> {
        if self.calls(&slot.service).is_empty() {
            return Vec::new();
        }
        let origin = Origin::of(self.kb, slot);
        let (users, ends) = (self.users(&slot.service), self.ends(slot));
        let is_broken = |a, b| self.grounds().paths.is_broken(a, b);
        match origin.is_needed(name, &users, ends, is_broken) {
            true => Vec::new(),
            false => self.crossings(slot, name, origin),
        }
    }

    /// The slot's links that would cross a break from `name`, except those that `origin` excuses.
    pub fn crossings(&self, slot: &Slot, name: &Name, origin: Origin<&Name>) -> Vec<Unfit> {
        let breaks = &self.grounds().paths.unreachable;
        let calls = self.calls(&slot.service).iter().zip(self.ends(slot));
        let crossings = calls.filter_map(|(call, end)| {
            let cut = origin.cut_off(name, &end, |a, b| Some(breaks.get(a, b)?.is_lasting));
            let other = *cut.first()?;
            let found = breaks.get(name, other)?;
            Some(Unfit::Unreachable {
                from: call.from.service.clone(),
                to: call.to.service.clone(),
                between: format!("{name} - {other}"),
                reporter: found.reporter.clone(),
                cause: found.cause,
            })
        });
        crossings.collect()
    }

    /// The slot's end of each of its service's calls.
    fn ends<'n>(
        &'n self,
        slot: &'n Slot,
    ) -> impl Iterator<Item = LinkEnd<vec::IntoIter<&'n Name>>> + Clone {
        self.calls(&slot.service).iter().map(move |call| {
            let mut callees = self.partners(&call.to, slot);
            callees.extend(call.pods.iter().filter(|it| self.is_there(it)));
            LinkEnd {
                role: Role::of(call, &slot.service),
                reach: call.reach,
                callers: Vec::from_iter(self.partners(&call.from, slot)).into_iter(),
                callees: Vec::from_iter(callees).into_iter(),
            }
        })
    }
}
