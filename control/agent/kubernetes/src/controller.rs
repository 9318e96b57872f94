//! The loop that declares the cluster's own objects to the leads and writes their answers back.

use std::{collections::BTreeMap, fmt::Debug, time::Duration};

use control_api::declared::{Addresses, Exports, Goals};
use control_model::declared::{Notice, Severity};
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{Endpoints, Service},
    discovery::v1::EndpointSlice,
    networking::v1::NetworkPolicy,
};
use kube::{
    Api, Client, Resource,
    api::{DynamicObject, ListParams},
    runtime::watcher::Event,
};
use serde::de::DeserializeOwned;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};
use weft_agent_driver::{
    AttachedPods,
    declared::{Answers, Declarations},
    kubernetes_config::KubernetesConfig,
    update,
};

use self::{
    admission::Admission,
    exports::{NAME_OF, OtherNames, Services, forwarders},
    foreign_policies::ForeignPolicies,
    goals::{CachedGoal, Deletion},
    multicluster::{IMPORT_OF, Multicluster},
    watches::{Failure, is_not_found},
};
use crate::{
    api::{
        denials::Denials,
        writes::{Kind, Op, Write, WriteQueue, Writer},
    },
    cluster::{
        attach::{PodInventory, SETTLE},
        observed::Mirror,
    },
    workloads::egress,
};

mod admission;
mod exports;
mod foreign_policies;
mod goals;
mod multicluster;
#[cfg(test)]
mod tests;
mod watches;

/// Minimum interval between rounds; changes within it are batched.
const PACE: Duration = Duration::from_millis(100);

pub(crate) enum Change {
    Service(Box<Event<Service>>),
    Slice(Box<Event<EndpointSlice>>),
    Goal(Box<Event<DynamicObject>>, Deletion),
    Endpoints(Box<Event<Endpoints>>),
    Forwarder(Box<Event<Deployment>>),
    Policy(Box<Event<NetworkPolicy>>),
    ForeignPolicies(Box<ForeignPolicies>),
    Multicluster(Kind, Box<Event<DynamicObject>>),
    Failed(Kind, Failure),
    /// It follows the last event of a list.
    Listed(Kind),
}

/// The changes of one kind.
fn follow<K>(
    api: Api<K>,
    (kind, labels): (Kind, &'static str),
    wrap: impl Fn(Box<Event<K>>) -> Change + Send + 'static,
) -> BoxStream<'static, Change>
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    let changes = watches::follow(api, kind, labels).flat_map(move |event| {
        let listed = matches!(event, Ok(Event::InitDone)).then_some(Change::Listed(kind));
        let change = event.map_or_else(|it| Change::Failed(kind, it), |it| wrap(Box::new(it)));
        stream::iter([change].into_iter().chain(listed))
    });
    changes.boxed()
}

/// All changes that the controller follows, for ever.
pub(crate) fn changes(client: &Client) -> BoxStream<'static, Change> {
    let dynamic = |kind: Kind| Api::all_with(client.clone(), &kind.resource());
    let multicluster = |kind, labels| {
        follow(dynamic(kind), (kind, labels), move |it| {
            Change::Multicluster(kind, it)
        })
    };
    let (kind, asker) = (Kind::MeshApplication, client.clone());
    let goals = follow(dynamic(kind), (kind, ""), |it| {
        Change::Goal(it, Deletion::OfObject)
    });
    let goals = goals.then(move |mut change| {
        let client = asker.clone();
        async move {
            if let Change::Goal(event, deletion) = &mut change
                && let Event::Apply(object) | Event::InitApply(object) = &**event
                && object.metadata.deletion_timestamp.is_some()
            {
                *deletion = Deletion::find(client).await;
            }
            change
        }
    });
    let forwarders = (Kind::Deployment, forwarders::FORWARDER_OF);
    stream::select_all([
        follow(
            Api::all(client.clone()),
            (Kind::Service, ""),
            Change::Service,
        ),
        follow(
            Api::all(client.clone()),
            (Kind::EndpointSlice, ""),
            Change::Slice,
        ),
        follow(Api::all(client.clone()), forwarders, Change::Forwarder),
        follow(
            Api::all(client.clone()),
            (Kind::Endpoints, NAME_OF),
            Change::Endpoints,
        ),
        follow(
            Api::all(client.clone()),
            (Kind::NetworkPolicy, ""),
            Change::Policy,
        ),
        goals.boxed(),
        ForeignPolicies::changes(client.clone())
            .map(|it| Change::ForeignPolicies(Box::new(it)))
            .boxed(),
        multicluster(Kind::ServiceExport, ""),
        multicluster(Kind::ServiceImport, ""),
        multicluster(Kind::EndpointSlice, IMPORT_OF),
    ])
    .boxed()
}

pub(crate) struct Controller {
    client: Client,
    residents: watch::Receiver<PodInventory>,
    pub(crate) attached: watch::Sender<Option<AttachedPods>>,
    pub(crate) answers: watch::Sender<Answers>,
    /// The findings of `preflight.rs`.
    pub(crate) checks: watch::Sender<Vec<Notice>>,
    pub(crate) elected_ms: Option<i64>,
    exports: watch::Sender<Option<Exports>>,
    goals: watch::Sender<Option<Goals>>,
    services: Services,
    foreign_policies: ForeignPolicies,
    multicluster: Multicluster,
    applications: Mirror<CachedGoal>,
    /// The kinds that the agent cannot follow.
    failures: BTreeMap<Kind, Failure>,
    denials: Denials,
}

impl Controller {
    pub(crate) fn new(
        client: Client,
        residents: watch::Receiver<PodInventory>,
        config: &KubernetesConfig,
    ) -> Self {
        let mut services = Services::default();
        services.policies.mode = config.network_policies.effective();
        services.forwarders = forwarders::Forwarders::new(config);
        Self {
            client,
            residents,
            attached: watch::Sender::default(),
            answers: watch::Sender::default(),
            exports: watch::Sender::default(),
            goals: watch::Sender::default(),
            checks: watch::Sender::default(),
            elected_ms: None,
            services,
            foreign_policies: ForeignPolicies::default(),
            multicluster: Multicluster::default(),
            applications: Mirror::default(),
            failures: BTreeMap::new(),
            denials: Denials::default(),
        }
    }

    pub(crate) fn declarations(&self) -> Declarations {
        Declarations {
            exports: self.exports.subscribe(),
            goals: self.goals.subscribe(),
            answers: self.answers.clone(),
        }
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(mut self, mut changes: BoxStream<'static, Change>) {
        let (writer, mut queue) = (Writer::new(self.client.clone()), WriteQueue::default());
        let (mut attached, mut answers) = (self.attached.subscribe(), self.answers.subscribe());
        let mut checks = self.checks.subscribe();
        let (mut due, mut earliest) = (Some(Instant::now()), Instant::now());
        loop {
            tokio::select! {
                Some(change) = changes.next() => self.take(change),
                Ok(()) = self.residents.changed() => {}
                _ = attached.changed() => {}
                _ = answers.changed() => {}
                _ = checks.changed() => {}
                () = sleep_until(due.unwrap_or(earliest).max(earliest)), if due.is_some() => {
                    queue.set(self.round(), Instant::now());
                    self.denials.note(&queue.flush(&writer).await);
                    (due, earliest) = (queue.next_due(), Instant::now() + PACE);
                    continue;
                }
            }
            due = Some(earliest);
        }
    }

    pub(crate) fn take(&mut self, change: Change) {
        match change {
            Change::Service(event) => self.services.services.take(*event, exports::service),
            Change::Slice(event) => self.services.slices.take(*event, exports::slice),
            Change::Goal(event, deletion) => self
                .applications
                .take(*event, |it| goals::goal(it, deletion)),
            Change::Endpoints(event) => self.services.endpoints.take(*event),
            Change::Forwarder(event) => {
                (self.services.forwarders.deployments).take(*event, forwarders::deployment)
            }
            Change::Policy(event) => self.services.policies.take(*event),
            Change::ForeignPolicies(all) => self.foreign_policies = *all,
            Change::Multicluster(kind, event) => {
                let event = Some(event);
                self.multicluster.take(multicluster::Change { kind, event });
            }
            Change::Listed(kind) => _ = self.failures.remove(&kind),
            Change::Failed(kind, failure) => self.go_without(kind, failure),
        }
    }

    /// Lets everything else go on without a kind that the cluster lacks.
    fn go_without(&mut self, kind: Kind, failure: Failure) {
        self.failures.insert(kind, failure);
        match (kind, failure) {
            // The leads are not told, so they keep the applications as they are.
            (Kind::MeshApplication, Failure::Missing) => {
                self.applications = Mirror::default();
                update(&self.goals, None);
            }
            (Kind::NetworkPolicy, Failure::Missing) if !self.services.policies.is_complete() => {
                self.services.policies.take(Event::InitDone);
            }
            // After a list, a refusal is no absence: an API server that starts may refuse anything, and all exports would lose their VIPs.
            (Kind::ServiceExport | Kind::ServiceImport, _)
                if failure == Failure::Missing
                    || failure == Failure::Forbidden && !self.multicluster.is_listed(kind) =>
            {
                self.multicluster
                    .take(multicluster::Change { kind, event: None });
            }
            _ => {}
        }
    }

    /// Declares only complete lists, because a partial list would withdraw the rest.
    fn round(&mut self) -> Vec<Write> {
        let (residents, answers) = (self.residents.borrow(), self.answers.borrow());
        let admission = || Admission::new(&residents.open);
        let mut writes = Vec::new();
        if self.applications.is_complete {
            let goals =
                goals::declare(&self.applications, &answers.goals, admission(), &mut writes);
            update(&self.goals, Some(goals));
        }
        let attached = self.attached.borrow();
        if let Some(attached) = &*attached {
            residents.mark_nodes(attached, self.client.default_namespace(), &mut writes);
            residents.review(attached, self.client.default_namespace(), &mut writes);
        }
        let unfollowed = self
            .failures
            .iter()
            .filter_map(|(kind, it)| Some((*kind, it.notice(*kind)?)));
        if let Some(attached) = &*attached
            && self.services.is_complete()
            && self.multicluster.is_settled()
        {
            self.services.forwarders.mesh = answers.names.as_ref().map(|it| it.mesh.clone());
            self.services.requests = self.multicluster.requests(&self.services, &residents);
            let services = self
                .services
                .declare(&residents, attached, admission(), &mut writes);
            let applications = self.applications.known.values().map(|it| &it.object);
            self.services.other_names = OtherNames::of(applications, &answers, &residents.open);
            if !self.applications.is_complete && !self.failures.contains_key(&Kind::MeshApplication)
            {
                self.services.other_names.keep_goals();
            }
            if !self.multicluster.is_served() {
                self.services.other_names.forget_imports();
            }
            let ingress = self.services.policies.of_goals(
                &residents,
                attached,
                &answers.addresses,
                &mut writes,
            );
            let egress = self
                .services
                .policies
                .egress(&residents, attached, &mut writes);
            let mut clients = residents.clients(attached);
            // One node keeps the services of a namespace without pods, so that its first pod needs no lead.
            if let Some((node, _)) = attached.iter().min_by_key(|(_, it)| !it.is_current) {
                for namespace in self.services.calling_namespaces(&services) {
                    clients
                        .entry(namespace)
                        .or_insert_with(|| [node.as_str().into()].into());
                }
            }
            let mut notices = self.checks.borrow().clone();
            let callees = services.keys().filter_map(|it| self.services.object(it));
            notices.extend(self.foreign_policies.warn(
                callees,
                (&residents, attached),
                &mut writes,
            ));
            self.services
                .publish(&services, &answers.addresses, &mut writes);
            let declared = (&self.services, &services);
            self.multicluster
                .publish(declared, &residents, &answers, &mut writes);
            writes = self.denials.with_warnings(writes);
            notices.extend(
                writes
                    .iter()
                    .filter_map(notice)
                    .chain(unfollowed.map(|it| it.1)),
            );
            notices.sort();
            // A goal without an object here has only its finding.
            writes
                .retain(|it| it.object.kind != Kind::MeshApplication || !it.object.uid.is_empty());
            update(
                &self.exports,
                Some(Exports {
                    services,
                    ingress,
                    clients,
                    unlisted: residents.unlisted(attached),
                    running: residents.running(attached),
                    notices,
                    elected_ms: self.elected_ms,
                    egress: egress.into(),
                    wants_names: true,
                    wants_imports: self.multicluster.is_served(),
                }),
            );
            return writes;
        }
        // Findings travel with the exports, so only the Services can say why nothing is declared.
        let optional = [Kind::MeshApplication, Kind::Endpoints, Kind::Deployment];
        for (
            _,
            Notice {
                message, remedy, ..
            },
        ) in unfollowed.filter(|it| !optional.contains(&it.0))
        {
            let warning = Op::Warn(
                "NotFollowed",
                format!("its VIPs do not follow its pods, and {message}: {remedy}"),
            );
            let services = self
                .services
                .annotated()
                .filter(|it| residents.open.contains(&it.namespace));
            writes.extend(services.map(|it| it.write(warning.clone()).after(SETTLE)));
        }
        self.denials.with_warnings(writes)
    }
}

/// An event about a NetworkPolicy, a goal or a Service without attached pods, for `weft diagnose`.
fn notice(Write { object, op, .. }: &Write) -> Option<Notice> {
    let (severity, reason, note) = match op {
        Op::Warn(reason, note) => (Severity::Warning, reason, note),
        Op::Inform(reason, note) => (Severity::Ok, reason, note),
        _ => return None,
    };
    let (message, remedy) = note.rsplit_once(": ").unwrap_or((note, ""));
    let is_unattached = *reason == "NotAttached" && object.kind == Kind::Service;
    let is_goal = object.kind == Kind::MeshApplication;
    (is_unattached || is_goal || reason.starts_with("NetworkPolicy")).then(|| Notice {
        severity,
        message: format!("{:?} {}: {message}", object.kind, object.key()),
        remedy: remedy.to_owned(),
    })
}

/// Removes the annotations, DNS names, imports, published ports, policy and finalizers that the agent wrote in a namespace. The agent must have ended.
///
/// # Errors
/// The first API error; the remaining writes are still attempted.
pub async fn withdraw(client: &Client, namespace: &str) -> Result<(), kube::Error> {
    let (all, mut seen, mut writes) = (ListParams::default(), Services::default(), Vec::new());
    let services = Api::namespaced(client.clone(), namespace)
        .list(&all)
        .await?;
    seen.services
        .known
        .extend(services.iter().map(exports::service));
    let slices = Api::namespaced(client.clone(), namespace)
        .list(&all)
        .await?;
    seen.slices.known.extend(slices.iter().map(exports::slice));
    seen.publish(&BTreeMap::new(), &Addresses::new(), &mut writes);
    let resource = Kind::MeshApplication.resource();
    let applications = Api::namespaced_with(client.clone(), namespace, &resource);
    let release = |it: &DynamicObject| goals::goal(it, Deletion::OfObject).1.release();
    let applications = match applications.list(&all).await {
        Err(error) if is_not_found(&error) => Ok(Vec::new()),
        listed => listed.map(|it| it.iter().filter_map(release).collect()),
    };
    let ports = super::ports::removals(client, namespace).await;
    let mut result = Ok(());
    for found in [
        applications,
        ports,
        multicluster::removals(client, namespace).await,
    ] {
        result = result.and(found.map(|it| writes.extend(it)));
    }
    let writer = Writer::new(client.clone());
    for write in &writes {
        result = result.and(writer.write(write).await);
    }
    result.and(egress::remove_policy(client, namespace).await)
}
