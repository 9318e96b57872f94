//! Certificates for ordinary HTTPS clients, which verify the address that they dial.
//!
//! Members of the mesh ask for [`SERVER_NAME`] and verify a role, so a lead's own certificate names no address. All other
//! clients get one that the lead's issuer signs on demand. It never takes a name from the client.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    net::IpAddr,
    sync::{Arc, Mutex, Once, PoisonError},
    time::{Duration, SystemTime},
};

use control_model::name::Name;
use netmanager_api::dial::HostPort;
use rustls::{
    ServerConfig,
    crypto::ring::default_provider,
    sign::{CertifiedKey, SingleCertAndKey},
};
use weft_identity::SERVER_NAME;
use weft_lead_leader::Lead;

use crate::options::Options;

/// The prefix of a name that stands for the addresses of a cluster's nodes.
pub const NODES_OF: &str = "nodes/";
/// Half of a certificate's lifetime.
const MAX_AGE: Duration = Duration::from_secs(180 * 86_400);
/// Keeps a certificate within a few KiB.
const MAX_NODE_ADDRESSES: usize = 256;
/// A wildcard listener has a certificate for each local address that is dialled.
const MAX_CERTIFICATES: usize = 32;

/// DNS names and IP addresses.
type Names = BTreeSet<String>;

pub(crate) struct ServerNames {
    lead: Arc<Lead>,
    configured: Names,
    /// A node port leads here from every node of these clusters.
    clusters: Vec<Name>,
    signed: Mutex<BTreeMap<Names, (Arc<CertifiedKey>, SystemTime)>>,
    warning: Once,
}

impl ServerNames {
    pub(crate) fn new(lead: Arc<Lead>, options: &Options) -> Self {
        let advertised = options
            .hosts
            .get(&options.name)
            .and_then(|it| it.parse::<HostPort>().ok());
        let mut configured =
            Names::from([SERVER_NAME, "localhost", "127.0.0.1", "::1"].map(str::to_owned));
        configured
            .extend(advertised.and_then(|it| Some(it.name()?.trim_end_matches('.').to_owned())));
        configured.extend(options.advertise.map(|it| it.ip().to_string()));
        configured.extend(
            options
                .tls_sans
                .iter()
                .chain(&options.console.hosts)
                .cloned(),
        );
        let of_nodes = configured.extract_if(.., |it| it.starts_with(NODES_OF));
        let clusters = of_nodes
            .filter_map(|it| it[NODES_OF.len()..].parse().ok())
            .collect();
        Self {
            clusters,
            lead,
            configured,
            signed: Mutex::default(),
            warning: Once::new(),
        }
    }

    /// For browsers, whose exception for a certificate would end with each new node.
    pub(crate) fn without_nodes(mut self) -> Self {
        self.clusters.clear();
        self
    }

    /// `tls` with a certificate for a connection to `local`; unchanged if the lead cannot sign.
    pub(super) fn configure(&self, tls: &Arc<ServerConfig>, local: IpAddr) -> Arc<ServerConfig> {
        let mut tls = tls.clone();
        match self.certificate(self.names(local)) {
            Ok(key) => Arc::make_mut(&mut tls).cert_resolver = Arc::new(SingleCertAndKey::from(key)),
            Err(error) => self.warning.call_once(|| {
                tracing::warn!(
                    %error,
                    help = "weft itself is not affected; give the lead an issuer with weft cert issue --issuer, see operations/clusters.md",
                    "clients such as curl cannot verify this lead by its address"
                );
            }),
        }
        tls
    }

    fn names(&self, local: IpAddr) -> Names {
        let mut names = self.configured.clone();
        names.insert(local.to_canonical().to_string());
        let own = self
            .lead
            .members()
            .into_iter()
            .filter(|it| it.name == self.lead.name);
        for own in own.filter(|_| self.lead.pod.borrow().is_some()) {
            let host = self.lead.host_of(&own);
            names.insert(
                host.name()
                    .map_or_else(|| own.address.ip().to_string(), str::to_owned),
            );
        }
        self.lead.replica.read(|base| {
            let clusters = self
                .clusters
                .iter()
                .filter_map(|it| base.clusters().get(it));
            let addresses = clusters
                .flat_map(|it| it.nodes.values())
                .flat_map(|it| &it.report.underlay);
            names.extend(addresses.take(MAX_NODE_ADDRESSES).map(ToString::to_string));
        });
        names
    }

    fn certificate(&self, names: Names) -> Result<Arc<CertifiedKey>, Box<dyn Error>> {
        let issuer = self.lead.issuer.get().ok_or("the lead has no issuer")?;
        let current = issuer.certificate();
        let mut signed = self.signed.lock().unwrap_or_else(PoisonError::into_inner);
        signed.retain(|_, (key, at)| {
            key.cert.last() == current.as_ref() && at.elapsed().is_ok_and(|age| age < MAX_AGE)
        });
        if let Some((key, _)) = signed.get(&names) {
            return Ok(key.clone());
        }
        let new = issuer.sign_server(names.iter().cloned().collect())?;
        let key = Arc::new(CertifiedKey::from_der(
            new.chain,
            new.key,
            &default_provider(),
        )?);
        if signed.len() >= MAX_CERTIFICATES {
            signed.clear();
        }
        signed.insert(names, (key.clone(), SystemTime::now()));
        Ok(key)
    }
}
