//! Hard constraints: why a slot cannot run in a cluster, each reason with its numbers.

use std::collections::BTreeSet;

use control_model::{
    assignment::{PUSHED_IMAGE, SHARED_CLAIM},
    catalogue::MessageCode,
    feature::Feature,
    goal::{
        self, Bandwidth, Bytes, Cpu, Distance, Latency, Loss, PolicyName, Spread, Tier,
        location::Area, publish::Locality,
    },
    host::NodeNeeds,
    label::{Class, Requirement},
    name::{Atom, Name, ServiceName, Slot},
    placement::{Load, ReportAge, Reservation, STALE_MS, Site, Usable},
    report::{PathCause, Phase},
    text::listed,
};

use super::view::View;
use crate::{
    applications::Version,
    query::{data, slots},
    volumes::Objection,
};

/// One reason why a slot cannot run in a cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unfit {
    #[error("cluster: not known")]
    Unknown,
    #[error("cluster: lost")]
    Lost,
    #[error("cluster: drained by its operator")]
    Drained,
    #[error("partition: the cluster is outside the application's partition")]
    Partition,
    /// It has not reported in this session.
    #[error("stale report: none yet in this session")]
    Unreported,
    /// Its last report is too old.
    #[error("stale report: {age_s} s old, at most {} s", STALE_MS / 1000)]
    Stale { age_s: u64 },
    /// It refused to run the service, or the service did not become ready there.
    #[error("refused here: {0}")]
    Refused(String),
    /// Its scheduler has lately found no node for a pod of the service.
    #[error("scheduler: {0}")]
    Unschedulable(String),
    /// The service names a missing secret, which rules out every cluster.
    #[error("secret {name}: not set, see weft secret set {namespace}/{name}")]
    Secret { namespace: Name, name: Name },
    #[error(
        "secret {name}: not set for this site, see weft secret set {namespace}/{name} --cluster {site}"
    )]
    SiteSecret {
        namespace: Name,
        name: Name,
        site: Name,
    },
    #[error(
        "secret {0}: only the members of fleets get it, since it has a value for each site; name another"
    )]
    FleetSecret(Name),
    /// A link names a policy that a service of another application lacks, which rules out every cluster.
    #[error(
        "policy: link {from} -> {to} names {policy}, which the callee lacks: add it to its policies, or name another"
    )]
    Policy {
        from: Name,
        to: ServiceName,
        policy: PolicyName,
    },
    #[error("data: {0}")]
    Volume(Objection),
    /// A service that shares its volumes cannot run there.
    #[error("{service} shares its volumes: {reason}")]
    Partner { service: Name, reason: Box<Unfit> },
    #[error("namespace: an admin has limited the cluster to others, with weft cluster set")]
    Namespace,
    /// The message names no other namespace, since a decision keeps it for all readers.
    #[error("namespace: its operator takes no instances of {0} (accepts.namespaces)")]
    NotAccepted(Name),
    #[error("cluster: needs {0}")]
    Cluster(String),
    /// No ready and undrained node has the architecture, the labels or a container runtime.
    #[error("{0}")]
    NoNode(String),
    #[error("tier: needs {need}, is {is}")]
    Tier { need: String, is: &'static str },
    #[error("label: needs {key}={need}, has {}", has.as_deref().map_or_else(|| "none".to_owned(), |v| format!("{key}={v}")))]
    Label {
        key: String,
        need: String,
        has: Option<String>,
    },
    #[error("label: needs {need}, has {}", has.as_deref().map_or_else(|| "none".to_owned(), |v| format!("{}={v}", need.key)))]
    Expression {
        need: Requirement,
        has: Option<String>,
    },
    /// The command has no value of the agent's, since an admin may paste it.
    #[error(
        "class: needs {need}, and the cluster's own claim counts only once an admin has stated it (weft cluster set {cluster} --labels {labels}, with all its other labels)"
    )]
    UnstatedClass {
        need: String,
        cluster: Name,
        labels: String,
    },
    #[error("residency: needs {need}, is in {is}")]
    Residency { need: String, is: String },
    #[error("location: needs to be within {} of {}, {}", need.radius, need.centre, is.map_or_else(|| "states none (set facts.location in its agent's file)".to_owned(), |it| format!("is {it} away")))]
    Location { need: Area, is: Option<Distance> },
    #[error("spread: cluster: another replica is there (add a cluster, or lower replicas)")]
    SharedCluster,
    #[error(
        "spread: node: needs a node of its own, replicas take {others} of {nodes} (add a node, or lower replicas)"
    )]
    SharedNode { others: usize, nodes: usize },
    /// Too little is free.
    #[error("{what}: needs {needs}, {free} free of {of}")]
    Room {
        what: &'static str,
        /// Per instance.
        needs: String,
        /// In the cluster.
        free: String,
        /// Its ready nodes together.
        of: String,
    },
    /// Too little is free of the part that its operator lends.
    #[error("{0}")]
    Total(String),
    /// The service does not request a resource of which the operator lends a total.
    #[error("{0}")]
    MissingRequest(String),
    /// Enough is free, but on no single node.
    #[error("{what}: needs {needs} on one node, the freest has {freest}")]
    Node {
        what: &'static str,
        /// Per instance.
        needs: String,
        /// The most that one node has free.
        freest: String,
    },
    /// A link would join two clusters that do not reach each other.
    #[error(
        "path: link {from} -> {to} would cross {between}, which is unreachable ({reporter}: {}; {})",
        cause.reason(),
        cause.remedy()
    )]
    Unreachable {
        from: Name,
        to: Name,
        between: String,
        /// The node that gives the cause.
        reporter: Atom,
        cause: PathCause,
    },
    /// The service's users in another cluster would lose it.
    #[error("path: its users in {cluster} do not reach this cluster ({}; {})", cause.reason(), cause.remedy())]
    Users { cluster: Name, cause: PathCause },
    /// A link would be too long.
    #[error("latency: link {from} -> {to} needs {need}, RTT {between} is {rtt}{hint}")]
    Latency {
        from: Name,
        to: Name,
        need: Latency,
        between: String,
        rtt: Latency,
        /// The way out, if there is one.
        hint: String,
    },
    /// A link has a limit and nobody measured it.
    #[error("latency: link {from} -> {to} needs {need}, RTT {between} is not measured yet")]
    Unmeasured {
        from: Name,
        to: Name,
        need: Latency,
        between: String,
    },
    #[error("loss: link {from} -> {to} allows {need}, {between} loses {loss}")]
    Loss {
        from: Name,
        to: Name,
        need: Loss,
        between: String,
        loss: Loss,
    },
    #[error("uplink: needs {need}, states {is}")]
    Uplink { need: Bandwidth, is: Bandwidth },
    /// An uplink cannot carry the slot's share of its links.
    #[error(
        "bandwidth: link {links} needs {needs}, the uplink of {cluster} has {free} free of {of}"
    )]
    Bandwidth {
        links: String,
        needs: Bandwidth,
        cluster: Name,
        free: Bandwidth,
        of: Bandwidth,
    },
    #[error("latency: ingress from {cluster} needs {need}, RTT is {}{note}", rtt.map_or_else(|| "not measured yet".to_owned(), |it| it.to_string()))]
    Ingress {
        cluster: Name,
        need: Latency,
        rtt: Option<Latency>,
        note: &'static str,
    },
    #[error(
        "budget: needs {needs}, {free} free of {of} (raise spec.budget, or lower requests.cpu)"
    )]
    Budget {
        needs: String,
        free: String,
        of: u32,
    },
}

impl Unfit {
    /// Decisions in the log hold the message, so its remedy comes by this code. `None` if it needs none.
    #[must_use]
    pub fn code(&self) -> Option<MessageCode> {
        Some(match self {
            Self::Unknown => MessageCode::NoCluster,
            Self::Lost => MessageCode::ClusterLost,
            Self::Drained => MessageCode::ClusterDrained,
            Self::Partition => MessageCode::OutsidePartition,
            Self::Unreported | Self::Stale { .. } => MessageCode::AgentAway,
            Self::Refused(_) => MessageCode::StartRefused,
            Self::Unschedulable(_) => MessageCode::Unschedulable,
            Self::Secret { .. } | Self::SiteSecret { .. } | Self::FleetSecret(_) => {
                MessageCode::NoSecret
            }
            Self::Policy { .. }
            | Self::Volume(Objection::Deleting { .. } | Objection::Split { .. }) => return None,
            Self::Volume(Objection::Elsewhere { .. }) => MessageCode::DataElsewhere,
            Self::Volume(_) => MessageCode::CopyInDoubt,
            Self::Partner { reason, .. } => return reason.code(),
            Self::Namespace | Self::NotAccepted(_) | Self::Total(_) | Self::MissingRequest(_) => {
                MessageCode::NotAccepted
            }
            Self::Cluster(_)
            | Self::Tier { .. }
            | Self::Label { .. }
            | Self::Expression { .. }
            | Self::UnstatedClass { .. }
            | Self::Residency { .. }
            | Self::Location { .. } => MessageCode::ConstraintUnmet,
            Self::NoNode(_) => MessageCode::NoNode,
            Self::SharedCluster | Self::SharedNode { .. } => MessageCode::NoSpread,
            Self::Room { .. } | Self::Node { .. } => MessageCode::NoRoom,
            Self::Unreachable { .. } | Self::Users { .. } => MessageCode::NoPath,
            Self::Latency { .. }
            | Self::Unmeasured { .. }
            | Self::Loss { .. }
            | Self::Ingress { .. } => MessageCode::TooFar,
            Self::Uplink { .. } | Self::Bandwidth { .. } => MessageCode::NoBandwidth,
            Self::Budget { .. } => MessageCode::OverBudget,
        })
    }

    /// True if the cluster would take the slot if it had more free capacity.
    #[must_use]
    pub fn is_lack_of_room(&self) -> bool {
        matches!(
            self,
            Self::Room { .. } | Self::Total(_) | Self::Node { .. } | Self::Unschedulable(_)
        )
    }
}

fn tier_name(tier: Tier) -> &'static str {
    match tier {
        Tier::Cloud => "cloud",
        Tier::Fog => "fog",
        Tier::Edge => "edge",
    }
}

impl View<'_> {
    /// Every hard constraint that `cluster` breaks for `slot`; empty means it may run there.
    #[must_use]
    pub fn refusals(&self, slot: &Slot, name: &Name, held: Reservation) -> Vec<Unfit> {
        let Some(goal) = self.goal(slot).filter(|_| !self.is_interrupted()) else {
            return vec![Unfit::Unknown];
        };
        let mut reasons = self.standing(slot, name, held);
        if matches!(reasons[..], [Unfit::Unknown | Unfit::Lost]) {
            return reasons;
        }
        if held == Reservation::New {
            reasons.extend(self.missing_policies(slot));
        }
        // A slot that a drain leaves with its data must be able to start again there.
        reasons.retain(|it| *it != Unfit::Drained || !data::is_tied(self.kb, slot, name));
        reasons.extend(data::volume_objection(self.kb, slot, name).map(Unfit::Volume));
        self.constraints(&slot.service, goal, name, &mut reasons);
        // A slot whose data is on a drained node must be able to start there too. Only the agent counts that node's capacity.
        if data::is_tied_to_drained_node(self.kb, slot, name) {
            reasons.retain(|it| !matches!(it, Unfit::NoNode(_)));
        } else {
            if held == Reservation::New {
                self.capacity((slot, goal), name, &mut reasons);
            }
            reasons.extend(self.spread(slot, name, held));
        }
        reasons.extend(self.breaks(slot, name));
        reasons.extend(self.stranded_users(slot, name));
        self.latency(slot, name, &mut reasons);
        reasons.extend(self.bandwidth(slot, name));
        reasons.extend(self.over_budget(slot, name));
        reasons
    }

    /// Checks a demanded spread. Each slot counts once, so its own second copy is no obstacle.
    pub fn spread(&self, slot: &Slot, name: &Name, held: Reservation) -> Option<Unfit> {
        let spread = self.goal(slot)?.spread?;
        let live = self.kb.bindings.live(slot);
        let serves_here = live.is_some_and(|(_, it)| it.phase == Phase::Ready)
            && slots::frees_room(self.kb, slot, name);
        let held = if serves_here {
            Reservation::Already
        } else {
            held
        };
        let nodes =
            self.site(name)?
                .spread_limit(spread, held, &self.usable(&slot.service, name))?;
        let replicas = self.slots_of(&slot.service);
        let others = replicas.filter(|(instance, at)| *instance != slot.instance && *at == name);
        let others = others.count();
        (others >= nodes).then_some(match spread {
            Spread::Cluster => Unfit::SharedCluster,
            Spread::Node => Unfit::SharedNode { others, nodes },
        })
    }

    /// Checks that the cluster is usable and has reported recently.
    pub fn standing(&self, slot: &Slot, name: &Name, held: Reservation) -> Vec<Unfit> {
        let Some(site) = self.site(name) else {
            return vec![Unfit::Unknown];
        };
        if site.is_lost {
            return vec![Unfit::Lost];
        }
        let mut reasons = Vec::new();
        if site.is_drained {
            reasons.push(Unfit::Drained);
        }
        if self.is_outside_partition(name) {
            reasons.push(Unfit::Partition);
        }
        if held == Reservation::New {
            match site.report {
                ReportAge::Lately => {}
                ReportAge::Never => reasons.push(Unfit::Unreported),
                ReportAge::Before(age_s) => reasons.push(Unfit::Stale { age_s }),
            }
            let service = self.kb.applications.service(&slot.service);
            if let Some(refused) = service.and_then(|service| service.refused_by.get(name))
                && refused.bars(site, self.now_ms)
            {
                reasons.push(match refused.is_full {
                    true => Unfit::Unschedulable(refused.reason.clone()),
                    false => Unfit::Refused(refused.reason.clone()),
                });
            }
            reasons.extend(self.not_accepted(slot, name));
            if !site.total.is_unlimited() {
                let missing = site.total.missing_request(self.load(slot));
                reasons.extend(missing.map(Unfit::MissingRequest));
            }
            reasons.extend(self.missing_secrets(slot));
            if site.report != ReportAge::Never {
                reasons.extend(self.missing_node(&slot.service, site));
                reasons.extend(self.unfit_partner(slot, name, site));
            }
        }
        reasons
    }

    fn not_accepted(&self, slot: &Slot, name: &Name) -> Option<Unfit> {
        let namespace = &slot.service.namespace;
        (self.kb.clusters.agent_refuses(name, namespace))
            .then(|| Unfit::NotAccepted(namespace.clone()))
    }

    /// Keeps the first of the slots that share volumes out of a cluster to which the others cannot follow.
    fn unfit_partner(&self, slot: &Slot, name: &Name, site: &Site) -> Option<Unfit> {
        let partners = self.kb.applications.partners(slot);
        if partners.is_empty() || data::data_of(self.kb, slot).is_some_and(|it| it.is_used) {
            return None;
        }
        partners.iter().find_map(|partner| {
            let mut reasons = Vec::new();
            self.constraints(&partner.service, self.goal(partner)?, name, &mut reasons);
            reasons.extend(self.missing_node(&partner.service, site));
            let refused = self
                .kb
                .applications
                .service(&partner.service)?
                .refused_by
                .get(name);
            let refused = refused.filter(|it| it.counts(self.now_ms));
            reasons.extend(refused.map(|it| Unfit::Refused(it.reason.clone())));
            Some(Unfit::Partner {
                service: partner.service.service.clone(),
                reason: Box::new(reasons.into_iter().next()?),
            })
        })
    }

    /// The secrets that a new instance would lack; one that runs has had them.
    fn missing_secrets(&self, slot: &Slot) -> impl Iterator<Item = Unfit> {
        let namespace = &slot.service.namespace;
        let named = self.goal(slot).into_iter();
        let named = named.flat_map(|goal| goal.runtime.secret_names());
        let missing = named.filter(|it| !self.kb.has_secret(&slot.service, it));
        missing.map(|it| {
            let (is_set, name) = (
                self.kb.access.secrets().get(namespace, it).is_some(),
                it.clone(),
            );
            let namespace = namespace.clone();
            match self.kb.applications.site_of(&slot.service).cloned() {
                Some(site) if is_set => Unfit::SiteSecret {
                    namespace,
                    name,
                    site,
                },
                None if is_set => Unfit::FleetSecret(name),
                _ => Unfit::Secret { namespace, name },
            }
        })
    }

    /// Checks the static constraints, which do not depend on other placements.
    pub fn constraints(
        &self,
        service: &ServiceName,
        goal: &goal::Service,
        name: &Name,
        reasons: &mut Vec<Unfit>,
    ) {
        let Some(site) = self.site(name) else {
            return;
        };
        if !self.kb.clusters.allows_namespace(name, &service.namespace) {
            reasons.push(Unfit::Namespace);
        }
        reasons.extend(self.far_from_users(goal, name));
        let want = &goal.constraints;
        if !want.clusters.is_empty() && !want.clusters.contains(name) {
            let names = listed(want.clusters.iter().map(Name::as_str));
            reasons.push(Unfit::Cluster(match want.clusters.len() {
                1 => names,
                _ => format!("one of {names}"),
            }));
        }
        if !want.tiers.is_empty() && !want.tiers.contains(&site.tier) {
            let need: Vec<&str> = want.tiers.iter().map(|tier| tier_name(*tier)).collect();
            reasons.push(Unfit::Tier {
                need: need.join(" or "),
                is: tier_name(site.tier),
            });
        }
        self.labels(goal, (name, site), reasons);
        let uplinks = want.min_uplink.zip(site.uplink_bps.map(Bandwidth::bps));
        let too_thin = uplinks.filter(|(need, is)| is < need);
        reasons.extend(too_thin.map(|(need, is)| Unfit::Uplink { need, is }));
        if let Some(need) = want.location {
            let is = site.location.map(|it| it.distance(need.centre));
            if is.is_none_or(|it| it > need.radius) {
                reasons.push(Unfit::Location { need, is });
            }
        }
        // Only ASCII is folded: Unicode's tables differ between releases, and replicas must agree.
        let is_here = |region: &String| match self.kb.meta.supports(Feature::RegionCase) {
            true => region.eq_ignore_ascii_case(&site.region),
            false => *region == site.region,
        };
        if !want.residency.is_empty() && !want.residency.iter().any(is_here) {
            let need: Vec<&str> = want.residency.iter().map(String::as_str).collect();
            reasons.push(Unfit::Residency {
                need: need.join(" or "),
                is: site.region.clone(),
            });
        }
    }

    /// Checks classes against the labels that an admin has stated, and the others against those in force.
    fn labels(&self, goal: &goal::Service, (name, site): (&Name, &Site), reasons: &mut Vec<Unfit>) {
        let has_classes = self.kb.meta.supports(Feature::Classes);
        let is_plain = |key: &str| !has_classes || Class::of(key).is_none();
        for (key, need) in &goal.constraints.labels {
            let has = site.labels.get(key);
            if has != Some(need) && is_plain(key) {
                reasons.push(Unfit::Label {
                    key: key.clone(),
                    need: need.clone(),
                    has: has.cloned(),
                });
            }
        }
        let stated = self.kb.clusters.stated_labels(name);
        let (differing, unstated): (Vec<_>, Vec<_>) = (goal.unmet_classes(stated))
            .filter(|_| has_classes)
            .partition(|need| stated.is_some_and(|it| it.contains_key(&need.key)));
        let expressions = goal.constraints.expressions.iter();
        let unmet = expressions.filter(|it| is_plain(&it.key) && !it.matches(&site.labels));
        reasons.extend(
            unmet
                .cloned()
                .chain(differing)
                .map(|need| Unfit::Expression {
                    has: site.labels.get(&need.key).cloned(),
                    need,
                }),
        );
        // One command for all classes, because each statement replaces the labels of the last.
        if !unstated.is_empty() {
            let labels = BTreeSet::from_iter(unstated.iter().map(|it| format!("{}=CLASS", it.key)));
            reasons.push(Unfit::UnstatedClass {
                need: Vec::from_iter(unstated.iter().map(Requirement::to_string)).join(" and "),
                cluster: name.clone(),
                labels: Vec::from_iter(labels).join(","),
            });
        }
    }

    /// The part of a cluster's total that a slot on a drained node there hands to its replacement, because it stops first.
    fn share_to_free(&self, (slot, goal): (&Slot, &goal::Service), name: &Name) -> Load {
        let never_surges = goal
            .update
            .max_surge
            .is_some_and(|it| it.ceil(goal.replicas) == 0);
        let live = self.kb.bindings.live(slot).filter(|(_, it)| {
            it.cluster == *name
                && self.kb.clusters.is_on_drained_node(it)
                && (never_surges || slots::must_stop_first(self.kb, slot))
        });
        live.map(|(_, it)| Load::of(&it.template.requests))
            .unwrap_or_default()
    }

    fn capacity(
        &self,
        (slot, goal): (&Slot, &goal::Service),
        name: &Name,
        reasons: &mut Vec<Unfit>,
    ) {
        let needs = &goal.requests;
        let mut room = self.room(&slot.service, name);
        if let Some(site) = self.site(name).filter(|it| !it.total.is_unlimited()) {
            let booked_drained = site
                .booked_drained
                .minus(self.share_to_free((slot, goal), name));
            let taken = self.booked(name).plus(booked_drained);
            if let Some(reason) = site.total.shortage(taken, Load::of(needs)) {
                return reasons.push(Unfit::Total(reason));
            }
            let site = Site {
                booked_drained,
                ..site.clone()
            };
            room.free = self
                .usable(&slot.service, name)
                .free(&site, self.booked(name));
        }
        let cpu = |milli: u64| Cpu::milli(milli).to_string();
        let memory = |bytes: u64| Bytes::new(bytes).to_string();
        let gpu = |gpus: u64| gpus.to_string();
        type Show<'a> = &'a dyn Fn(u64) -> String;
        let dimensions: [(&'static str, u64, [u64; 3], Show<'_>); 4] = [
            (
                "cpu",
                needs.cpu.as_milli(),
                [room.free, room.capacity, room.freest].map(|load| load.cpu_milli),
                &cpu,
            ),
            (
                "memory",
                needs.memory.get(),
                [room.free, room.capacity, room.freest].map(|load| load.memory),
                &memory,
            ),
            (
                "gpu",
                u64::from(needs.gpus),
                [room.free, room.capacity, room.freest].map(|load| load.gpus),
                &gpu,
            ),
            (
                "ephemeralStorage",
                needs.disk.get(),
                [room.free, room.capacity, room.freest].map(|load| load.disk),
                &memory,
            ),
        ];
        for (what, needs, [free, of, freest], show) in dimensions {
            if needs > free {
                reasons.push(Unfit::Room {
                    what,
                    needs: show(needs),
                    free: show(free),
                    of: show(of),
                });
            } else if needs > freest {
                reasons.push(Unfit::Node {
                    what,
                    needs: show(needs),
                    freest: show(freest),
                });
            }
        }
    }
}

impl<'a> View<'a> {
    /// The demands of a service's next instance.
    pub fn node_needs(&self, name: &ServiceName) -> Option<NodeNeeds<'a>> {
        let service = self
            .kb
            .applications
            .service(name)
            .filter(|_| self.kb.meta.supports(Feature::Hosts))?;
        let (template, pinned) = (&service.template, service.versions.image.as_deref());
        let mut needs = NodeNeeds::of(
            template.image.as_deref(),
            &template.command,
            &template.runtime,
            pinned,
        );
        let shares = !template.borrowed.is_empty()
            || !self.kb.applications.partners(&name.slot(0)).is_empty();
        let is_pushed = || {
            self.kb
                .applications
                .ordered_image(name, template)
                .is_some_and(|it| it.is_pushed)
        };
        let ports = self
            .kb
            .applications
            .goal(name)
            .into_iter()
            .flat_map(|it| &it.published);
        let mut own_ports =
            ports.filter(|it| it.clusters.is_empty() || it.reach.local == Locality::Only);
        needs.host_field = (needs.host_field)
            .or(shares.then_some(SHARED_CLAIM))
            .or(self
                .kb
                .applications
                .goal(name)
                .and_then(|it| it.backup.as_ref())
                .filter(|_| {
                    !data::data_of(self.kb, &name.slot(0)).is_some_and(|it| {
                        self.kb.clusters.is_kubernetes(&self.kb.meta, &it.cluster)
                    })
                })
                .map(|_| "backup"))
            .or((!self.kb.applications.pushed().is_empty() && is_pushed()).then_some(PUSHED_IMAGE))
            .or_else(|| own_ports.find_map(|it| it.reach.restriction()));
        Some(needs)
    }

    /// True if a node of the cluster can take an instance of an earlier version.
    pub(crate) fn has_room_for(&self, version: &Version, cluster: &Name) -> bool {
        let (it, pinned) = (&version.template, version.image.as_deref());
        let needs = NodeNeeds::of(it.image.as_deref(), &it.command, &it.runtime, pinned);
        self.site(cluster).is_some_and(|site| {
            let (usable, load) = (site.usable(Some(&needs)), Load::of(&it.requests));
            site.unmet(&needs).is_none()
                && usable.freest.covers(load)
                && usable.free(site, self.booked(cluster)).covers(load)
        })
    }

    pub(crate) fn usable(&self, name: &ServiceName, cluster: &Name) -> Usable {
        let usable = |site: &Site| site.usable(self.node_needs(name).as_ref());
        self.site(cluster).map(usable).unwrap_or_default()
    }

    /// The reason why no node of a cluster can take a new instance, whatever its size.
    pub fn missing_node(&self, name: &ServiceName, site: &Site) -> Option<Unfit> {
        site.unmet(&self.node_needs(name)?).map(Unfit::NoNode)
    }
}
