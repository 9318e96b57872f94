//! Restricted namespaces, whose services get nothing of their hosts.
//!
//! No goal, instance or fallback version of a restricted namespace breaks the rules: each way in is refused instead.

use std::collections::BTreeMap;

use control_model::{
    goal::{Application, Backup, Runtime, runtime::ProgramSource},
    name::{Name, ServiceName},
    text::listed,
};

use super::{KnowledgeBase, Template};
use crate::command::{Applied, Outcome, Refusal};

const MAX_NAMESPACES: usize = 10_000;
/// Processes and threads of one instance: OpenShift's default for a pod.
const MAX_PROCESSES: u32 = 4_096;

/// The first field that reaches the host, and the way out.
fn host_access(
    image: Option<&str>,
    command: &[String],
    runtime: &Runtime,
    backup: Option<&Backup>,
) -> Option<(String, &'static str)> {
    let field = |name: &str, way_out| Some((name.to_owned(), way_out));
    let mut volumes = runtime.volumes.iter();
    match ProgramSource::of(image, command, runtime) {
        // A service with backends has no program.
        ProgramSource::Host if !command.is_empty() => {
            field("command", "give the service an image, and write entrypoint")
        }
        ProgramSource::HostOrImage => field("command", "write entrypoint instead"),
        _ if let Some(path) = volumes.find_map(|it| it.host_path.as_ref()) => field(
            &format!("volumes[].hostPath ({path})"),
            "leave it out for a volume of the slot's own",
        ),
        _ if backup.is_some_and(|it| it.repository.starts_with('/')) => {
            field("backup.repository", "use S3")
        }
        _ if runtime.pod_template.is_some() => field("podTemplate", "leave it out"),
        _ => Some((runtime.privilege()?, "leave it out")),
    }
}

impl KnowledgeBase {
    pub(super) fn check_restrictions(&self, spec: &Application) -> Result<(), Refusal> {
        let namespace = &spec.name.namespace;
        let services = spec.services.iter();
        for (name, it) in services.filter(|_| self.restricted.contains(namespace)) {
            let backup = it.backup.as_deref();
            if let Some((field, way_out)) =
                host_access(it.image.as_deref(), &it.command, &it.runtime, backup)
            {
                return Err(Refusal::Restricted {
                    path: format!("spec.services.{name}.{field}"),
                    namespace: namespace.clone(),
                    way_out: way_out.to_owned(),
                });
            }
        }
        Ok(())
    }

    pub(super) fn restrict(&mut self, namespace: &Name) -> Outcome {
        if self.restricted.contains(namespace) {
            return Ok(Applied::Unchanged);
        }
        if self.restricted.len() >= MAX_NAMESPACES {
            return Err(Refusal::Exhausted {
                what: "restricted namespaces".to_owned(),
                size: MAX_NAMESPACES as u64,
            });
        }
        if let Some(users) = self.host_users(namespace) {
            return Err(Refusal::StillOnHosts(users));
        }
        self.privileged.remove(namespace);
        self.restricted.insert(namespace.clone());
        self.touch_everything();
        Ok(Applied::Changed)
    }

    pub(super) fn unrestrict(&mut self, namespace: &Name) -> Outcome {
        if !self.restricted.remove(namespace) {
            return Ok(Applied::Unchanged);
        }
        self.touch_everything();
        Ok(Applied::Changed)
    }

    /// Refuses a backup whose restore would leave a restricted namespace with a service that reaches its host.
    pub(super) fn check_restored(&self, backup: &Self) -> Result<(), Refusal> {
        let present = self.restricted.difference(&backup.restricted);
        let present = present.filter_map(|it| Some((it, backup.host_users(it)?)));
        match present.into_iter().next() {
            None => Ok(()),
            Some((namespace, users)) => Err(Refusal::Invalid {
                path: "backup".to_owned(),
                problem: format!(
                    "namespace {namespace} is restricted now, and in the backup these reach their hosts: {users}; run weft namespace unrestrict {namespace} first"
                ),
            }),
        }
    }

    /// Keeps the restrictions of `present`. One that only the backup has is dropped if a present instance breaks it: it was lifted.
    pub(super) fn keep_restrictions(&mut self, present: &Self) {
        self.restricted
            .retain(|it| present.host_users(it).is_none());
        self.restricted.extend(present.restricted.iter().cloned());
        self.privileged.retain(|it| !self.restricted.contains(it));
    }

    pub(crate) fn max_processes(&self, namespace: &Name) -> Option<u32> {
        self.restricted.contains(namespace).then_some(MAX_PROCESSES)
    }

    /// Lists the services that reach their hosts, each with its field; `None` if there are none.
    fn host_users(&self, namespace: &Name) -> Option<String> {
        let mut found = BTreeMap::<&ServiceName, String>::new();
        for (name, template) in self.templates_in_use(namespace) {
            let Template {
                image,
                command,
                runtime,
                ..
            } = template;
            let backup = self.goal(name).and_then(|it| it.backup.as_deref());
            if self.transfer_by(&name.app()).is_none()
                && let Some((field, _)) = host_access(image.as_deref(), command, runtime, backup)
            {
                found.entry(name).or_insert(format!("{name} has {field}"));
            }
        }
        (!found.is_empty()).then(|| listed(found.values().map(String::as_str)))
    }
}
