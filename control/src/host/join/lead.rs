//! The lead on a host: for `weft setup`, and for `weft node join` with a string that makes one.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use control_api::{
    http::{Lead, LeadAdded, LeadRequest, List},
    join::JoinString,
};
use control_model::name::Name;
use netmanager_api::dial::{HostPort, HostPortError};
use weft_agent::certificates::join::fetch_sealed_ca;
use weft_identity::{Role, fingerprints_of_file};
use weft_lead::{
    DATABASE,
    authority::{self, Lifetime, MeshFile, seal},
};

use super::{
    host::{Host, LEAD},
    network,
    settings::{LEAD_ENV, Settings},
};
use crate::{
    client::{
        ApiRequest, Leads,
        context::{Context, Contexts},
        runtime, settled,
    },
    credentials::{ADMIN, admin_role},
};

pub(crate) const LEAD_PORT: u16 = 7000;
/// Directories in `/etc/weft`.
pub(crate) const CA: &str = "ca";

pub(crate) fn lead_address(text: &str) -> Result<HostPort, HostPortError> {
    match text.parse::<IpAddr>() {
        Ok(ip) => Ok(SocketAddr::new(ip, LEAD_PORT).into()),
        Err(_) => text
            .parse()
            .or_else(|_| format!("{text}:{LEAD_PORT}").parse()),
    }
}

/// The address to listen on for a lead at `address`, which may be a public one that no interface has.
pub(crate) fn listen_address(host: &Host, address: &HostPort) -> anyhow::Result<SocketAddr> {
    let everywhere = match address.socket_addr() {
        Some(SocketAddr::V4(_)) => IpAddr::from([0; 4]),
        _ => network::wildcard(),
    };
    let listen = SocketAddr::new(everywhere, address.port());
    host.check_port(LEAD, listen, "--address")?;
    Ok(listen)
}

/// Issues the certificates of the lead and the admin that are missing. They last long, since the CA's key lies beside them.
pub(crate) fn certify(host: &Host, name: &str) -> anyhow::Result<()> {
    let [ca, admin, lead] = [CA, ADMIN, LEAD].map(|it| host.path(it));
    if !admin.join("tls.crt").exists() {
        authority::issue_for(&ca, admin_role(), &admin, Lifetime::Long)?;
    }
    if !lead.join("issuer.crt").exists() {
        authority::delegate_for(&ca, name, &lead, Lifetime::Long)?;
    }
    let mesh_file = lead.join("mesh.json");
    fs::copy(ca.join("mesh.json"), &mesh_file)
        .with_context(|| format!("failed to create {}", mesh_file.display()))?;
    Ok(())
}

/// Empties `FIRST_START`: a lead that loses its disk must not start as its old self.
pub(crate) fn end_first_start(host: &Host) -> anyhow::Result<()> {
    let mut settings = Settings::new(host);
    settings.set(LEAD_ENV, "FIRST_START", "")?;
    settings.write().map(drop)
}

#[derive(Debug, Args)]
pub(super) struct LeadOptions {
    /// For a string that makes a lead: the IP address or name at which all other hosts reach this one, with the lead's port if
    /// it is not 7000; defaults to this host's address on the way to the leads.
    #[arg(long, value_name = "HOST[:PORT]", value_parser = lead_address)]
    address: Option<HostPort>,
    /// For such a string: a lead that is gone for good, and leaves once this one votes. One with this host's name or address is
    /// replaced anyway.
    #[arg(long, value_name = "LEAD")]
    replaces: Option<Name>,
}

/// A lead whose settings are checked, and not written yet.
pub(super) struct NewLead<'a> {
    settings: Settings<'a>,
    join: &'a JoinString,
    request: LeadRequest,
}

impl LeadOptions {
    pub(super) fn check_string(&self, makes_lead: bool) -> anyhow::Result<()> {
        ensure!(
            makes_lead || self.address.is_none() && self.replaces.is_none(),
            "--address and --replaces are for a lead: make the string with weft node join-string --as-lead"
        );
        Ok(())
    }

    pub(super) fn plan<'a>(
        &self,
        host: &'a Host,
        join: &'a JoinString,
        node: &str,
    ) -> anyhow::Result<NewLead<'a>> {
        let name = match host.holder(LEAD, &join.authorities, |it| {
            matches!(it, Role::Lead { .. })
        })? {
            Some(Role::Lead { name }) => name,
            _ => node.to_owned(),
        };
        host.holder(ADMIN, &join.authorities, |it| *it == admin_role())?;
        let trusted = host.path(CA).join("ca.crt");
        ensure!(
            !trusted.exists()
                || fingerprints_of_file(&trusted)?
                    .iter()
                    .any(|it| join.authorities.contains(it)),
            "{} is the CA of another mesh: rename its directory and keep it",
            trusted.display()
        );
        let address = match &self.address {
            Some(address) => address.clone(),
            None => {
                let reached = runtime()?
                    .block_on(network::first_reachable(&join.leads))
                    .ok();
                SocketAddr::new(reached.context("this host reaches no lead without a proxy, as a lead must: open TCP port 7000 between the leads")?.1, LEAD_PORT).into()
            }
        };
        let values = [
            ("NAME", name.clone()),
            ("LISTEN", listen_address(host, &address)?.to_string()),
        ];
        let mut settings = Settings::new(host);
        settings.env(LEAD_ENV, &values, &[("--advertise", address.to_string())])?;
        settings.check()?;
        let request = LeadRequest {
            name,
            address,
            replaces: self.replaces.clone().map(Into::into),
        };
        Ok(NewLead {
            settings,
            join,
            request,
        })
    }
}

impl NewLead<'_> {
    /// Fetches the CA, joins the group, and waits until the lead votes.
    pub(super) fn start(self, ca_key: &str) -> anyhow::Result<()> {
        let Self {
            settings,
            join,
            mut request,
        } = self;
        let (host, name) = (settings.host, request.name.clone());
        let ca = host.path(CA);
        // Fetched in any case, which spends the string.
        let sealed = runtime()?.block_on(fetch_sealed_ca(join));
        if !ca.join("mesh.json").exists() {
            seal::unseal_ca(&sealed?, ca_key, &ca)?;
        }
        certify(host, &name)?;
        let admin = std::path::absolute(host.path(ADMIN))?;
        let client = Leads::by_certificate(join.leads.clone(), admin.clone());
        let context = Context {
            leads: join.leads.clone(),
            credentials: Some(admin),
            ..Context::default()
        };
        if let Err(error) = Contexts::read().and_then(|it| {
            it.with_new(&MeshFile::load(&ca.join("mesh.json"))?.name, context)?
                .write()
        }) {
            eprintln!("warning: failed to make a context for the mesh: {error:#}");
        }
        let list = || {
            client
                .ask::<List<Lead>>(&ApiRequest::get("/v1/leads"))
                .map(|it| it.items)
        };
        let members = list()?;
        let has_data = host.below("var/lib/weft/lead").join(DATABASE).exists();
        let namesake = members
            .iter()
            .filter(|it| it.name == name)
            .max_by_key(|it| it.id);
        let is_here = |it: &Lead| {
            HostPort::from(it.address) == request.address
                || it.advertised == Some(request.address.to_string())
        };
        let id = match namesake {
            Some(own)
                if has_data && (is_here(own) || !own.answers)
                    || own.role == "learner" && is_here(own) =>
            {
                own.id
            }
            Some(other) if other.answers => bail!(
                "lead {name} runs at {}: stop it first, or join this host under another --name",
                other.address
            ),
            None if has_data => bail!(
                "/var/lib/weft/lead holds the data of a lead that is no member: rename that directory, and repeat this command"
            ),
            _ => {
                let dead = namesake.or(members.iter().find(|it| is_here(it) && !it.answers));
                request.replaces = request.replaces.take().or(dead.map(|it| it.name.clone()));
                let ask = ApiRequest::post("/v1/leads").json(&request)?;
                client.ask::<LeadAdded>(&ask)?.id
            }
        };
        let mut start = settings.write()?;
        if !has_data {
            let others = members.iter().filter(|it| it.answers && it.name != name);
            let others: Vec<_> = others
                .map(|it| format!("{}={}", it.name, it.host()))
                .collect();
            let mut settings = Settings::new(host);
            settings.set(
                LEAD_ENV,
                "FIRST_START",
                &format!("--join {}", others.join(",")),
            )?;
            start = start.max(settings.write()?);
        }
        if !host.starts() {
            host.progress("start weft-lead, and empty FIRST_START in lead.env once it runs");
            return Ok(());
        }
        let count = host.start(&[LEAD], start, || {
            let members = list()?;
            ensure!(
                settled(&members, id) && members.iter().any(|it| it.id == id && it.answers),
                "lead {name} does not vote yet: the other leads must reach {}",
                request.address
            );
            Ok(members.len())
        })?;
        end_first_start(host)?;
        host.progress(&format!(
            "lead {name} votes, in a group of {count}; the key of the CA is in {}: keep it secret",
            ca.display()
        ));
        if count.is_multiple_of(2) {
            eprintln!(
                "warning: {count} leads tolerate no more failures than {}: add another, or remove one that is gone (weft lead list)",
                count - 1
            );
        }
        Ok(())
    }
}
