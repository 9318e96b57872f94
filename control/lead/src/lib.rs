//! A lead: one member of the Raft group that holds the Knowledge Base.
//!
//! This crate opens the listeners and assembles the crates below. Each may depend only on those after it.
//!
//! | crate | contents |
//! |---|---|
//! | `users` | the control API, watches, idempotency keys |
//! | `clusters` | agents' streams, node tables, joins, calls to instances |
//! | `access` | authentication, authorisation, limits, error responses, TLS clients |
//! | `leader` | requests to the leader, the control loop, membership, leases |
//! | `authority` | the certificate authority |
//!
//! control-state defines the effect of a change; these crates get it into the log and its consequences out.
#![forbid(unsafe_code)]

mod console;
mod descriptors;
mod error;
#[cfg(feature = "fuzzed")]
pub mod fuzzed;
mod health;
mod listener;
mod options;
mod own_address;
mod pod;
mod replacement;
mod running;

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use control_raft::DataDir;
pub use control_raft::{
    Boxed, Clock, Compaction, Damaged, DiskError, Flaw, Full, RecoverError, Recovery, Space,
    StartError, Storage, Survivor, Timers, Wire, Work, WorkerPool, World, examine,
};
use control_state::meta::Mesh;
use netmanager_api::beat;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use weft_identity::{Credentials, Role};
pub use weft_lead_access::{dial, limits::REQUESTS, oidc::OidcError, shares::Share};
use weft_lead_access::{
    dial::Connections,
    limits::{self, Limits},
    oidc::Provider,
};
pub use weft_lead_authority as authority;
use weft_lead_authority::MeshFile;
use weft_lead_leader::{founders, lifecycle::until};
pub use weft_lead_leader::{join::Join, lifecycle::Settings};
use weft_relay::{Relay, RelayThread};

use crate::{
    console::CertificateResolver,
    listener::{Listener, joins::JoinListener, server_names::ServerNames},
    own_address::OwnAddress,
};
pub use crate::{
    error::LeadError,
    listener::server_names::NODES_OF,
    options::{CertificateFiles, ConsoleOptions, Options},
    pod::PodOptions,
    replacement::Replacement,
    running::Running,
};

/// A lead's database, in its folder.
pub const DATABASE: &str = control_raft::FILE;

/// Runs a lead until `shutdown`, at which a leader first transfers its leadership.
///
/// # Errors
/// When something it needs is missing or wrong (nothing runs then), or when the disk fails later.
pub async fn run(options: Options, shutdown: CancellationToken) -> Result<(), LeadError> {
    // Before it listens, so that leads which start together do not wait for each other's answers.
    tokio::select! {
        checked = check_first_start(&options) => checked?,
        () = shutdown.cancelled() => return Ok(()),
    }
    let api = listen(options.listen)?;
    let listeners = Listeners {
        api,
        tokens: options.tokens.map(listen).transpose()?,
        metrics: options.metrics.map(listen).transpose()?,
        health: options.health.map(listen).transpose()?,
    };
    let stop = Stop {
        graceful: shutdown,
        ..Stop::default()
    };
    serve(options, listeners, stop).await
}

/// Refuses to found a group again in which this lead has run.
async fn check_first_start(options: &Options) -> Result<(), LeadError> {
    if options.peers.len() < 2 || options.data.join(control_raft::FILE).exists() {
        return Ok(());
    }
    let credentials = load_credentials(options)?;
    let wire = Arc::new(Connections::new(Arc::new(credentials)));
    match founders::witness(&options.name, &options.peers, wire).await {
        Some(witness) => Err(LeadError::LostData {
            witness,
            replacement: Box::new(Replacement::new(options, BTreeMap::new()).without_data()),
        }),
        None => Ok(()),
    }
}

fn load_credentials(options: &Options) -> Result<Credentials, LeadError> {
    Credentials::load(&options.credentials).map_err(|source| LeadError::Credentials {
        dir: options.credentials.clone(),
        source,
    })
}

fn listen(address: SocketAddr) -> Result<TcpListener, LeadError> {
    weft_relay::listen(address).map_err(|source| LeadError::Listen { address, source })
}

/// Sockets that listen already.
#[derive(Debug)]
pub struct Listeners {
    /// For users, agents and leads, by their certificates.
    pub api: TcpListener,
    /// For users by tokens.
    pub tokens: Option<TcpListener>,
    /// For scrapers.
    pub metrics: Option<TcpListener>,
    /// For readiness probes.
    pub health: Option<TcpListener>,
}

/// The two ways to stop a lead.
#[derive(Clone, Debug, Default)]
pub struct Stop {
    /// A leader first transfers its leadership, which spares the group an election timeout.
    pub graceful: CancellationToken,
    pub immediate: CancellationToken,
}

/// Runs a lead on sockets that listen already.
///
/// # Errors
/// As [`run`].
pub async fn serve(options: Options, listeners: Listeners, stop: Stop) -> Result<(), LeadError> {
    let shutdown = stop.immediate;
    let connections = descriptors::raise(options.relay.map_or(0, |it| it.connections))?;
    let bad_credentials = |source| LeadError::Credentials {
        dir: options.credentials.clone(),
        source,
    };
    let own_options = options.clone();
    let credentials = Credentials::load(&options.credentials).map_err(bad_credentials)?;
    let mesh = check(&options, &credentials)?;
    let oidc = options.oidc.as_deref().map(Provider::load).transpose()?;
    let tls = listener::tls(&credentials).map_err(bad_credentials)?;
    let mut tls_for_tokens = listener::tls_for_tokens(&credentials).map_err(bad_credentials)?;
    let site = console::site(&options);
    let install = |files| CertificateResolver::install(files, Arc::make_mut(&mut tls_for_tokens));
    let resolver = options.console.certificate.map(install).transpose()?;
    let tls_for_joins = listener::joins::tls(&credentials).map_err(bad_credentials)?;
    let tls_for_renewals = credentials
        .server_for_renewals(&[control_api::join::RENEW_ALPN], options.renew_expired_for);
    let tls_for_renewals = tls_for_renewals.map_err(bad_credentials)?;
    let mut relay = None;
    if let Some(mut limits) = options.relay {
        limits.connections = connections.relay;
        let server = Relay::new(&credentials, limits).map_err(bad_credentials)?;
        let thread = RelayThread::spawn(server).await;
        relay = Some(Arc::new(thread.map_err(LeadError::Relay)?));
    }
    let (revoked, following) = (credentials.revoked(), credentials.follow(beat::sleep));
    let credentials = Arc::new(credentials);
    let database = options.data.join(control_raft::FILE);
    let storage = Arc::new(DataDir(options.data));
    let world = World {
        storage: storage.clone(),
        wire: Arc::new(Connections::new(credentials.clone())),
        clock: Clock::default(),
        aside: WorkerPool::default(),
    };
    let own = options.advertise.unwrap_or(options.listen);
    let settings = Settings {
        name: options.name.clone(),
        peers: options.peers,
        join: Join {
            leads: options.join,
            advertised: Some(own),
        },
        timers: options.timers,
        compaction: Compaction::default(),
        reserve: options.reserve,
        mesh,
    };
    let running = tokio::select! {
        running = Running::start(settings, world, shutdown.clone()) => running.map_err(|error| {
            LeadError::from(error).with(|| Replacement::new(&own_options, control_raft::members_in(storage)))
        })?,
        () = shutdown.cancelled() => return Ok(()),
        () = stop.graceful.cancelled() => return Ok(()),
    };
    tracing::info!(name = options.name, listen = %options.listen, "lead started");
    running.follow_revocations(revoked.clone());
    running.sign_with(options.credentials, revoked.clone());
    running.clusters.relay_with(credentials.clone());
    running
        .clusters
        .keep_uploads(database.with_file_name("uploads"));
    running.clusters.follow_transfers();
    running.keep_backups(database.with_file_name("backups"));
    let own = OwnAddress {
        advertised: own,
        listen: options.listen,
        marker: database.with_file_name("local-address"),
    };
    running.follow_moves(own, options.hosts, options.pod);
    running.publish_shares(&own_options);
    if own_options.peers.len() > 1 {
        running.announce_founder();
    }
    running.step_down_at(stop.graceful);
    if let Some(listener) = listeners.health {
        running.serve_health(listener);
    }
    let end = shutdown.clone();
    let following = async move { end.run_until_cancelled(following).await };
    running.tasks.spawn(following);
    if let Some(resolver) = resolver {
        let end = shutdown.clone();
        let reloading = async move { end.run_until_cancelled(resolver.follow()).await };
        running.tasks.spawn(reloading);
    }
    if let Some(listener) = listeners.metrics {
        running.export(listener, credentials, database.clone(), relay.clone());
    }
    let only = own_options
        .pod
        .as_ref()
        .and_then(|it| it.shares_only_with.as_ref());
    let shares = weft_lead_access::shares::narrowed(&options.shares, only, None);
    let limits = Arc::new(Limits::new(options.requests_per_second).sharing(shares));
    let names = || ServerNames::new(running.lead.clone(), &own_options);
    let acceptor = Listener {
        listener: listeners.api,
        names: Some(names()),
        tls,
        revoked: Some(revoked),
        routes: running.routes(),
        joins: Some(JoinListener::new(
            tls_for_joins,
            running.clusters.join_routes(),
        )),
        renewals: Some(tls_for_renewals),
        relay: relay.map(|thread| running.offer_relay(thread)),
        connections: connections.main,
        strangers: limits::STRANGERS,
        limits: limits.clone(),
        admission: Arc::default(),
    };
    let reporting = acceptor.admission.clone().report(running.lead.clone());
    running.tasks.spawn(until(shutdown.clone(), reporting));
    running.tasks.spawn(acceptor.serve(shutdown.clone()));
    if let Some(listener) = listeners.tokens {
        let acceptor = Listener {
            listener,
            tls: tls_for_tokens,
            names: own_options
                .console
                .certificate
                .is_none()
                .then(|| names().without_nodes()),
            revoked: None,
            routes: running.token_routes(oidc, site, options.console.assets),
            joins: None,
            renewals: None,
            relay: None,
            connections: listener::CONNECTIONS_BY_TOKEN,
            strangers: limits::STRANGERS_BY_TOKEN,
            limits,
            admission: Arc::default(),
        };
        running.tasks.spawn(acceptor.serve(shutdown));
    }
    let ended = running.run().await;
    if matches!(ended, Err(LeadError::Removed { .. }))
        && own_options.pod.is_some()
        && !own_options.join.is_empty()
    {
        pod::set_aside(&database);
    }
    ended.map_err(|error| error.with(|| Replacement::new(&own_options, running.members())))
}

/// Checks the options against each other, and returns the mesh for a first start.
fn check(options: &Options, credentials: &Credentials) -> Result<Option<Mesh>, LeadError> {
    let identity = &credentials.identity;
    let is_it = matches!(&identity.role, Role::Lead { name } if *name == options.name);
    if !is_it {
        return Err(LeadError::OtherRole {
            found: identity.to_string(),
            name: options.name.clone(),
        });
    }
    let advertised = options.advertise.unwrap_or(options.listen);
    if let Some(listed) = options
        .peers
        .get(&options.name)
        .filter(|it| **it != advertised)
    {
        return Err(LeadError::OtherAddress {
            name: options.name.clone(),
            listed: *listed,
            advertised,
        });
    }
    let Some(path) = &options.mesh else {
        return Ok(None);
    };
    let file = MeshFile::load(path)?;
    if file.name != identity.mesh {
        return Err(LeadError::OtherMesh {
            file: file.name,
            certificate: identity.mesh.clone(),
        });
    }
    Ok(Some(Mesh {
        name: file.name,
        prefix6: file.prefix6,
        prefix4: file.prefix4,
        seed: file.seed,
        incarnation: 0,
        lease_ms: u64::try_from(options.lease.as_millis()).unwrap_or(u64::MAX),
    }))
}
