//! Sets the secrets that converted files bring along.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use control_api::{
    fleet::Fleet,
    http::{self, Changed, List},
};
use weft_import::Secret;

use crate::{
    applications::{goals::File, secret},
    client::{ApiRequest, Leads},
};

pub(crate) fn full_name(secret: &Secret) -> String {
    format!("{}/{}", secret.application.namespace, secret.name)
}

pub(crate) struct SecretWrite<'a> {
    secret: &'a Secret,
    exists: bool,
}

/// The secrets to set. One that another application uses is refused, or left alone if both use it already.
pub(crate) fn plan<'a>(leads: &Leads, files: &'a [File]) -> anyhow::Result<Vec<SecretWrite<'a>>> {
    let mut writes = Vec::new();
    if files.iter().all(|it| it.secrets.is_empty()) {
        return Ok(writes);
    }
    let stored: List<http::Secret> = leads.ask(&ApiRequest::get("/v1/secrets?consistent=true"))?;
    let secrets = files
        .iter()
        .flat_map(|file| file.secrets.iter().map(|it| (it, file.is_fleet)));
    for (secret, is_of_fleet) in secrets {
        let name = full_name(secret);
        let path = format!("/v1/fleets/{}", secret.application);
        let fleet: Option<Fleet> = super::deployed::ask(leads, &path)?;
        ensure!(
            is_of_fleet || fleet.is_none(),
            "{} is a fleet: add --fleet, choose another --name, or delete it first",
            secret.application
        );
        let members = fleet
            .into_iter()
            .flat_map(|it| it.sites)
            .map(|it| it.application);
        let owners = BTreeSet::from_iter(members.chain([secret.application.to_string()]));
        let is_own = |it: &&String| it.rsplit_once('/').is_some_and(|it| owners.contains(it.0));
        let known = stored
            .items
            .iter()
            .find(|it| name.split_once('/') == Some((&it.namespace, &it.name)));
        let users = known.into_iter().flat_map(|it| &it.services);
        let (own, others): (Vec<_>, Vec<_>) = users.partition(is_own);
        let Some(other) = others.first() else {
            writes.push(SecretWrite {
                secret,
                exists: known.is_some(),
            });
            continue;
        };
        ensure!(
            !own.is_empty(),
            "the secret {name} belongs to {other}, so nothing was applied: choose another --name or --namespace"
        );
        eprintln!(
            "warning: the secret {name} keeps its value, because {other} uses it too: weft secret set changes it for both"
        );
    }
    Ok(writes)
}

impl SecretWrite<'_> {
    pub(crate) fn run(&self, leads: &Leads) -> anyhow::Result<()> {
        let name = full_name(self.secret);
        let target = format!("{name}?application={}", self.secret.application.name);
        let answer = secret::set(leads, &target, self.secret.value.reveal().to_vec());
        let Changed { changed, .. } = answer
            .with_context(|| format!("failed to set the secret {name}, so no goal was applied"))?;
        match (changed, self.exists) {
            (true, true) => eprintln!("secret {name} has a new value, which this update brings"),
            (true, false) => eprintln!("secret {name} is set"),
            (false, _) => {}
        }
        Ok(())
    }
}
