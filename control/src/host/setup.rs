//! `weft setup`: the first host of a mesh in one command.
//!
//! It does what docs/install-manual.md does by hand, with the checks of [`crate::host::join`]. Each step skips what is there,
//! so the same command resumes after a failure.

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder},
    net::SocketAddr,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use anyhow::{Context as _, ensure};
use clap::Args;
use control_api::http::Status;
use control_model::{feature::LEVEL, name::Name};
use netmanager_api::dial::HostPort;
use weft_identity::{Credentials, Identity, KeyRequest, Role, files::Files, fingerprints_of_file};
use weft_lead::{
    DATABASE,
    authority::{self, MeshFile, MeshOptions, issuer::Issuer},
};

use crate::{
    admin::{authority::Prefixes, backup},
    client::{
        ApiRequest, Leads,
        context::{Context, Contexts},
        runtime,
    },
    credentials::{ADMIN, admin_role},
    host::join::{
        cluster::ClusterOptions,
        host::{AGENT, Host, LEAD, NETMANAGER, NODE},
        lead::{self, CA, LEAD_PORT, lead_address},
        network,
        settings::{LEAD_ENV, Settings},
    },
};

/// The name in the packaged lead.env.
const LEAD_NAME: &str = "a";

#[derive(Debug, Args)]
pub(crate) struct Setup {
    /// The IP address or name at which all other hosts reach this one, with the lead's port if it is not 7000; defaults
    /// to the address on the link of the default route.
    #[arg(long, value_name = "HOST[:PORT]", value_parser = lead_address)]
    address: Option<HostPort>,
    /// The mesh's name, also used for the new CLI context.
    #[arg(long, value_name = "NAME", default_value = "default")]
    mesh: Name,
    /// The name of the first cluster.
    #[arg(long = "cluster", value_name = "NAME", default_value = "main")]
    cluster_name: Name,
    /// Start the mesh from this backup. The CA's directory must be back in /etc/weft/ca.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["no_start", "root"])]
    restore: Option<PathBuf>,
    #[command(flatten)]
    prefixes: Prefixes,
    #[command(flatten)]
    cluster: ClusterOptions,
    #[command(flatten)]
    host: Host,
}

impl Setup {
    pub(crate) fn run(mut self) -> anyhow::Result<()> {
        let host = &self.host;
        host.check()?;
        let address = self.checked_address()?;
        let options = self.prefixes.of_mesh(self.mesh.to_string());
        let authorities = self.existing_authorities(&options)?;
        let restore = self
            .restore
            .as_deref()
            .map(backup::restore_request)
            .transpose()?;
        ensure!(
            restore.is_none() || !authorities.is_empty(),
            "--restore needs the CA of the backup's mesh: copy its directory to {}",
            host.path(CA).display()
        );
        let restored = restore
            .as_ref()
            .and_then(|it| agent_settings(&it.body, &host.path(CA), &self.cluster_name));
        self.cluster.restored = restored.clone().unwrap_or_default();
        let held = host.node_name(&authorities, &self.cluster_name)?;
        let node = self.cluster.node.name(held.as_deref())?;
        // On a later run the routes are the mesh's own.
        let is_new_here = authorities.is_empty() && host.is_this_machine();
        if let Some(prefix) = options.prefix4.filter(|_| is_new_here) {
            network::check_unused(prefix)?;
        }
        let leads = [address.clone()];
        let admin = std::path::absolute(host.path(ADMIN))?;
        let context = Context {
            leads: leads.to_vec(),
            credentials: Some(admin.clone()),
            ..Context::default()
        };
        let contexts = Contexts::read()?.with_new(self.mesh.as_str(), context)?;
        let mut settings = Settings::new(host);
        self.plan_lead(&mut settings, &address)?;
        let reached_at = address.socket_addr().map(|it| it.ip());
        self.cluster.plan(
            &mut settings,
            (&self.cluster_name, &node),
            &leads,
            reached_at,
        )?;
        settings.check()?;

        self.make_credentials(&options, &node)?;
        contexts.write()?;
        let start = settings.write()?;
        if host.starts() {
            let client = Leads::by_certificate(leads.to_vec(), admin);
            host.start(&[LEAD], start, || {
                let status: Status = client.ask(&ApiRequest::get("/v1/status"))?;
                ensure!(
                    status.level >= LEVEL,
                    "the lead has not initialised the mesh yet"
                );
                Ok(())
            })?;
            lead::end_first_start(host)?;
            let status: Status = client.ask(&ApiRequest::get("/v1/status"))?;
            // Before the node starts, which then gets its number and addresses back.
            let is_restored = status.mesh.is_some_and(|it| it.incarnation > 0);
            if restore.is_some() && is_restored {
                eprintln!(
                    "warning: the file was not restored, because this mesh has been restored before: weft restore FILE does it again"
                );
            } else if let Some(restore) = restore {
                backup::warn_of_missing_secrets(
                    &client
                        .ask(&restore)
                        .context("failed to restore the backup")?,
                );
                let file = host.path("agent.yaml");
                match &restored {
                    Some(lines) if fs::read_to_string(&file).is_ok_and(|it| it.contains(lines)) => {
                    }
                    Some(lines) => eprintln!(
                        "warning: {} is kept as it is. The old one had:{lines}",
                        file.display()
                    ),
                    None => eprintln!(
                        "warning: this backup has no host settings. If the old agent.yaml had accepts or takeover: false, put them into {} and restart weft-agent",
                        file.display()
                    ),
                }
            }
        } else {
            host.progress("start weft-lead first, and empty FIRST_START in lead.env once it runs");
        }
        let (mesh, cluster) = (&self.mesh, &self.cluster_name);
        host.start_node(
            &format!("{cluster}/{node}"),
            &[AGENT, NETMANAGER],
            &leads,
            start,
        )?;
        host.progress(&format!(
            "mesh {mesh} has its lead at {address}, and context {mesh} logs in as its admin\n\
             the key of its authority is {}: it controls the mesh, so back up that directory and keep it secret\n\
             to add a host: weft node join-string {cluster}",
            host.path(CA).join("ca.key").display()
        ));
        if reached_at.is_some_and(|it| host.is_this_machine() && network::is_leased(it)) {
            eprintln!(
                "warning: {address} is from DHCP. Hosts follow a change only while they are connected to this one: reserve the address, or repeat this command with --force and --address NAME"
            );
        }
        if !contexts.is_current(mesh.as_str()) {
            eprintln!(
                "warning: the new mesh's context is not the current one: weft context use {mesh}"
            );
        }
        let fields =
            serde_json::json!({ "mesh": mesh, "lead": address, "cluster": cluster, "node": node });
        host.print_result(fields)
    }

    fn checked_address(&self) -> anyhow::Result<HostPort> {
        let address = match &self.address {
            Some(address) => address.clone(),
            None => SocketAddr::new(network::default_address()?, LEAD_PORT).into(),
        };
        if !self.host.is_this_machine() {
            return Ok(address);
        }
        let resolved = runtime()?.block_on(address.resolve());
        let resolved = resolved.with_context(|| format!("--address {address} does not resolve"))?;
        ensure!(
            resolved
                .iter()
                .any(|it| !it.ip().is_loopback() && !it.ip().is_unspecified()),
            "--address {address} is {resolved:?} here, which no other host reaches: give an address of this host's network"
        );
        Ok(address)
    }

    /// The authorities of an earlier run, or none. Refuses a host that has parts of another mesh.
    fn existing_authorities(&self, options: &MeshOptions) -> anyhow::Result<BTreeSet<String>> {
        let (host, ca) = (&self.host, self.host.path(CA));
        let mut authorities = BTreeSet::new();
        if ca.join("mesh.json").exists() {
            let mesh = MeshFile::load(&ca.join("mesh.json"))?;
            let is_same = (&mesh.name, mesh.prefix4) == (&options.name, options.prefix4)
                && options.prefix6.is_none_or(|it| it == mesh.prefix6);
            ensure!(
                is_same,
                "{} holds a mesh of another name or other prefixes (see its mesh.json): repeat the options that it was set up with",
                ca.display()
            );
            authorities.extend(fingerprints_of_file(&ca.join("ca.crt"))?);
        } else {
            options.check()?;
        }
        for (dir, role) in [
            (LEAD, lead_role()),
            (ADMIN, admin_role()),
            (AGENT, self.agent_role()),
        ] {
            host.holder(dir, &authorities, |it| *it == role)?;
        }
        let data = host.below("var/lib/weft/lead");
        ensure!(
            !authorities.is_empty() || !data.join(DATABASE).exists(),
            "{} holds the data of another mesh: restore its /etc/weft to keep that mesh, or rename this directory and keep it",
            data.display()
        );
        Ok(authorities)
    }

    fn agent_role(&self) -> Role {
        let cluster = self.cluster_name.to_string();
        Role::Agent { cluster }
    }

    fn plan_lead(&self, settings: &mut Settings<'_>, address: &HostPort) -> anyhow::Result<()> {
        let listen = lead::listen_address(&self.host, address)?;
        let mut values = vec![
            ("NAME", LEAD_NAME.to_owned()),
            ("LISTEN", listen.to_string()),
        ];
        let has_started = self.host.path(LEAD).join("mesh.json").exists()
            && !settings.value(LEAD_ENV, "LISTEN")?.is_empty()
            && settings.value(LEAD_ENV, "FIRST_START")?.is_empty();
        if !has_started {
            let first = format!("--mesh /etc/weft/lead/mesh.json --peer {LEAD_NAME}={address}");
            values.push(("FIRST_START", first));
        }
        settings.env(LEAD_ENV, &values, &[("--advertise", address.to_string())])
    }

    /// Makes the authority and the certificates that are missing.
    fn make_credentials(&self, options: &MeshOptions, node: &str) -> anyhow::Result<()> {
        let [ca, lead] = [CA, LEAD].map(|it| self.host.path(it));
        let failed = |path: &Path| format!("failed to create {}", path.display());
        let etc = self.host.path("");
        fs::create_dir_all(&etc).with_context(|| failed(&etc))?;
        if !ca.join("mesh.json").exists() {
            let made = DirBuilder::new().recursive(true).mode(0o700).create(&ca);
            made.with_context(|| failed(&ca))?;
            authority::init(&ca, options)?;
        }
        lead::certify(&self.host, LEAD_NAME)?;
        let node = Role::Node {
            cluster: self.cluster_name.to_string(),
            node: node.to_owned(),
        };
        for (dir, role) in [(AGENT, self.agent_role()), (NODE, node)] {
            let (dir, mesh) = (self.host.path(dir), options.name.clone());
            if !dir.join("tls.crt").exists() {
                fs::create_dir_all(&dir).with_context(|| failed(&dir))?;
                signed_by_lead(&lead, &Identity { mesh, role })?.replace(&dir)?;
            }
        }
        Ok(())
    }
}

/// The lines of the old agent's file that a backup holds; `None` if it is too old for that, or lacks the cluster.
fn agent_settings(backup: &[u8], ca: &Path, cluster: &Name) -> Option<String> {
    let keys = authority::seal::backup_keys_of_ca(ca).unwrap_or_default();
    let decrypt = |it: &str| authority::seal::open_with_any(&keys, it);
    let text = control_state::backup::open(str::from_utf8(backup).ok()?, decrypt).ok()?;
    let (_, base) = control_state::backup::read(&text).ok()?;
    let cluster = base.clusters().with_host_settings(base.meta(), cluster)?;
    let mut hosts = cluster.nodes.values().map(|it| &it.report.host);
    let settings = hosts
        .find_map(|it| serde_json::from_str::<serde_json::Value>(&it.agent_settings).ok())
        .unwrap_or_default();
    let lines = ["accepts", "takeover"]
        .into_iter()
        .filter_map(|key| Some(format!("\n{key}: {}\n", settings.get(key)?)));
    Some(lines.collect())
}

fn lead_role() -> Role {
    let name = LEAD_NAME.to_owned();
    Role::Lead { name }
}

/// Credentials from the lead's issuer, so that they are renewed like those of a host that joins.
fn signed_by_lead(lead: &Path, identity: &Identity) -> anyhow::Result<Files> {
    let issuer = Issuer {
        dir: lead.to_owned(),
        name: LEAD_NAME.to_owned(),
        verifier: Credentials::load(lead)?.revoked(),
    };
    let made = KeyRequest::new(&identity.to_string())?;
    let now_ms = UNIX_EPOCH.elapsed()?.as_secs() * 1_000;
    Ok(Files {
        chain: issuer
            .sign(identity, &made.request, now_ms, now_ms)?
            .chain
            .into(),
        key: made.key.into(),
        authorities: issuer.authorities()?.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_without_a_port_gets_the_lead_s() {
        for (text, want) in [
            ("192.0.2.1", "192.0.2.1:7000"),
            ("2001:db8::1", "[2001:db8::1]:7000"),
            ("[2001:db8::1]:443", "[2001:db8::1]:443"),
            ("lead.example.com", "lead.example.com:7000"),
        ] {
            assert_eq!(lead_address(text).unwrap().to_string(), want);
        }
        assert!(lead_address("a b").is_err());
    }
}
