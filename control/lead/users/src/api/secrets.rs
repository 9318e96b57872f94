//! Routes for secrets. None of them returns a value.

use std::collections::BTreeMap;

use axum::{
    body::Bytes,
    extract::{Path, Query, State, rejection::QueryRejection},
};
use control_api::http::{Changed, List, Problem, ReadQuery, Secret, SecretQuery, SiteSecretQuery};
use control_model::{feature::Feature, name::Name, secret::Value};
use control_state::{
    access::{History, SecretKind, SiteChange},
    base::KnowledgeBase,
    command::Command,
};
use weft_lead_access::problem::Refusal;
use weft_lead_leader::Lead;

use super::{
    Answer, Read, Shared, bad_query, change, check_level, list, page::optional_name, parse_name,
    scope::Scope,
};
use crate::idempotency::{Key, Request};

fn names((namespace, name): &(String, String)) -> Result<(Name, Name), Refusal> {
    let namespace = parse_name("namespace", namespace)?;
    Ok((namespace, parse_name("name", name)?))
}

/// The names of all secrets, and the services whose goals name them.
#[utoipa::path(get, path = "/v1/secrets", params(ReadQuery),
    operation_id = "secrets",
    responses((status = 200, body = List<Secret>)))]
pub(super) async fn list_all(
    State(lead): Shared,
    scope: Scope,
    query: Read,
) -> Answer<List<Secret>> {
    let show = |base: &KnowledgeBase| {
        let secrets = base.access().secrets().iter();
        let show = |(namespace, name, secret): (&Name, &Name, &control_state::access::Secret)| {
            let services =
                base.applications()
                    .services_of_namespace(namespace)
                    .filter(|(service, state)| {
                        let goal = base.applications().goal(service);
                        let backup = goal.and_then(|it| Some(&it.backup.as_ref()?.secret));
                        let mut named = state.template.runtime.secret_names().chain(backup);
                        named.any(|it| it == name)
                    });
            Secret {
                namespace: namespace.to_string(),
                name: name.to_string(),
                changed_ms: secret.changed_ms,
                services: services.map(|(service, _)| service.to_string()).collect(),
                generated: secret.kind == SecretKind::Generated,
                clusters: secret.sites.keys().map(Name::to_string).collect(),
            }
        };
        secrets.map(show).collect()
    };
    Ok(scope.confine(list(&lead, query, show).await?, |it| &it.namespace))
}

/// Sets a secret to the request body. Instances that start afterwards get the new value, and a fleet that uses it starts a revision.
#[utoipa::path(post, path = "/v1/secrets/{namespace}/{name}", params(("namespace" = String, Path), ("name" = String, Path), SecretQuery),
    request_body(content = Vec<u8>, content_type = "application/octet-stream"),
    operation_id = "set_secret",
    responses((status = 200, body = Changed)))]
pub(super) async fn set(
    State(lead): Shared,
    scope: Scope,
    key: Key,
    Path(path): Path<(String, String)>,
    query: Result<Query<SecretQuery>, QueryRejection>,
    value: Bytes,
) -> Answer<Changed> {
    let Query(query) = query.map_err(|error| bad_query(&error))?;
    let application = optional_name("application", query.application.as_deref())?;
    let (namespace, name) = names(&path)?;
    if value.is_empty() {
        return Err(Refusal::field("body", "", "the value is empty"));
    }
    check_off_hosts(&lead, &scope, &namespace, &name).await?;
    let request = key.request(&value);
    let value = Value::new(&value);
    if query.now {
        if application.is_some() {
            return Err(Refusal::field(
                "now",
                "true",
                "it conflicts with application: leave one of them out",
            ));
        }
        check_level(&lead, "now", Feature::Renewals.level())?;
        return change(
            &lead,
            &request,
            Command::ReplaceSecret {
                namespace,
                name,
                value,
            },
        )
        .await;
    }
    let history = application.map(|application| History {
        application,
        earlier: BTreeMap::new(),
        is_staged: false,
    });
    change(&lead, &request, command(namespace, name, value, history)).await
}

async fn check_off_hosts(
    lead: &Lead,
    scope: &Scope,
    namespace: &Name,
    name: &Name,
) -> Result<(), Refusal> {
    scope
        .check_off_hosts(lead, namespace, |_, it| {
            it.runtime.secret_names().any(|it| it == name)
        })
        .await
}

/// The number of a secret's value that has passed the waves, if only fleets use it. A newer one is untried, or was undone.
fn finished_revision(base: &KnowledgeBase, namespace: &Name, name: &Name) -> Option<u32> {
    let applications = base.applications();
    let mut services = applications.services_of_namespace(namespace);
    let has_other_user = services.any(|(service, it)| {
        applications.site_of(service).is_none()
            && it.template.runtime.secret_names().any(|it| it == name)
    });
    let fleets = base
        .fleets()
        .iter()
        .filter(|it| it.0.namespace == *namespace && !has_other_user);
    fleets
        .filter_map(|(_, it)| it.revisions.get(&it.stable)?.secret_revision(name))
        .max()
}

/// The commands that bring back the values of a backup's secret that are missing now.
pub(super) fn restoring(
    (base, backup): (&KnowledgeBase, &KnowledgeBase),
    (namespace, name): (&Name, &Name),
    secret: &control_state::access::Secret,
) -> Vec<Command> {
    let present = base.access().secrets().get(namespace, name);
    let change = |change| Command::ChangeSiteSecret {
        namespace: namespace.clone(),
        name: name.clone(),
        change,
    };
    let finished =
        finished_revision(backup, namespace, name).and_then(|it| secret.superseded.get(&it));
    let value = finished.unwrap_or(&secret.value).clone();
    let first = match secret.kind {
        SecretKind::Shared => Some(command(
            namespace.clone(),
            name.clone(),
            value,
            secret.history.clone(),
        )),
        SecretKind::Generated => Some(change(SiteChange::Generate(value))),
        SecretKind::PerSite => None,
    };
    let sites = secret
        .sites
        .iter()
        .filter(|(site, _)| present.is_none_or(|it| !it.sites.contains_key(*site)))
        .map(|(site, it)| change(SiteChange::Set(site.clone(), it.clone())));
    let first = first.filter(|_| present.is_none_or(|it| it.kind == SecretKind::PerSite));
    first.into_iter().chain(sites).collect()
}

fn command(namespace: Name, name: Name, value: Value, history: Option<History>) -> Command {
    match history.map(Box::new) {
        Some(history) => Command::StageSecret {
            namespace,
            name,
            value,
            history,
        },
        None => Command::SetSecret {
            namespace,
            name,
            value,
        },
    }
}

/// Deletes a secret. Running instances keep its value, and new instances that reference it cannot start.
#[utoipa::path(delete, path = "/v1/secrets/{namespace}/{name}", params(("namespace" = String, Path), ("name" = String, Path)),
    operation_id = "remove_secret",
    responses((status = 200, body = Changed)))]
pub(super) async fn remove(
    State(lead): Shared,
    key: Key,
    Path(path): Path<(String, String)>,
) -> Answer<Changed> {
    let (namespace, name) = names(&path)?;
    let request = key.request(b"");
    change(&lead, &request, Command::DeleteSecret { namespace, name }).await
}

/// 128 random bits in hexadecimal digits, as long as a derived value.
fn random() -> Result<Value, Refusal> {
    let bits =
        weft_lead_authority::random().map_err(|it| Refusal::field("generate", "true", it))?;
    Ok(Value::new(
        format!("{:032x}", u128::from_be_bytes(bits)).as_bytes(),
    ))
}

async fn change_sites(
    lead: &Lead,
    scope: &Scope,
    request: Request,
    path: &(String, String),
    site_change: SiteChange,
) -> Answer<Changed> {
    check_level(lead, "a secret for each site", Feature::SiteSecrets.level())?;
    let (namespace, name) = names(path)?;
    check_off_hosts(lead, scope, &namespace, &name).await?;
    change(
        lead,
        &request,
        Command::ChangeSiteSecret {
            namespace,
            name,
            change: site_change,
        },
    )
    .await
}

/// Gives the members of fleets a random value in each site, also in those that join later. A repeat changes nothing.
#[utoipa::path(post, path = "/v1/secrets/{namespace}/{name}/generate", params(("namespace" = String, Path), ("name" = String, Path)),
    operation_id = "generate_secret",
    responses((status = 200, body = Changed)))]
pub(super) async fn generate(
    State(lead): Shared,
    scope: Scope,
    key: Key,
    Path(path): Path<(String, String)>,
) -> Answer<Changed> {
    change_sites(
        &lead,
        &scope,
        key.request(b""),
        &path,
        SiteChange::Generate(random()?),
    )
    .await
}

/// Sets the value that the members of fleets get in one cluster, which exists, is invited or has stated facts.
#[utoipa::path(post, path = "/v1/secrets/{namespace}/{name}/clusters/{site}",
    params(("namespace" = String, Path), ("name" = String, Path), ("site" = String, Path), SiteSecretQuery),
    request_body(content = Vec<u8>, content_type = "application/octet-stream"),
    operation_id = "set_site_secret",
    responses((status = 200, body = Changed), (status = 404, body = Problem)))]
pub(super) async fn set_for_site(
    State(lead): Shared,
    scope: Scope,
    key: Key,
    Path((namespace, name, site)): Path<(String, String, String)>,
    query: Result<Query<SiteSecretQuery>, QueryRejection>,
    body: Bytes,
) -> Answer<Changed> {
    let Query(query) = query.map_err(|error| bad_query(&error))?;
    let value = match (query.generate, body.is_empty()) {
        (true, true) => random()?,
        (false, false) => Value::new(&body),
        (true, false) => {
            return Err(Refusal::field(
                "body",
                "",
                "generate takes no value: leave one of them out",
            ));
        }
        (false, true) => return Err(Refusal::field("body", "", "the value is empty")),
    };
    let site = parse_name("cluster", &site)?;
    lead.catch_up().await?;
    let is_known = |base: &KnowledgeBase| {
        base.clusters().contains_key(&site)
            || base.clusters().stated().contains_key(&site)
            || base.access().security().invitations.contains_key(&site)
    };
    if !lead.replica.read(is_known) {
        return Err(control_state::outcome::Refusal::UnknownCluster(site).into());
    }
    let site_change = SiteChange::Set(site, value);
    change_sites(
        &lead,
        &scope,
        key.request(&body),
        &(namespace, name),
        site_change,
    )
    .await
}

/// Deletes one cluster's value. Its members get the shared or the generated one again.
#[utoipa::path(delete, path = "/v1/secrets/{namespace}/{name}/clusters/{site}",
    params(("namespace" = String, Path), ("name" = String, Path), ("site" = String, Path)),
    operation_id = "remove_site_secret",
    responses((status = 200, body = Changed)))]
pub(super) async fn remove_for_site(
    State(lead): Shared,
    scope: Scope,
    key: Key,
    Path((namespace, name, site)): Path<(String, String, String)>,
) -> Answer<Changed> {
    let site_change = SiteChange::Delete(parse_name("cluster", &site)?);
    change_sites(
        &lead,
        &scope,
        key.request(b""),
        &(namespace, name),
        site_change,
    )
    .await
}
