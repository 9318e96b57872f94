//! `--as-lead` of both join strings: the CA travels to the new lead, encrypted with a key that only the string has.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use clap::Args;
use control_api::{
    http::{Lead, List},
    join::JoinString,
};
use weft_identity::fingerprints_of_file;
use weft_lead::authority::seal;

use crate::{client::Leads, credentials::random_secret};

const HOST_CA: &str = "/etc/weft/ca";
/// The settings of that lead, beside its CA.
const HOST_ENV: &str = "lead.env";
/// Flags of `weft lead` that protect nothing unless all leads have them.
const SHARED_FLAGS: [&str; 2] = ["--renew-expired-for", "--no-relay"];

#[derive(Debug, Args)]
pub(crate) struct AsLead {
    /// Make it run a lead too. It gets the CA's key, and with it control of the mesh.
    #[arg(long = "as-lead", conflicts_with = "withdraw")]
    pub(crate) as_lead: bool,
    /// The CA directory, for --as-lead; defaults to /etc/weft/ca of a lead's host, or else to the Secret weft-authority of the kubeconfig's cluster.
    #[arg(long, value_name = "DIR", requires = "as_lead")]
    ca_dir: Option<PathBuf>,
    /// The kubeconfig's context with that Secret; by default the current one.
    #[arg(
        long,
        value_name = "NAME",
        requires = "as_lead",
        conflicts_with = "ca_dir"
    )]
    kube_context: Option<String>,
    /// The namespace of that Secret; by default weft-system.
    #[arg(
        long,
        value_name = "NAME",
        requires = "as_lead",
        conflicts_with = "ca_dir"
    )]
    kube_namespace: Option<control_model::name::Name>,
}

impl AsLead {
    /// A new key, and the CA encrypted with it; `None` without `--as-lead`.
    pub(crate) fn seal(
        &self,
        join: &JoinString,
        leads: &Leads,
    ) -> anyhow::Result<Option<(String, String)>> {
        if !self.as_lead {
            return Ok(None);
        }
        leads.refuse_operator("--as-lead")?;
        let copy = tempfile::tempdir()?;
        let is_on_host = self.kube_context.is_none()
            && self.kube_namespace.is_none()
            && Path::new(HOST_CA).exists();
        let dir = match &self.ca_dir {
            Some(dir) => dir,
            None if is_on_host => Path::new(HOST_CA),
            None => {
                self.copy_secret(copy.path()).context(NO_CA)?;
                copy.path()
            }
        };
        let key = random_secret()?;
        let sealed = seal::seal_ca(dir, &key).context(NO_CA)?;
        let signer = fingerprints_of_file(&dir.join("ca.crt"))?.swap_remove(0);
        let source = match dir == copy.path() {
            true => "Secret weft-authority".to_owned(),
            false => dir.display().to_string(),
        };
        ensure!(
            join.authorities.contains(&signer),
            "{source} holds the CA of another mesh: give --ca-dir or --kube-context"
        );
        let own = fs::read_to_string(dir.with_file_name(HOST_ENV))
            .ok()
            .filter(|_| dir != copy.path());
        let options = own
            .iter()
            .flat_map(|it| it.lines())
            .find(|it| it.starts_with("OPTIONS="));
        for flag in SHARED_FLAGS {
            if options.is_some_and(|it| it.contains(flag)) {
                eprintln!(
                    "warning: this lead runs with {flag}, which the string does not carry: set it on the new lead too"
                );
            }
        }
        Ok(Some((key, sealed)))
    }

    #[cfg(feature = "kubernetes")]
    fn copy_secret(&self, dir: &Path) -> anyhow::Result<()> {
        crate::kubernetes::copy_authority(
            self.kube_context.clone(),
            self.kube_namespace.clone(),
            dir,
        )
    }

    #[cfg(not(feature = "kubernetes"))]
    fn copy_secret(&self, _: &Path) -> anyhow::Result<()> {
        anyhow::bail!("there is no {HOST_CA}, and this weft was built without Kubernetes")
    }
}

const NO_CA: &str = "--as-lead needs the CA: run this as root on a lead's host, or where kubectl reaches a lead's cluster, or give --ca-dir";

/// Fails if a lead has only its pod's address, which a lead in another network would have to reach.
pub(crate) fn check_routable(members: &List<Lead>) -> anyhow::Result<()> {
    let internal = members.items.iter().find(|it| it.is_internal);
    internal.map_or(Ok(()), |lead| {
        anyhow::bail!(
            "lead {} has only its pod's address, {}: first set the chart's value leads.advertise in cluster {}",
            lead.name,
            lead.address,
            lead.cluster.as_deref().unwrap_or_default()
        )
    })
}
