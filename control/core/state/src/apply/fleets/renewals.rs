//! Commands that change what a fleet's sites run without a new goal. Each starts a revision, so that it goes through the waves.

use std::collections::BTreeSet;

use control_model::{
    feature::Feature,
    image::short_name,
    name::{AppName, Name},
    secret::Value,
};

use crate::{
    access::History,
    apply::restarts,
    base::KnowledgeBase,
    fleets::Revision,
    outcome::{Applied, Outcome},
    query::fleets,
};

/// The targets of a namespace's fleets.
fn targets<'a>(
    kb: &'a KnowledgeBase,
    namespace: &'a Name,
) -> impl Iterator<Item = (&'a AppName, &'a Revision)> {
    let fleets = kb.fleets.in_namespace(namespace);
    let fleets = fleets.filter(|_| kb.meta.supports(Feature::Renewals));
    fleets.filter_map(|(name, it)| Some((name, it.target_revision()?)))
}

/// Forgets the values that no revision has any more.
pub(super) fn prune_secrets(kb: &mut KnowledgeBase, namespace: &Name) {
    let kept = |name: &Name| kb.fleets.secret_revisions(namespace, name);
    kb.access.prune_superseded(namespace, kept);
}

/// Sets a secret. The application or fleet for which it is `staged` gets it only with its next goal.
pub(in crate::apply) fn set_secret(
    kb: &mut KnowledgeBase,
    (namespace, name): (&Name, &Name),
    value: &Value,
    staged: Option<&History>,
) -> Outcome {
    let history = staged.cloned().and_then(|it| {
        (kb.access).staged_history(&kb.bindings, &kb.applications, (namespace, name), value, it)
    });
    let kept = match kb.meta.supports(Feature::Renewals) {
        true => kb.fleets.secret_revisions(namespace, name),
        false => BTreeSet::new(),
    };
    let mut applied = (kb.access).set_secret(&kb.meta, (namespace, name), value, history, &kept)?;
    let Some(secret) = kb.access.secrets().get(namespace, name) else {
        return Ok(applied);
    };
    // Setting an undone value again is a new attempt.
    let behind = targets(kb, namespace).filter(|(fleet, target)| {
        let own = target
            .secret_revision(name)
            .and_then(|it| secret.superseded.get(&it));
        own.is_some_and(|it| it != value) && staged.is_none_or(|it| it.application != fleet.name)
    });
    let (behind, number) = (
        Vec::from_iter(behind.map(|it| it.0.clone())),
        secret.revision,
    );
    for fleet in behind {
        kb.fleets.renew_secret(&kb.meta, &fleet, (name, number));
        applied = Applied::Changed;
    }
    prune_secrets(kb, namespace);
    Ok(applied)
}

/// Sets a secret for all revisions of all fleets, and restarts the members' services that had another value.
pub(in crate::apply) fn replace_secret(
    kb: &mut KnowledgeBase,
    (namespace, name): (&Name, &Name),
    value: &Value,
) -> Outcome {
    let mut outdated = Vec::new();
    for (fleet, state) in kb.fleets.in_namespace(namespace) {
        for site in state.sites.keys() {
            let member = fleets::member(kb, fleet, site).into_iter();
            let services =
                member.flat_map(|it| it.spec.services.keys().map(|own| it.spec.name.service(own)));
            outdated.extend(services.filter_map(|service| {
                let template = &kb.applications.service(&service)?.template;
                let runtime = &template.runtime;
                let had = kb
                    .access
                    .secrets()
                    .of(&service, Some(site), template)
                    .remove(name)?;
                let is_shared = !kb
                    .access
                    .secrets()
                    .get(namespace, name)?
                    .sites
                    .contains_key(site);
                let is_used = runtime.secrets.iter().any(|it| it.name == *name);
                (had != *value && is_shared && is_used && runtime.restart.is_always())
                    .then_some(service)
            }));
        }
    }
    let applied =
        (kb.access).set_secret(&kb.meta, (namespace, name), value, None, &BTreeSet::new())?;
    kb.access
        .prune_superseded(namespace, |it| match it == name {
            true => BTreeSet::new(),
            false => kb.fleets.secret_revisions(namespace, it),
        });
    for service in &outdated {
        restarts::restart(kb, service)?;
    }
    Ok(if outdated.is_empty() {
        applied
    } else {
        Applied::Changed
    })
}

/// Names an uploaded image, or with `None` removes the name.
pub(in crate::apply) fn push_image(
    kb: &mut KnowledgeBase,
    namespace: &Name,
    name: &str,
    digest: Option<&str>,
) -> Outcome {
    let mut applied = kb
        .applications
        .push_image(&kb.meta, namespace, name, digest)?;
    let tag = short_name(name);
    let behind = targets(kb, namespace).map(|(fleet, target)| {
        let services = target.goal.services.iter().filter(|(service, it)| {
            let pinned = target.images.get(*service).map(|it| &*it.digest);
            it.image.as_deref().is_some_and(|it| short_name(it) == tag)
                && pinned.zip(digest).is_some_and(|(old, new)| old != new)
        });
        (
            fleet.clone(),
            BTreeSet::from_iter(services.map(|it| it.0.clone())),
        )
    });
    for (fleet, services) in Vec::from_iter(behind.filter(|it| !it.1.is_empty())) {
        kb.fleets.renew_image(&kb.meta, &fleet, &tag, &services);
        applied = Applied::Changed;
    }
    Ok(applied)
}
