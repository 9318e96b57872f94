//! The rights of namespaces, checked against their goals.
//!
//! No goal, instance or fallback version of a restricted namespace breaks the rules: each way in is refused instead.

use std::collections::BTreeMap;

use control_model::{
    feature::Feature,
    goal::{Application, publish::PublishedPort},
    name::{Name, ServiceName},
    text::listed,
};

use crate::{
    access::{Access, host_access},
    applications::Applications,
    base::KnowledgeBase,
    bindings::Bindings,
    meta::Meta,
    outcome::{Applied, Outcome, Refusal},
    query::namespaces,
    recovery::Recovery,
    template::Template,
};

const MAX_NAMESPACES: usize = 10_000;

pub(super) fn check_privileges(kb: &KnowledgeBase, spec: &Application) -> Result<(), Refusal> {
    kb.access.check_restrictions(spec)?;
    let namespace = &spec.name.namespace;
    let mut services = spec.services.iter();
    let asked = services.find_map(|(name, it)| {
        let field = it.runtime.privilege()?;
        // Earlier releases mounted /dev for anybody, and such a service stays as it is.
        let known = kb
            .applications
            .goal(&spec.name.service(name))
            .and_then(|it| it.runtime.privilege());
        let is_old = it.runtime.options().privilege().is_none()
            && (known.as_ref() == Some(&field) || !kb.meta.supports(Feature::ContainerOptions));
        (!is_old).then_some((name, field))
    });
    match asked.filter(|_| !kb.access.privileged().contains(namespace)) {
        Some((service, field)) => Err(Refusal::MayNotBePrivileged {
            path: format!("spec.services.{service}.{field}"),
            namespace: namespace.clone(),
        }),
        None => Ok(()),
    }
}

/// It is refused while a service has privileges, so that a denial never leaves one running.
pub(super) fn deny_privileges(
    bindings: &Bindings,
    applications: &Applications,
    access: &mut Access,
    namespace: &Name,
) -> Outcome {
    let users = Vec::from_iter(
        namespaces::privileged_services(bindings, applications, namespace)
            .iter()
            .map(ToString::to_string),
    );
    if !users.is_empty() {
        return Err(Refusal::StillPrivileged(listed(
            users.iter().map(String::as_str),
        )));
    }
    access.remove_privileges(namespace)
}

pub(super) fn restrict(kb: &mut KnowledgeBase, namespace: &Name) -> Outcome {
    if kb.access.restricted().contains(namespace) {
        return Ok(Applied::Unchanged);
    }
    if kb.access.restricted().len() >= MAX_NAMESPACES {
        return Err(Refusal::Exhausted {
            what: "restricted namespaces".to_owned(),
            size: MAX_NAMESPACES as u64,
        });
    }
    if let Some(users) = host_users(kb, namespace) {
        return Err(Refusal::StillOnHosts(users));
    }
    kb.access.add_restriction(namespace);
    Ok(Applied::Changed)
}

/// Refuses a backup whose restore would leave a restricted namespace with a service that reaches its host.
pub(super) fn check_restored(kb: &KnowledgeBase, backup: &KnowledgeBase) -> Result<(), Refusal> {
    let present = kb
        .access
        .restricted()
        .difference(backup.access.restricted());
    let present = present.filter_map(|it| Some((it, host_users(backup, it)?)));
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

/// Lists the services that reach their hosts, each with its field; `None` if there are none.
pub(super) fn host_users(kb: &KnowledgeBase, namespace: &Name) -> Option<String> {
    let mut found = BTreeMap::<&ServiceName, String>::new();
    for (name, template) in namespaces::templates_in_use(&kb.bindings, &kb.applications, namespace)
    {
        let Template {
            image,
            command,
            runtime,
            ..
        } = template;
        let backup = kb
            .applications
            .goal(name)
            .and_then(|it| it.backup.as_deref());
        if kb.volumes.transfer_by(&name.app()).is_none()
            && let Some((field, _)) = host_access(image.as_deref(), command, runtime, backup)
        {
            found.entry(name).or_insert(format!("{name} has {field}"));
        }
    }
    (!found.is_empty()).then(|| listed(found.values().map(String::as_str)))
}

/// Takes the ports out of `spec` that an undone update would bring back and that are no longer to be had.
pub(super) fn drop_lost_ports(kb: &KnowledgeBase, spec: &mut Application, service: &ServiceName) {
    let held = kb
        .applications
        .goal(service)
        .map_or(&[][..], |it| &it.published);
    let Some(goal) = spec.services.get_mut(&service.service) else {
        return;
    };
    let wanted = goal.published.clone();
    goal.published.retain(|it| held.contains(it));
    for port in wanted.iter().filter(|it| !held.contains(it)) {
        let mut tried = spec.clone();
        if let Some(goal) = tried.services.get_mut(&service.service) {
            goal.published.push(port.clone());
            goal.published.sort_by_key(PublishedPort::key);
        }
        if kb.access.check_published(&kb.applications, &tried).is_ok() {
            *spec = tried;
        }
    }
}

/// Refuses an application that asks for more than its namespace may.
pub(super) fn check_quota(kb: &KnowledgeBase, application: &Application) -> Result<(), Refusal> {
    let namespace = &application.name.namespace;
    let Some(quota) = kb.access.quotas().get(namespace) else {
        return Ok(());
    };
    let now = namespaces::usage(&kb.applications, namespace, None);
    let then = namespaces::usage(&kb.applications, namespace, Some(application));
    let problems = quota.problems(&now, &then);
    if problems.is_empty() {
        return Ok(());
    }
    Err(Refusal::OverQuota {
        namespace: namespace.clone(),
        problems: problems.into(),
    })
}

pub(super) fn allow_publishing(kb: &mut KnowledgeBase, namespace: &Name) -> Outcome {
    let applied = kb.access.add_publisher(&kb.applications, namespace)?;
    Ok(revise_publishers(
        &kb.meta,
        &kb.applications,
        &mut kb.recovery,
        namespace,
        applied,
    ))
}

pub(super) fn deny_publishing(kb: &mut KnowledgeBase, namespace: &Name) -> Outcome {
    let applied = kb.access.remove_publisher(&kb.applications, namespace)?;
    Ok(revise_publishers(
        &kb.meta,
        &kb.applications,
        &mut kb.recovery,
        namespace,
        applied,
    ))
}

/// Records say whether an application may publish.
fn revise_publishers(
    meta: &Meta,
    applications: &Applications,
    recovery: &mut Recovery,
    namespace: &Name,
    applied: Applied,
) -> Applied {
    if applied == Applied::Changed {
        for service in applications.publishing_services(namespace) {
            recovery.revise(meta, applications, &service.app());
        }
    }
    applied
}
