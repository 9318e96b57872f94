//! The namespaces that are privileged or restricted; at first none.

use control_model::{
    goal::{Application, Backup, Runtime, runtime::ProgramSource},
    name::{AppName, Name},
};

use super::Access;
use crate::{
    applications::Applications,
    outcome::{Applied, Outcome, Refusal},
};

pub(super) const MAX_NAMESPACES: usize = 10_000;
/// Processes and threads of one instance: OpenShift's default for a pod.
const MAX_PROCESSES: u32 = 4_096;

impl Access {
    /// True if `by` may take the room of `victim`'s instances. A restricted namespace, or one with a quota, is a
    /// tenant, whose priorities count only among its own applications.
    #[must_use]
    pub fn may_preempt(&self, applications: &Applications, by: &AppName, victim: &AppName) -> bool {
        let priority = |app: &AppName| applications.get(app).map(|it| it.spec.priority);
        let is_higher = priority(by)
            .zip(priority(victim))
            .is_some_and(|(a, b)| a > b);
        is_higher && (by.namespace == victim.namespace || !self.is_tenant(&by.namespace))
    }

    pub(super) fn is_tenant(&self, namespace: &Name) -> bool {
        self.quotas.contains_key(namespace) || self.restricted.contains(namespace)
    }

    pub(crate) fn allow_privileges(&mut self, namespace: &Name) -> Outcome {
        if self.privileged.contains(namespace) {
            return Ok(Applied::Unchanged);
        }
        if self.restricted.contains(namespace) {
            return Err(Refusal::Restricted {
                path: "privileges".to_owned(),
                namespace: namespace.clone(),
                way_out: format!("run weft namespace unrestrict {namespace} first"),
            });
        }
        if self.privileged.len() >= MAX_NAMESPACES {
            return Err(Refusal::Exhausted {
                what: "privileged namespaces".to_owned(),
                size: MAX_NAMESPACES as u64,
            });
        }
        self.privileged.insert(namespace.clone());
        Ok(Applied::Changed)
    }

    pub(crate) fn remove_privileges(&mut self, namespace: &Name) -> Outcome {
        Ok(match self.privileged.remove(namespace) {
            true => Applied::Changed,
            false => Applied::Unchanged,
        })
    }

    pub(crate) fn check_restrictions(&self, spec: &Application) -> Result<(), Refusal> {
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

    pub(crate) fn unrestrict(&mut self, namespace: &Name) -> Outcome {
        if !self.restricted.remove(namespace) {
            return Ok(Applied::Unchanged);
        }
        self.marks.touch_everything();
        Ok(Applied::Changed)
    }

    /// Keeps the restrictions of `present`. One that only the backup has is dropped if a present instance breaks it: it was lifted.
    pub(crate) fn keep_restrictions(
        &mut self,
        present: &Self,
        is_off_hosts: impl Fn(&Name) -> bool,
    ) {
        self.restricted.retain(is_off_hosts);
        self.restricted.extend(present.restricted.iter().cloned());
        self.privileged.retain(|it| !self.restricted.contains(it));
        self.grants
            .namespaces
            .retain(|it, _| !self.restricted.contains(it));
        self.marks.reindex();
    }

    pub(crate) fn max_processes(&self, namespace: &Name) -> Option<u32> {
        self.restricted.contains(namespace).then_some(MAX_PROCESSES)
    }

    /// A restricted namespace has no privileges and no grants.
    pub(crate) fn add_restriction(&mut self, namespace: &Name) {
        self.grants.namespaces.remove(namespace);
        self.privileged.remove(namespace);
        self.restricted.insert(namespace.clone());
        self.marks.touch_everything();
    }
}

/// The first field that reaches the host, and the way out.
pub(crate) fn host_access(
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
        // Its cluster decides on such a pod, whose ServiceAccount may need the metadata service.
        _ if runtime.pod_template.is_some() => field("podTemplate", "leave it out"),
        _ if runtime.reaches_metadata => field("egress", "leave it out"),
        _ => Some((runtime.privilege()?, "leave it out")),
    }
}
