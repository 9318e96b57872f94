//! Commands that change what a fleet's sites run without a new goal. Each starts a revision, so that it goes through the waves.

use std::collections::BTreeSet;

use control_model::{
    feature::Feature,
    goal::fleet::member_name,
    image::short_name,
    name::{AppName, Name},
    report::Phase,
    secret::Value,
};

use super::highest_revision;
use crate::{
    access::History,
    applications::Applications,
    apply::restarts,
    base::KnowledgeBase,
    fleets::{Fleets, Revision},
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

/// The numbers of a secret's values that revisions or members have. A member's may be from a lost history.
fn numbers_in_use(
    fleets: &Fleets,
    applications: &Applications,
    namespace: &Name,
    secret: &Name,
) -> BTreeSet<u32> {
    let mut numbers = fleets.secret_revisions(namespace, secret);
    for (fleet, state) in fleets.in_namespace(namespace) {
        let members = state
            .sites
            .keys()
            .filter_map(|it| applications.get(&member_name(fleet, it)));
        let used = members
            .flat_map(|it| it.spec.services.values())
            .flat_map(|it| &it.runtime.secrets);
        numbers.extend(
            used.filter(|it| it.name == *secret)
                .filter_map(|it| it.revision),
        );
    }
    numbers
}

/// True if a secret has no shared value, and a member's instance still runs with one that was deleted.
fn is_outlived(kb: &KnowledgeBase, namespace: &Name, name: &Name) -> bool {
    let secret = kb.access.secrets().get(namespace, name);
    let has_own = |site: &Name| secret.is_some_and(|it| it.sites.contains_key(site));
    let services = kb.applications.services_of_namespace(namespace);
    let services = services.filter(|it| fleets::keeper(kb, &it.0.app()).is_some());
    let mut bindings = services
        .flat_map(|it| kb.bindings.range(it.0.slots()))
        .flat_map(|it| it.1.values());
    secret.is_none_or(|it| !it.kind.is_shared())
        && bindings.any(|it| {
            matches!(it.phase, Phase::Starting | Phase::Ready | Phase::NotReady)
                && !has_own(&it.cluster)
                && it
                    .template
                    .runtime
                    .secrets
                    .iter()
                    .any(|it| it.name == *name)
        })
}

/// Forgets the values that no revision has any more.
pub(super) fn prune_secrets(kb: &mut KnowledgeBase, namespace: &Name) {
    let kept = |name: &Name| numbers_in_use(&kb.fleets, &kb.applications, namespace, name);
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
    let old = kb.access.secrets().get(namespace, name);
    let renews = kb.meta.supports(Feature::Renewals);
    let follows_deletion = renews && staged.is_none() && is_outlived(kb, namespace, name);
    let kept = match renews && old.is_some_and(|it| it.kind.is_shared()) || follows_deletion {
        true => numbers_in_use(&kb.fleets, &kb.applications, namespace, name),
        false => BTreeSet::new(),
    };
    let mut applied = (kb.access).set_secret(&kb.meta, (namespace, name), value, history, &kept)?;
    let Some(secret) = kb.access.secrets().get(namespace, name) else {
        return Ok(applied);
    };
    // Setting an undone value again is a new attempt.
    let behind = targets(kb, namespace).filter(|(fleet, target)| {
        let is_other = |number| {
            secret
                .superseded
                .get(&number)
                .map_or(follows_deletion, |it| it != value)
        };
        target.secret_revision(name).is_some_and(is_other)
            && staged.is_none_or(|it| it.application != fleet.name)
    });
    let (behind, number) = (
        Vec::from_iter(behind.map(|it| it.0.clone())),
        secret.revision,
    );
    for fleet in behind {
        let highest = highest_revision(kb, &fleet);
        kb.fleets.skip_numbers(&fleet, highest);
        kb.fleets.renew_secret(&kb.meta, &fleet, (name, number));
        applied = Applied::Changed;
    }
    prune_secrets(kb, namespace);
    Ok(applied)
}

/// Sets a secret for all revisions of all fleets, and restarts the members' services that had another value. That includes
/// a site with its own value: an instance from before that was set still has the shared one.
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
                let secret = kb.access.secrets().get(namespace, name);
                let had = secret.and_then(|it| it.shared_with(template, name));
                let is_used = runtime.secrets.iter().any(|it| it.name == *name);
                (had != Some(value) && is_used && runtime.restart.is_always()).then_some(service)
            }));
        }
    }
    let applied =
        (kb.access).set_secret(&kb.meta, (namespace, name), value, None, &BTreeSet::new())?;
    kb.access
        .prune_superseded(namespace, |it| match it == name {
            true => BTreeSet::new(),
            false => numbers_in_use(&kb.fleets, &kb.applications, namespace, it),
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
        let highest = highest_revision(kb, &fleet);
        kb.fleets.skip_numbers(&fleet, highest);
        kb.fleets.renew_image(&kb.meta, &fleet, &tag, &services);
        applied = Applied::Changed;
    }
    Ok(applied)
}
