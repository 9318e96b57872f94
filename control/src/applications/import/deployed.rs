//! Finds the application that a Compose project is in a mesh, and the facts that its conversion depends on.

use std::collections::BTreeSet;

use anyhow::{Context, bail, ensure};
use control_api::{
    http::{Application, Binding, List, Node, StoredGoal},
    volume::Volume,
};
use control_model::{goal, name::AppName};
use serde::de::DeserializeOwned;
use weft_import::{Identity, Options, Uploads};

use crate::client::{ApiRequest, Leads, Refused};

/// `None` if the caller's role lacks the route, or there is no such object.
pub(crate) fn ask<T: DeserializeOwned>(leads: &Leads, path: &str) -> anyhow::Result<Option<T>> {
    match leads.ask(&ApiRequest::get(path)) {
        Err(error) if error.is::<Refused>() => Ok(None),
        answer => answer.map(Some),
    }
}

pub(crate) fn list<T: DeserializeOwned>(leads: &Leads, path: &str) -> anyhow::Result<Vec<T>> {
    Ok(ask(leads, path)?.map_or_else(Vec::new, |it: List<T>| it.items))
}

/// Unlike with [`list`], a refusal is an error: without its volumes, an application would start anew without its data.
pub(super) fn volumes(leads: &Leads) -> anyhow::Result<Vec<Volume>> {
    let volumes = leads.ask::<List<Volume>>(&ApiRequest::get("/v1/volumes"));
    Ok(volumes.context("failed to list the volumes")?.items)
}

pub(crate) fn stored_goal(
    leads: &Leads,
    name: &AppName,
) -> anyhow::Result<Option<goal::Application>> {
    let stored: Option<StoredGoal> = ask(leads, &format!("/v1/applications/{name}/goal"))?;
    Ok(stored.and_then(|it| goal::parse(&it.text).ok()?.pop()))
}

/// An application, or the volumes that a deleted one has left.
struct Holder {
    project: Option<String>,
    folder: Option<String>,
    /// `namespace/application/service`.
    services: BTreeSet<String>,
}

struct Holders {
    applications: Vec<Application>,
    volumes: Vec<Volume>,
}

impl Holders {
    fn ask(leads: &Leads) -> anyhow::Result<Self> {
        // A refusal here must not pass for an absence, or the project would start anew without its data.
        let applications: List<Application> = leads.ask(&ApiRequest::get("/v1/applications"))?;
        Ok(Self {
            applications: applications.items,
            volumes: volumes(leads)?,
        })
    }

    fn exists(&self, name: &AppName) -> bool {
        (self.applications.iter()).any(|it| it.name == name.to_string())
    }

    fn of(&self, name: &AppName) -> Option<Holder> {
        if let Some(it) = self
            .applications
            .iter()
            .find(|it| it.name == name.to_string())
        {
            return Some(Holder {
                project: it.project.clone(),
                folder: it.folder.clone(),
                services: it.services.iter().cloned().collect(),
            });
        }
        let prefix = format!("{name}/");
        let volumes = self
            .volumes
            .iter()
            .filter(|it| it.slot.starts_with(&prefix));
        Some(Holder {
            project: volumes.clone().next()?.project.clone(),
            folder: volumes.clone().next()?.folder.clone(),
            services: volumes
                .filter_map(|it| Some(it.slot.split_once('#')?.0.to_owned()))
                .collect(),
        })
    }
}

/// Chooses between the project's name and its former one. Refuses a name that another project has, unless the user gave it.
pub(super) fn find(
    leads: &Leads,
    identity: &Identity,
    options: &mut Options,
) -> anyhow::Result<AppName> {
    let holders = Holders::ask(leads)?;
    let name = choose(identity, &holders)?;
    options.deployed.has_former_name = *name != identity.application;
    let holder = holders.of(name);
    options.deployed.lacks_project = holder.as_ref().is_some_and(|it| it.project.is_none());
    let project = holder.and_then(|it| it.project);
    options.deployed.project.clone_from(&project);
    if let Some(other) =
        project.filter(|_| options.name.is_none() && !options.deployed.has_former_name)
    {
        ensure!(
            other == identity.project,
            "{name} and its volumes belong to the Compose project {other}, and this one is {}: pass --name with another name, \
             or once --name {} if they are the same",
            identity.project,
            name.name
        );
    }
    let foreign = holders.volumes.iter().filter_map(|it| {
        let application: AppName = it.slot.rsplit_once('/')?.0.parse().ok()?;
        let claim = (it.project.clone()?, it.claim.as_ref()?.parse().ok()?);
        (application.namespace == name.namespace && application != *name).then_some((
            claim.0,
            claim.1,
            application,
        ))
    });
    options.deployed.foreign_claims = foreign.collect();
    let prefix = format!("{name}/");
    let volumes = holders
        .volumes
        .iter()
        .filter(|it| it.slot.starts_with(&prefix));
    let claims = volumes
        .clone()
        .filter_map(|it| it.claim.as_ref()?.parse().ok());
    options.deployed.claims = claims.collect();
    let exists = holders.exists(name);
    options.deployed.is_deleted = !exists && volumes.clone().next().is_some();
    let hosts = volumes
        .filter(|it| it.state == "in_use" || !exists && it.state == "unused")
        .map(|it| (&it.cluster, &it.node));
    options.deployed.is_spread = BTreeSet::from_iter(hosts).len() > 1;
    Ok(name.clone())
}

/// Refuses a goal from `folder` if the holder of its name came from another. Where either folder is unknown, a service in common
/// must show that they are the same.
pub(super) fn check_folder(
    leads: &Leads,
    goal: &goal::Application,
    folder: Option<String>,
) -> anyhow::Result<()> {
    let (name, holders) = (&goal.name, Holders::ask(leads)?);
    let Some(holder) = holders.of(name) else {
        return Ok(());
    };
    let is_shared = |it| holder.services.contains(&name.service(it).to_string());
    let difference = match holder.folder.zip(folder) {
        Some((known, own)) if known != own => {
            format!("came from {known}, and these files are in {own}")
        }
        None if holders.exists(name) && !goal.services.keys().any(is_shared) => {
            "has none of the services of these files".to_owned()
        }
        _ => return Ok(()),
    };
    bail!(
        "{name} {difference}: pass --name with another name, or --moved if they are the same project"
    )
}

fn choose<'a>(identity: &'a Identity, holders: &Holders) -> anyhow::Result<&'a AppName> {
    let (new, former) = (&identity.application, identity.former.as_ref());
    let Some((former, holder)) = former.and_then(|it| Some((it, holders.of(it)?))) else {
        return Ok(new);
    };
    // The console records the application's own name.
    let project = holder
        .project
        .filter(|it| *it == identity.project || it != former.name.as_str());
    if project.as_ref() == Some(&identity.project) {
        return Ok(former);
    }
    if holders.of(new).is_some() {
        return Ok(new);
    }
    let ours = BTreeSet::from_iter(
        identity
            .services
            .iter()
            .map(|it| former.service(it).to_string()),
    );
    if project.is_some() || holder.services.is_disjoint(&ours) {
        eprintln!(
            "note: {former} is another project's, so this one is {new}; if they are the same, pass --name {}",
            former.name
        );
        return Ok(new);
    }
    ensure!(
        holder.services.is_subset(&ours),
        "{former} is named after this file, but has services that it lacks: pass once --name {} if it is this project, or --name {}",
        former.name,
        new.name
    );
    eprintln!(
        "note: {former} is named after this file, so it is taken for this project; if it is another's, pass --name {}",
        new.name
    );
    Ok(former)
}

/// Uses uploads as far as they keep no service off Kubernetes. The application runs in `clusters`.
fn uploads(nodes: &[Node], clusters: &BTreeSet<&str>) -> Uploads {
    let has_hosts = nodes.iter().any(|it| it.managed_by.is_some());
    // A host that its agent has yet to describe has neither field.
    let mut kubernetes = (nodes.iter()).filter(|it| it.managed_by.is_none() && it.arch.is_some());
    if kubernetes.clone().next().is_none() {
        return Uploads::Always;
    }
    match has_hosts && !kubernetes.any(|it| clusters.contains(it.cluster.as_str())) {
        true => Uploads::Writable,
        false => Uploads::Folders,
    }
}

/// Adds the application's claims and running services, and the uploads that the mesh takes.
pub(super) fn describe(leads: &Leads, name: &AppName, options: &mut Options) -> anyhow::Result<()> {
    let nodes: Vec<Node> = list(leads, "/v1/nodes")?;
    let goal = stored_goal(leads, name)?;
    let mut bindings: Vec<Binding> = match goal {
        Some(_) => list(leads, "/v1/bindings")?,
        None => Vec::new(),
    };
    bindings.retain(|it| it.slot.starts_with(&format!("{name}/")) && it.phase != "completed");
    let clusters = BTreeSet::from_iter(bindings.iter().map(|it| it.cluster.as_str()));
    options.uploads = uploads(&nodes, &clusters);
    for (service, goal) in goal.into_iter().flat_map(|it| it.services) {
        let claims = goal
            .runtime
            .volumes
            .iter()
            .filter_map(|it| it.claim_name.clone());
        options.deployed.claims.extend(claims);
        let files = goal.runtime.files.iter().map(|it| &it.path);
        let secrets = goal
            .runtime
            .secrets
            .iter()
            .filter_map(|it| it.path.as_ref());
        options.deployed.texts.extend(files.chain(secrets).cloned());
        let prefix = format!("{}#", name.service(&service));
        if bindings.iter().any(|it| it.slot.starts_with(&prefix)) {
            options.deployed.running.insert(service, goal);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_application_that_is_named_after_the_file_is_taken_only_if_it_fits() {
        let text = "services: { web: { image: a }, db: { image: a } }".to_owned();
        let input = weft_import::Input {
            name: "f".to_owned(),
            folder: "/shop".into(),
            text,
            tier: None,
        };
        let options = Options {
            path: Some("/shop/staging.yml".into()),
            uploads: Uploads::Always,
            ..Options::default()
        };
        let identity = weft_import::identify(&[input], &options, &super::super::LocalHost).unwrap();
        for (project, services, chosen) in [
            (None, &["web", "db"][..], Some("staging")),
            (None, &["web", "cache"], None),
            (None, &["cache"], Some("shop-staging")),
            (Some("shop"), &["cache"], Some("staging")),
            (Some("staging"), &["web"], Some("staging")),
            (Some("blog"), &["web", "db"], Some("shop-staging")),
        ] {
            let services =
                Vec::from_iter(services.iter().map(|it| format!("default/staging/{it}")));
            let known = serde_json::json!([{
                "name": "default/staging", "project": project, "services": services,
                "generation": 1, "wanted": 1, "ready": 1, "changed_ms": 0,
            }]);
            let holders = Holders {
                applications: serde_json::from_value(known).unwrap(),
                volumes: Vec::new(),
            };
            let name = choose(&identity, &holders).ok().map(|it| it.name.as_str());
            assert_eq!(name, chosen, "{project:?} {services:?}");
        }
    }
}
