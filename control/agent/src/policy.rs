//! The operator's admission policy for the cluster, which overrides the leads' placement.
//!
//! It applies only to starts, so tightening it stops nothing. The agent reports each refusal with its reason, and the
//! leads choose another cluster.

use std::{borrow::Cow, collections::BTreeSet};

use control_model::{
    assignment::Run,
    goal::external::{ALLOW, External},
    goal::{Bytes, Cpu, Requests, runtime::ProgramSource},
    mover::Role,
    name::InstanceId,
    placement::Total,
};
use ipnet::IpNet;
use serde::Deserialize;
use weft_agent_host::config::some_quantity;

/// Admission limits; `None` means unlimited.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// The namespaces whose instances may run.
    #[serde(default)]
    pub namespaces: Option<BTreeSet<String>>,
    /// The largest CPU request of one instance.
    #[serde(default, deserialize_with = "some_quantity")]
    pub cpu: Option<Cpu>,
    /// The most memory that one instance may ask for.
    #[serde(default, deserialize_with = "some_quantity")]
    pub memory: Option<Bytes>,
    /// The most GPUs that one instance may ask for.
    #[serde(default)]
    pub gpus: Option<u32>,
    /// `false` forbids `hostPath` volumes.
    #[serde(default)]
    pub host_paths: Option<bool>,
    /// `false` forbids programs outside an image.
    #[serde(default)]
    pub host_programs: Option<bool>,
    /// `false` forbids devices and privileges, whatever the mesh's admin allows.
    #[serde(default)]
    pub privileges: Option<bool>,
    /// The ranges to which services with `externalName` or `addresses` may lead; `[]` forbids those.
    #[serde(default)]
    pub external: Option<Vec<IpNet>>,
    /// The most that all instances together may ask for.
    #[serde(default, with = "WrittenTotal")]
    pub total: Total,
}

#[derive(Deserialize)]
#[serde(remote = "Total", deny_unknown_fields)]
struct WrittenTotal {
    #[serde(default, deserialize_with = "some_quantity")]
    cpu: Option<Cpu>,
    #[serde(default, deserialize_with = "some_quantity")]
    memory: Option<Bytes>,
    #[serde(default)]
    gpus: Option<u32>,
}

/// The host's directory that an instance is backed up to, or restored from.
fn backup_folder(run: &Run) -> Option<&String> {
    let repository = match run.mover.as_ref().map(|it| &it.role) {
        Some(Role::Restore { repository, .. }) => repository,
        _ => &run.backup.as_ref()?.policy.repository,
    };
    repository.starts_with('/').then_some(repository)
}

impl Policy {
    /// The instance as it may run here: inside its image, if host programs are forbidden.
    #[must_use]
    pub fn adapt<'a>(&self, run: &'a Run) -> Cow<'a, Run> {
        let mut run = Cow::Borrowed(run);
        if self.host_programs == Some(false) && run.program_source() == ProgramSource::HostOrImage {
            run.to_mut().runtime.in_image = true;
        }
        if let Some(Cow::Owned(successor)) = run.successor().map(|it| self.adapt(it))
            && let Some(check) = &mut run.to_mut().mover
        {
            check.successor = Some(Box::new(successor));
        }
        for range in self.external.iter().flatten() {
            if run.runtime.external.is_some() {
                run.to_mut()
                    .command
                    .extend([ALLOW.to_owned(), range.to_string()]);
            }
        }
        // A running instance gets a new `backup` without being admitted again.
        if self.host_paths == Some(false) && backup_folder(&run).is_some() {
            run.to_mut().backup = None;
        }
        run
    }

    /// The reason for refusing an instance's use of its host; `None` if it is allowed.
    #[must_use]
    pub fn host_refusal(&self, run: &Run) -> Option<String> {
        let run = run.successor().unwrap_or(run);
        if let Some(target) = run.runtime.external.as_deref() {
            return self.target_refusal(target);
        }
        if self.host_programs == Some(false)
            && run.program_source() == ProgramSource::Host
            && run.own_mover().is_none()
        {
            let program = run.command.first().map_or("", String::as_str);
            return Some(format!(
                "its operator takes no host programs (accepts.host_programs), and {program:?} is one: give the service an image"
            ));
        }
        if self.privileges == Some(false)
            && let Some(field) = run.runtime.privilege()
        {
            return Some(format!(
                "its operator takes no privileges (accepts.privileges), and the service has {field}: leave it out"
            ));
        }
        if self.host_paths == Some(false)
            && let Some(path) = backup_folder(run)
        {
            return Some(format!(
                "its operator takes no hostPath (accepts.host_paths), and backup.repository is {path}: use S3"
            ));
        }
        let mut volumes = run.runtime.volumes.iter();
        let (name, path) = volumes.find_map(|it| Some((&it.name, it.host_path.as_ref()?)))?;
        (self.host_paths == Some(false)).then(|| {
            format!(
                "its operator takes no hostPath (accepts.host_paths), and volumes[{name}] has {path}: leave it out for a volume of the slot's own"
            )
        })
    }

    /// The forwarder itself checks the addresses of a name.
    fn target_refusal(&self, target: &External) -> Option<String> {
        let ranges = self.external.as_ref()?;
        let is_outside = |it: &&std::net::IpAddr| {
            !ranges
                .iter()
                .any(|range| range.contains(&it.to_canonical()))
        };
        let refused = match target {
            External::Name(name) => ranges.is_empty().then(|| name.clone()),
            External::Addresses(all) => all.iter().find(is_outside).map(ToString::to_string),
        };
        refused.map(|it| format!("its operator allows no way to {it} (accepts.external): choose another target or cluster"))
    }

    /// The reason for refusing an instance, with the values; `None` if it is allowed.
    #[must_use]
    pub fn refusal(&self, id: &InstanceId, requests: Requests) -> Option<String> {
        let mut reasons = Vec::new();
        let namespace = id.service.split('/').next().unwrap_or_default();
        if let Some(namespaces) = &self.namespaces
            && !namespaces.contains(namespace)
        {
            // The reader may be a tenant who must not learn the others' names.
            reasons.push(format!("no instances of {namespace} (accepts.namespaces)"));
        }
        let mut bound = |what: &str, asked: String, most: Option<String>| {
            if let Some(most) = most {
                reasons.push(format!(
                    "at most {most} {what} for an instance, not {asked}"
                ));
            }
        };
        let over = self.cpu.filter(|most| requests.cpu > *most);
        bound(
            "cpu",
            requests.cpu.to_string(),
            over.map(|it| it.to_string()),
        );
        let over = self.memory.filter(|most| requests.memory > *most);
        let asked = requests.memory.to_string();
        bound("memory", asked, over.map(|it| it.to_string()));
        let over = self.gpus.filter(|most| requests.gpus > *most);
        bound(
            "gpus",
            requests.gpus.to_string(),
            over.map(|it| it.to_string()),
        );
        (!reasons.is_empty()).then(|| format!("its operator takes {}", reasons.join("; ")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operator_can_limit_the_targets_of_forwarders_which_are_no_host_programs() {
        let (name, address) = (r#"{"name":"db"}"#, r#"{"addresses":["192.0.2.1"]}"#);
        for (ranges, target, options) in [
            ("null", address, Some("")),
            ("[]", name, None),
            (r#"["198.51.100.0/24"]"#, address, None),
            (
                r#"["198.51.100.0/24"]"#,
                name,
                Some("--allow 198.51.100.0/24"),
            ),
        ] {
            let policy = format!(r#"{{"host_programs":false,"external":{ranges}}}"#);
            let (policy, mut run): (Policy, _) =
                (serde_json::from_str(&policy).unwrap(), Run::default());
            run.runtime.external = serde_json::from_str(target).unwrap();
            let admitted = policy.host_refusal(&run).is_none();
            assert_eq!(
                admitted
                    .then(|| policy.adapt(&run).command.join(" "))
                    .as_deref(),
                options
            );
        }
    }

    #[test]
    fn an_operator_can_forbid_privileges() {
        let mut run = Run::default();
        run.runtime.options = serde_json::from_str(r#"{"devices":{"/dev/a":"/dev/a"}}"#).unwrap();
        assert_eq!(Policy::default().host_refusal(&run), None);
        let policy: Policy = serde_json::from_str(r#"{"privileges":false}"#).unwrap();
        assert!(
            policy
                .host_refusal(&run)
                .unwrap()
                .contains("devices (/dev/a)")
        );
    }

    #[test]
    fn an_instance_outside_the_operators_policy_is_refused_with_the_values() {
        let id = |service: &str| InstanceId {
            service: service.to_owned(),
            instance: 0,
            epoch: 1,
        };
        let requests = |cpu| Requests {
            cpu: Cpu::milli(cpu),
            memory: Bytes::new(1 << 30),
            gpus: 1,
            ..Requests::default()
        };
        let policy = Policy {
            namespaces: Some(BTreeSet::from(["bank".to_owned(), "shop".to_owned()])),
            cpu: Some(Cpu::milli(500)),
            memory: Some(Bytes::new(1 << 30)),
            gpus: Some(0),
            ..Policy::default()
        };
        let none = Policy {
            namespaces: Some(BTreeSet::new()),
            ..Policy::default()
        };
        for (policy, service, cpu, want) in [
            (&Policy::default(), "lab/one/web", 9_000, None),
            (
                &none,
                "lab/one/web",
                1,
                Some("its operator takes no instances of lab (accepts.namespaces)"),
            ),
            (
                &policy,
                "shop/one/web",
                500,
                Some("its operator takes at most 0 gpus for an instance, not 1"),
            ),
            (
                &policy,
                "lab/one/web",
                501,
                Some(
                    "its operator takes no instances of lab (accepts.namespaces); at most 500m cpu for an instance, not \
                     501m; at most 0 gpus for an instance, not 1",
                ),
            ),
        ] {
            let refusal = policy.refusal(&id(service), requests(cpu));
            assert_eq!(refusal.as_deref(), want, "{service}");
        }
    }
}
