//! The constraint that no link crosses a break, an unreachable pair of clusters.
//!
//! A slot never goes where a break would cut it off from a partner. Its [`Origin`] excuses only the breaks that cut it
//! off already, so that one stranded caller blocks neither the update nor the failover of a service with many.

use std::collections::{BTreeMap, BTreeSet};

use super::{Reach, Unfit, View, stay};
use crate::{
    base::KnowledgeBase,
    goal::{Grantee, Link},
    migration::State,
    name::{AppName, Name, ServiceName, Slot},
};

/// A link with both ends resolved.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) from: ServiceName,
    pub(crate) to: ServiceName,
    pub(crate) reach: Reach,
    /// The clusters of the callee's pods, if it is an exported service.
    pub(crate) pods: BTreeSet<Name>,
}

impl Call {
    /// The links from and to an application's services, those of other applications included.
    pub(crate) fn of(kb: &KnowledgeBase, app: &AppName) -> Vec<Self> {
        let services = kb.applications.get(app).into_iter();
        let services = services.flat_map(|it| it.spec.services.keys());
        let callers = services.flat_map(|name| kb.callers_of(&app.service(name)));
        let apps: BTreeSet<AppName> = callers.map(|it| it.app()).chain([app.clone()]).collect();
        let is_own = |owner: &AppName, link: &Link| owner == app || link.to.is_of(app);
        Self::among(kb, &apps, is_own)
    }

    /// The links from and to one service.
    pub(super) fn around(kb: &KnowledgeBase, service: &ServiceName) -> Vec<Self> {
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
            let links = links.flat_map(|it| &it.spec.links);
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
pub(super) enum Origin<C> {
    /// It had no instance.
    New,
    /// It serves there, and leaves if a break lasts.
    Serves(C),
    /// It serves there, and is pinned, is a job, or is due for an update.
    Stays(C),
    /// Its instance there does not serve, or is gone.
    Left(C),
}

impl<'a> Origin<&'a Name> {
    pub(super) fn of(kb: &'a KnowledgeBase, slot: &Slot) -> Self {
        let Some((_, live)) = kb.live(slot) else {
            let state = kb.applications.get(&slot.service.app());
            let changed_ms = state.map_or(0, |it| it.changed_ms);
            // It stopped first, in a migration that no change of goals has overtaken.
            let migration = kb.migrations.get(slot).filter(|it| {
                it.state == State::Stopping
                    || it.state == State::Done && it.state_since_ms > changed_ms
            });
            let data = kb.data_of(slot).map(|it| &it.cluster);
            let left = data.or(migration.map(|it| &it.from));
            return left.map_or(Self::New, Self::Left);
        };
        if !kb.is_ready(live) {
            Self::Left(&live.cluster)
        } else if stay(kb, slot).is_some() || live.is_job() || !kb.is_current(&slot.service, live) {
            Self::Stays(&live.cluster)
        } else {
            Self::Serves(&live.cluster)
        }
    }
}

impl<C: Copy + PartialEq> Origin<C> {
    pub(super) fn map<D>(self, convert: impl FnOnce(C) -> Option<D>) -> Origin<D> {
        let converted = match self {
            Self::New => None,
            Self::Serves(cluster) => convert(cluster).map(Origin::Serves),
            Self::Stays(cluster) => convert(cluster).map(Origin::Stays),
            Self::Left(cluster) => convert(cluster).map(Origin::Left),
        };
        converted.unwrap_or(Origin::New)
    }

    /// The first of `users` that a serving slot reaches now, and would not reach from `at`.
    pub(super) fn strands(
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

    /// The first cluster at a link's other end whose break with `at` keeps the slot out of `at`.
    ///
    /// `is_lasting` is `None` for two clusters without a break.
    pub(super) fn cut_off(
        self,
        at: C,
        end: &LinkEnd<impl Iterator<Item = C> + Clone>,
        is_lasting: impl Fn(C, C) -> Option<bool>,
    ) -> Option<C> {
        let is_cut = |other: &C| {
            is_lasting(at, *other).is_some_and(|lasts| match self {
                Self::Serves(here) if here == at => lasts,
                Self::Stays(here) => here != at,
                Self::Left(before) => is_lasting(before, *other).is_none(),
                Self::New | Self::Serves(_) => true,
            })
        };
        let (mut callers, mut callees) = (end.callers.clone(), end.callees.clone());
        match (end.role, end.reach) {
            (Role::Caller | Role::Both, Reach::Every) => callees.find(is_cut),
            (Role::Callee, Reach::Every) => callers.find(is_cut),
            (Role::Both, Reach::Nearest) => None,
            (Role::Caller, Reach::Nearest) => {
                let first = callees.clone().next();
                first.filter(|_| callees.all(|it| is_cut(&it)))
            }
            (Role::Callee, Reach::Nearest) => callers.filter(is_cut).find(|caller| {
                let mut others = callees.clone();
                others.all(|other| is_lasting(*caller, other).is_some())
            }),
        }
    }
}

/// A slot's part in a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Caller,
    Callee,
    /// The link leads from its service to itself.
    Both,
}

impl Role {
    pub(super) fn of(call: &Call, service: &ServiceName) -> Self {
        match (call.from == *service, call.to == *service) {
            (true, true) => Self::Both,
            (true, false) => Self::Caller,
            (false, _) => Self::Callee,
        }
    }
}

/// A link as one slot sees it: the clusters of all other instances, except the lost ones.
pub(super) struct LinkEnd<I> {
    pub(super) role: Role,
    pub(super) reach: Reach,
    pub(super) callers: I,
    pub(super) callees: I,
}

impl View<'_> {
    /// The clusters from which a service is used without a link: its ingress, and the hosts that it is granted to.
    /// Empty while the mesh has no break.
    pub(super) fn users(&self, service: &ServiceName) -> Vec<&Name> {
        let app = self.kb.applications.get(&service.app());
        let Some(app) = app.filter(|_| !self.grounds().paths.unreachable.is_empty()) else {
            return Vec::new();
        };
        let grants = app.spec.grants.iter();
        let grants =
            grants.filter(|it| it.services.is_empty() || it.services.contains(&service.service));
        let hosts = grants.filter_map(|grant| match &grant.to {
            Grantee::HostsOf(cluster) => Some(cluster),
            Grantee::Namespace(_) => None,
        });
        let goal = app.spec.services.get(&service.service).into_iter();
        let ingress = goal.flat_map(|goal| &goal.ingress).map(|it| &it.cluster);
        ingress
            .chain(hosts)
            .filter(|it| self.is_there(it))
            .collect()
    }

    /// Checks that a move to `name` cuts the slot off from none of its users.
    pub(super) fn stranded_users(&self, slot: &Slot, name: &Name) -> Option<Unfit> {
        let users = self.users(&slot.service);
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
    pub(crate) fn breaks(&self, slot: &Slot, name: &Name) -> Vec<Unfit> {
        let calls = self.calls(&slot.service);
        if calls.is_empty() {
            return Vec::new();
        }
        let breaks = &self.grounds().paths.unreachable;
        let origin = Origin::of(self.kb, slot);
        let unfit = |call: &Call| {
            let callers = self.partners(&call.from, slot);
            let mut callees = self.partners(&call.to, slot);
            callees.extend(call.pods.iter().filter(|it| self.is_there(it)));
            let end = LinkEnd {
                role: Role::of(call, &slot.service),
                reach: call.reach,
                callers: callers.iter().copied(),
                callees: callees.iter().copied(),
            };
            let other = origin.cut_off(name, &end, |a, b| Some(breaks.get(a, b)?.is_lasting))?;
            let found = breaks.get(name, other)?;
            Some(Unfit::Unreachable {
                from: call.from.service.clone(),
                to: call.to.service.clone(),
                between: format!("{name} - {other}"),
                reporter: found.reporter.clone(),
                cause: found.cause,
            })
        };
        calls.iter().filter_map(unfit).collect()
    }
}
