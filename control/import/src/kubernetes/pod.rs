//! A pod's settings and its further containers. An instance is one container, so init containers become jobs.

use std::collections::BTreeSet;

use control_model::goal::{Condition, Restart, runtime::PodTemplate};
use serde_json::json;

use super::{Manifests, Workload, container};
use crate::{
    field::Field,
    names::label,
    service::{Content, ServiceDraft},
};

impl<'a> Manifests<'a> {
    pub(super) fn pod(&mut self, service: &mut ServiceDraft<'a>, workload: &Workload<'a>) {
        let pod = workload.pod;
        pod.accept_defaults(&[
            ("dnsPolicy", "ClusterFirst"),
            ("schedulerName", "default-scheduler"),
            ("serviceAccountName", "default"),
            ("automountServiceAccountToken", "false"),
            ("enableServiceLinks", "false"),
            ("hostNetwork", "false"),
            ("hostPID", "false"),
            ("hostIPC", "false"),
            ("shareProcessNamespace", "false"),
        ]);
        self.container(service, workload, workload.container);
        let inits = pod.get("initContainers").items().into_iter();
        let (sidecars, steps): (Vec<_>, Vec<_>) =
            inits.partition(|it| it.get("restartPolicy").peek() == Some("Always"));
        let lasting_inits = sidecars.into_iter().filter_map(sidecar).collect();
        let others = pod
            .get("containers")
            .items()
            .into_iter()
            .filter(|it| !std::ptr::eq(it.origin, workload.container.origin));
        let lists: [(_, Vec<_>); 2] = [
            ("containers", others.filter_map(sidecar).collect()),
            ("initContainers", lasting_inits),
        ];
        if lists.iter().any(|it| !it.1.is_empty()) {
            let spec: serde_json::Value = lists.into_iter().filter(|it| !it.1.is_empty()).collect();
            service.goal.runtime.pod_template =
                Some(PodTemplate(json!({ "spec": spec }).to_string()));
        }
        self.init_steps(service, workload, steps);
        for volume in pod
            .get("volumes")
            .items()
            .into_iter()
            .filter(|it| it.get("name").is_unread())
        {
            volume.dropped("no converted container mounts it");
        }
    }

    fn init_steps(
        &mut self,
        service: &mut ServiceDraft<'a>,
        workload: &Workload<'a>,
        steps: Vec<Field<'a>>,
    ) {
        let volumes = workload.pod.get("volumes").items().into_iter();
        let copied = volumes.filter(|it| {
            ["configMap", "secret", "projected"]
                .iter()
                .any(|key| it.get(key).exists())
        });
        let copied: BTreeSet<_> = copied.filter_map(|it| it.get("name").peek()).collect();
        let mut previous = None;
        for step in steps {
            let mut mounted = step
                .get("volumeMounts")
                .items()
                .into_iter()
                .filter_map(|it| it.get("name").peek());
            if let Some(volume) = mounted.find(|it| !copied.contains(it)) {
                step.dropped(format!("containers share no volumes, so nothing prepares {volume}: do that in the main container's entrypoint"));
                continue;
            }
            if step.at("securityContext.privileged").is_true() {
                step.dropped("containers are never privileged: prepare the nodes beforehand");
                continue;
            }
            let name = label(&format!(
                "{}-{}",
                service.name,
                step.require("name").text().unwrap_or_default()
            ));
            step.changed(format!("is the job {name}: it runs once before the service starts, not before each instance"));
            let mut job = ServiceDraft::new(name.clone(), step);
            job.goal.runtime.restart = Restart::OnFailure;
            container::resources(&mut job, step);
            self.container(&mut job, workload, step);
            if let Some(previous) = previous.replace(name) {
                job.depend_on(previous, Condition::Completed);
            }
            self.draft.add(job);
        }
        if let Some(last) = previous {
            service.depend_on(last, Condition::Completed);
        }
    }

    /// Converts one container, with the settings that it has from its pod.
    fn container(
        &mut self,
        service: &mut ServiceDraft<'a>,
        workload: &Workload<'a>,
        source: Field<'a>,
    ) {
        let pod = workload.pod;
        container::read(service, pod, source);
        self.environment(service, workload, source);
        self.volumes(service, workload, source);
        let grace = pod.get("terminationGracePeriodSeconds");
        service.set_grace(grace, grace.count());
        service.goal.constraints.tiers.extend(workload.object.tier);
        let runtime = &mut service.goal.runtime;
        let node = pod
            .get("nodeName")
            .word()
            .map(|it| ("kubernetes.io/hostname", it));
        for (key, value) in pod.get("nodeSelector").pairs().into_iter().chain(node) {
            match (key.trim_start_matches("beta."), value) {
                ("kubernetes.io/os", "linux") => {}
                ("kubernetes.io/arch", _) => drop(runtime.arch.insert(value.to_owned())),
                _ => drop(
                    runtime
                        .node_selector
                        .insert(key.to_owned(), value.to_owned()),
                ),
            }
        }
        for login in pod.get("imagePullSecrets").items() {
            let Some(name) = login.get("name").word() else {
                continue;
            };
            let secret = self.objects.find("Secret", name, workload.object);
            let content = secret.and_then(|it| self.entry(it, ".dockerconfigjson"));
            if let Content::Secret(name) =
                content.map_or_else(|| self.draft.external_secret(login, name), |it| it.1)
            {
                runtime.image_pull_secrets.push(name);
            }
        }
    }
}

/// A further container as a part of `podTemplate`, unless it needs objects that Weft does not create.
fn sidecar(container: Field<'_>) -> Option<serde_json::Value> {
    let refers = |variable: &Field<'_>| {
        ["valueFrom.secretKeyRef", "valueFrom.configMapKeyRef"]
            .iter()
            .any(|it| variable.at(it).is_set())
    };
    if !container.get("volumeMounts").is_empty()
        || !container.get("envFrom").is_empty()
        || container.get("env").items().iter().any(refers)
    {
        container.dropped("a sidecar with volumes, ConfigMaps or Secrets is not converted: make it a workload of its own, or write a podTemplate in the goal file");
        return None;
    }
    container.changed("a sidecar needs podTemplate, so the service runs only on Kubernetes: make it a workload of its own to run on hosts");
    Some(container.json())
}
