//! A pod's further containers. They need `podTemplate` and so a Kubernetes cluster, which lacks some things that hosts offer.

use control_model::{
    goal::runtime::{PodTemplate, StopSignal},
    name::Name,
};
use serde_json::json;

use super::{
    Manifests, Workload,
    downward::{INDEX_WORD, NAME_WORD, NODE_WORD},
    settings::{Setting, has_word, hosts},
};
use crate::{field::Field, report::Severity, service::ServiceDraft};

/// Words in the names and images of sidecars that only watch the main container.
const OBSERVERS: &str = "configreloader datadog exporter filebeat fluent fluentbit fluentd jaeger log logger logrotate logs logshipper metrics otel promtail reload reloader telegraf";
/// Programs and directives that ask a name server, and ignore `/etc/hosts`.
const DNS_CLIENTS: &str = "dig drill nslookup resolver resolvers";

/// True for an init container that runs beside the main one.
pub(super) fn is_lasting(step: Field<'_>) -> bool {
    step.get("restartPolicy").peek() == Some("Always")
}

/// The sidecars, after the key of their list.
fn lists<'a>(workload: &Workload<'a>) -> [(&'static str, Vec<Field<'a>>); 2] {
    let mut others = workload.pod.get("containers").items();
    others.retain(|it| !std::ptr::eq(it.origin, workload.container.origin));
    let mut inits = workload.pod.get("initContainers").items();
    inits.retain(|it| is_lasting(*it));
    [("containers", others), ("initContainers", inits)]
}

fn is_observer(container: Field<'_>) -> bool {
    let mut words = ["name", "image"]
        .into_iter()
        .filter_map(|it| container.get(it).peek());
    words.any(|it| has_word(it, OBSERVERS))
}

/// True if it needs objects that Weft does not create.
fn needs_objects(container: Field<'_>) -> bool {
    let refers = |variable: &Field<'_>| {
        ["valueFrom.secretKeyRef", "valueFrom.configMapKeyRef"]
            .iter()
            .any(|it| variable.at(it).is_set())
    };
    !container.get("volumeMounts").is_empty()
        || !container.get("envFrom").is_empty()
        || container.get("env").items().iter().any(refers)
}

/// The template for the sidecars that can run. It reports the others.
pub(super) fn template(workload: &Workload<'_>) -> Option<PodTemplate> {
    let reason = "a sidecar with volumes, ConfigMaps or Secrets is not converted: make it a workload of its own and replace localhost by its Service's name, or write a podTemplate in the goal file";
    let mut spec = serde_json::Map::new();
    for (key, containers) in lists(workload) {
        let mut kept = Vec::new();
        for container in containers {
            match (needs_objects(container), is_observer(container)) {
                (false, _) => kept.push(container.json()),
                (true, true) => container.dropped(reason),
                (true, false) => container.breaks(reason),
            }
        }
        if !kept.is_empty() {
            spec.insert(key.to_owned(), kept.into());
        }
    }
    (!spec.is_empty()).then(|| PodTemplate(json!({ "spec": spec }).to_string()))
}

/// A field of the goal that Kubernetes' driver refuses. Most programs need a capability only for a part of their work.
fn host_field(service: &ServiceDraft<'_>) -> Option<String> {
    let (runtime, mut options) = (&service.goal.runtime, service.options.clone());
    options.added_capabilities.clear();
    let mut volumes = runtime.volumes.iter();
    let volume = volumes.find(|it| it.host_path.is_some() || it.claim_name.is_some());
    let has_signal = runtime.stop_signal.is_some_and(|it| it != StopSignal::Term);
    let sysctl = options
        .sysctls
        .keys()
        .find(|it| *it == "net.core.somaxconn");
    options
        .privilege()
        .or(volume.map(|it| format!("the volume at {}", it.mount_path)))
        .or(sysctl.cloned())
        .or(has_signal.then(|| "its stopSignal".to_owned()))
}

fn reads_host_name(setting: &Setting<'_>) -> bool {
    setting.reads("HOSTNAME") || setting.reads("hostname") || setting.contains("`hostname")
}

impl<'a> Manifests<'a> {
    /// Settles a service that needs Kubernetes for its sidecars. If it also needs a host, they are dropped or refused.
    pub(super) fn check_sidecars(&mut self, workload: &Workload<'a>, name: &Name) {
        let service = self.draft.services.get(name);
        let Some(service) = service.filter(|it| it.goal.runtime.pod_template.is_some()) else {
            return;
        };
        let field = host_field(service);
        // One that runs on Kubernetes keeps its sidecars.
        let deployed = self.deployed.running.get(name);
        let stays = field.is_none() && deployed.is_some_and(|it| it.runtime.pod_template.is_some());
        let need = field.or_else(|| self.host_name_need(workload, service).map(str::to_owned));
        let sidecars = lists(workload).into_iter().flat_map(|it| it.1);
        let sidecars = Vec::from_iter(sidecars.filter(|it| !needs_objects(*it)));
        let (Some(service), pod) = (self.draft.services.get_mut(name), workload.pod) else {
            return;
        };
        if let Some(need) = &need {
            if !stays && sidecars.iter().copied().all(is_observer) {
                service.goal.runtime.pod_template = None;
                for sidecar in sidecars {
                    sidecar.dropped(format!("a sidecar runs only on Kubernetes, and only hosts offer {need}: make it a workload of its own"));
                }
                return;
            }
            pod.report.add_fatal(pod.origin, &format!("its sidecars run only on Kubernetes, and only hosts offer {need}: make the sidecars workloads of their own, and replace localhost by their Services' names"));
        }
        for sidecar in sidecars {
            sidecar.changed("a sidecar needs podTemplate, so the service runs only on Kubernetes: make it a workload of its own to run on hosts");
        }
        let privilege = service.options.privilege();
        if privilege.is_some_and(|it| it.starts_with("securityContext.capabilities")) {
            service.options.added_capabilities.clear();
            let reason = "its sidecars run only on Kubernetes, where it gets no added capabilities";
            pod.report.add(Severity::Dropped, pod.origin, reason);
        }
    }

    /// A name that the service relies on, and that a pod on Kubernetes does not get from Weft.
    fn host_name_need(
        &self,
        workload: &Workload<'a>,
        service: &ServiceDraft<'a>,
    ) -> Option<&'static str> {
        let (goal, name) = (&service.goal, &service.name);
        let uses = |word: &str| goal.command.iter().any(|it| it.contains(word));
        let has_slot =
            !goal.runtime.restart.is_always() || goal.runtime.local_volumes().next().is_some();
        // The image of a cluster's member reads its name without any sign in the manifests.
        let is_member = goal.most_replicas() > 1 && self.headless.keys().any(|it| it.1 == *name);
        let asks_server = |setting: &Setting<'a>| {
            let is_service = |host: &str| {
                host.split('.')
                    .next()
                    .is_some_and(|it| self.hosts.contains_key(it))
            };
            setting.lines().any(|it| has_word(it, DNS_CLIENTS))
                && setting.lines().flat_map(hosts).any(is_service)
        };
        if workload.object.kind == "StatefulSet"
            && (is_member || uses(NAME_WORD) || self.settings_of(name).any(reads_host_name))
        {
            Some("the host names of a StatefulSet's pods")
        } else if uses(NODE_WORD) {
            Some("the name of its node")
        } else if uses(INDEX_WORD) && !has_slot {
            Some("the index of a replica")
        } else {
            let is_asked = self.settings_of(name).any(asks_server);
            is_asked.then_some("a name server for the application's Services")
        }
    }
}
