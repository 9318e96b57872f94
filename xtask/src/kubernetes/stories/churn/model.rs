//! The steps, and the state that they ask of both twins.

use std::{collections::BTreeMap, fmt};

use super::limits::Limit;
use crate::kubernetes::{cluster::Cluster, testbed::Testbed};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Site {
    Berlin,
    Paris,
}

impl Site {
    pub(super) const ALL: [Self; 2] = [Self::Berlin, Self::Paris];

    pub(super) fn cluster(self, bed: &Testbed) -> &Cluster {
        bed.clusters()[self as usize]
    }
}

/// The ways in which Weft serves a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Annotated,
    Export,
    Goal,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Workload {
    /// A cluster's Deployment, behind both the annotated and the exported Service.
    Web(Site),
    /// The MeshApplication and its twin.
    Goal,
}

/// The mutable fields of a Service. `externalName` is missing because Weft warns that it serves none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Field {
    Selector,
    PortName,
    TargetPort,
    AppProtocol,
    SecondPort,
    Type,
    ExternalIps,
    ExternalTrafficPolicy,
    InternalTrafficPolicy,
    SessionAffinity,
    AffinityTimeout,
    TrafficDistribution,
    PublishNotReady,
    IpFamilyPolicy,
    Policies,
}

/// Each field's values. A Service begins with the first, and an empty one leaves the field out.
pub(super) const FIELDS: [(Field, &[&str]); 15] = [
    (Field::Selector, &["web", "spare"]),
    (Field::PortName, &["web", "renamed"]),
    (Field::TargetPort, &["8080", "8081", "admin"]),
    (Field::AppProtocol, &["", "http"]),
    (Field::SecondPort, &["", "TCP", "UDP"]),
    (Field::Type, &["ClusterIP", "NodePort", "LoadBalancer"]),
    (Field::ExternalIps, &["", "one"]),
    (Field::ExternalTrafficPolicy, &["Cluster", "Local"]),
    (Field::InternalTrafficPolicy, &["Cluster", "Local"]),
    (Field::SessionAffinity, &["None", "ClientIP"]),
    (Field::AffinityTimeout, &["10800", "5"]),
    (
        Field::TrafficDistribution,
        &["", "PreferClose", "PreferSameNode"],
    ),
    (Field::PublishNotReady, &["false", "true"]),
    (Field::IpFamilyPolicy, &["SingleStack", "PreferDualStack"]),
    (
        Field::Policies,
        &["balanced", "closest,balanced", "balanced,sticky"],
    ),
];

impl Field {
    /// The leads assign ports and VIPs.
    pub(super) fn needs_leads(self) -> bool {
        matches!(
            self,
            Self::TargetPort
                | Self::SecondPort
                | Self::SessionAffinity
                | Self::TrafficDistribution
                | Self::Policies
        )
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Edits both Services in both clusters.
    Edit(BTreeMap<Field, &'static str>),
    Update(Workload),
    /// An update to a version that never gets ready.
    StuckUpdate(Workload),
    Revert(Workload),
    Scale(Workload, usize),
    /// Deletes all ready pods.
    DeletePods(Workload),
    EvictPod(Workload),
    RotateSecret,
    RestartAgent(Site),
    RestartNetManagers(Site),
    /// Takes all NetManagers away, from before the round's other step until after it.
    WithholdNetManagers(Site),
    RestartKubelets(Site),
    /// Deletes the CRD of MeshApplications in paris, which has none of them.
    RemoveCrd,
    RestoreCrd,
    RestartLead(usize),
    /// Cuts paris off from berlin, which has the leads.
    Cut,
    Heal,
    /// Limits the namespace in the goal's cluster. One that denies pods also ends shortly after a loss of the goal's.
    Impose(Limit),
    /// An update of the goal that the limit denies. The twin keeps its version, as after a denied `kubectl apply`.
    DeniedUpdate,
    /// Takes the limit and the denied update back.
    Lift,
}

impl Step {
    pub(super) fn workload(&self) -> Option<Workload> {
        match *self {
            Self::Update(it)
            | Self::StuckUpdate(it)
            | Self::Revert(it)
            | Self::Scale(it, _)
            | Self::DeletePods(it)
            | Self::EvictPod(it) => Some(it),
            Self::RotateSecret | Self::DeniedUpdate => Some(Workload::Goal),
            _ => None,
        }
    }

    /// True if it changes no workload and no link, and so must end no pod.
    pub(super) fn is_maintenance(&self) -> bool {
        matches!(
            self,
            Self::RestartAgent(_)
                | Self::RestartNetManagers(_)
                | Self::WithholdNetManagers(_)
                | Self::RestartKubelets(_)
                | Self::RestartLead(_)
                | Self::RemoveCrd
                | Self::RestoreCrd
        )
    }

    pub(super) fn withheld_site(&self) -> Option<Site> {
        match *self {
            Self::WithholdNetManagers(site) => Some(site),
            _ => None,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Rollout {
    pub(super) replicas: usize,
    /// The last version that works.
    pub(super) version: u32,
    pub(super) is_stuck: bool,
    /// It has an edit that no round has waited for yet.
    pub(super) is_pending: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Model {
    pub(super) goal_site: Site,
    pub(super) rollouts: BTreeMap<Workload, Rollout>,
    pub(super) fields: BTreeMap<Field, &'static str>,
    pub(super) secret: u32,
    pub(super) is_cut: bool,
    pub(super) lacks_crd: bool,
    /// The Services have an edit that the leads may not have seen.
    pub(super) has_pending_edit: bool,
    pub(super) limit: Option<Limit>,
    pub(super) has_denied_update: bool,
}

impl Model {
    pub(super) fn apply(&mut self, step: &Step) {
        match *step {
            Step::Edit(ref fields) => {
                self.has_pending_edit |= fields.keys().any(|it| it.needs_leads());
                self.fields.extend(fields);
            }
            Step::Update(workload) => {
                let rollout = self.edit(workload);
                rollout.version += 1;
                rollout.is_stuck = false;
            }
            Step::StuckUpdate(workload) => self.edit(workload).is_stuck = true,
            Step::Revert(workload) => self.edit(workload).is_stuck = false,
            Step::Scale(workload, replicas) => self.edit(workload).replicas = replicas,
            Step::RotateSecret => {
                self.edit(Workload::Goal);
                self.secret += 1;
            }
            Step::Cut => self.is_cut = true,
            Step::Heal => self.is_cut = false,
            Step::RemoveCrd => self.lacks_crd = true,
            Step::RestoreCrd => self.lacks_crd = false,
            Step::Impose(limit) => self.limit = Some(limit),
            Step::DeniedUpdate => self.has_denied_update = true,
            Step::Lift => self.lift(),
            Step::DeletePods(Workload::Goal) | Step::EvictPod(Workload::Goal)
                if self.denies_pods() =>
            {
                self.lift();
            }
            _ => {}
        }
    }

    /// The rounds that begin each run, since chance would leave them out of many.
    pub(super) fn opening(&self) -> [Vec<Step>; 2] {
        let site = self.goal_site;
        let removal = (site == Site::Berlin).then_some(Step::RemoveCrd);
        [
            vec![Step::WithholdNetManagers(site), Step::RestartAgent(site)],
            Vec::from_iter(removal.into_iter().chain([Step::RestartKubelets(site)])),
        ]
    }

    fn lift(&mut self) {
        self.limit = None;
        if std::mem::take(&mut self.has_denied_update) {
            self.edit(Workload::Goal);
        }
    }

    pub(super) fn denies_pods(&self) -> bool {
        self.limit.is_some_and(Limit::denies_pods)
    }

    fn edit(&mut self, workload: Workload) -> &mut Rollout {
        let rollout = self.rollouts.entry(workload).or_default();
        rollout.is_pending = true;
        rollout
    }

    /// Ends a round. Edits that need the leads stay pending during a cut.
    pub(super) fn settle(&mut self) {
        let goal_waits = self.waits_for_leads(Kind::Goal);
        self.has_pending_edit &= self.is_cut;
        for (workload, rollout) in &mut self.rollouts {
            rollout.is_pending = *workload == Workload::Goal && goal_waits;
        }
    }

    pub(super) fn waits_for_leads(&self, kind: Kind) -> bool {
        match kind {
            Kind::Goal => {
                !self.has_leads(self.goal_site) && self.rollouts[&Workload::Goal].is_pending
            }
            _ => self.is_cut && self.has_pending_edit,
        }
    }

    pub(super) fn has_leads(&self, site: Site) -> bool {
        site == Site::Berlin || !self.is_cut
    }

    pub(super) fn site(&self, workload: Workload) -> Site {
        match workload {
            Workload::Web(site) => site,
            Workload::Goal => self.goal_site,
        }
    }

    /// True if the Services of a kind select a pod in this cluster.
    pub(super) fn serves(&self, kind: Kind, site: Site) -> bool {
        match kind {
            Kind::Goal => site == self.goal_site && self.rollouts[&Workload::Goal].replicas > 0,
            _ if self.fields[&Field::Selector] == "spare" => site == Site::Paris,
            _ => self.rollouts[&Workload::Web(site)].replicas > 0,
        }
    }

    /// False where chance decides which twin loses a call during the steps, or the manual says that Weft may.
    pub(super) fn is_lossless(&self, kind: Kind, from: Site, steps: &[Step]) -> bool {
        let mut after = self.clone();
        steps.iter().for_each(|step| after.apply(step));
        // Calls that cross the link end with it.
        if steps.contains(&Step::Cut) || self.waits_for_leads(kind) {
            return false;
        }
        // A kubelet that starts calls all pods unready until it has probed them.
        if steps
            .iter()
            .any(|it| matches!(it, Step::RestartKubelets(_)))
        {
            return false;
        }
        // A node without its NetManager follows no change.
        let is_withheld = steps.iter().any(|it| it.withheld_site().is_some());
        if is_withheld && !steps.iter().all(Step::is_maintenance) {
            return false;
        }
        if kind != Kind::Goal {
            let calls_starting_pods = |it: &Self| it.fields[&Field::PublishNotReady] == "true";
            let is_reached = |site| site == from || !self.is_cut;
            let goes_on =
                |site| is_reached(site) && self.serves(kind, site) && after.serves(kind, site);
            return !calls_starting_pods(self)
                && !calls_starting_pods(&after)
                && Site::ALL.into_iter().any(goes_on);
        }
        // A goal's pod serves for 5 s after its deletion, which races with its successor and with a restart of Weft.
        let replicas = |it: &Self| it.rollouts[&Workload::Goal].replicas;
        let is_touched = steps.iter().any(|it| it.workload() == Some(Workload::Goal));
        steps.iter().all(|step| match step {
            Step::DeletePods(Workload::Goal) | Step::Scale(Workload::Goal, 0) => false,
            Step::EvictPod(Workload::Goal) => replicas(self).min(replicas(&after)) > 1,
            Step::RestartAgent(_) | Step::RestartNetManagers(_) | Step::RestartLead(_) => {
                !is_touched
            }
            _ => true,
        })
    }
}

impl fmt::Display for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (workload, rollout) in &self.rollouts {
            write!(f, "{} of {workload:?}, ", rollout.replicas)?;
        }
        write!(f, "which runs in {:?}", self.goal_site)
    }
}
