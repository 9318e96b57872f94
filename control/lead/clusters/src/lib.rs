//! A lead's services for clusters: agents' streams, joins, certificate renewals, calls to instances and relays'
//! announcements.
#![forbid(unsafe_code)]

mod agents;
mod call_service;
pub mod calls;
mod confinement;
mod delivery;
#[cfg(test)]
#[path = "../../leader/src/fixture.rs"]
mod fixture;
pub mod fleet;
mod grpc;
mod joins;
mod lost_history;
mod relays;
pub mod revoked;
pub mod rollout;
mod state;
mod transfers;
mod uploads;

use std::{
    sync::{Arc, atomic::Ordering},
    thread::available_parallelism,
};

use axum::{Router, extract::DefaultBodyLimit};
use control_api::{
    announce::{MAX_ANNOUNCEMENT, registry_server::RegistryServer},
    call::{call_door_server::CallDoorServer, relay_door_server::RelayDoorServer},
    join::{
        self, join_door_server::JoinDoorServer, membership_server::MembershipServer,
        renew_door_server::RenewDoorServer,
    },
    stream::{MESSAGE_LIMIT, lead_door_server::LeadDoorServer},
};
use tokio::sync::Semaphore;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_identity::Credentials;
use weft_lead_leader::Lead;

pub use crate::state::Clusters;
use crate::{joins::Renewals, lost_history::LeadStart};

impl Clusters {
    pub fn new(lead: Arc<Lead>, tasks: TaskTracker, shutdown: CancellationToken) -> Self {
        // Half of the processors stay free for Raft and the API.
        let turns = available_parallelism().map_or(1, |all| all.get().div_ceil(2));
        Self {
            start: LeadStart::of(&lead),
            lead,
            streams: Arc::default(),
            calls: Arc::default(),
            turns: Arc::new(Semaphore::new(turns)),
            credentials: Arc::default(),
            has_relay: Arc::default(),
            uploads: Arc::default(),
            tasks,
            shutdown,
        }
    }

    /// Enables relaying calls to agents that are connected to other leads.
    pub fn relay_with(&self, credentials: Arc<Credentials>) {
        self.credentials.get_or_init(|| credentials);
    }

    /// Tells agents that their nodes may use the leads as relays.
    pub fn offer_relay(&self) {
        self.has_relay.store(true, Ordering::Relaxed);
    }

    /// The gRPC services for agents, relays and other leads' calls.
    pub fn routes(&self) -> Router {
        let agents = LeadDoorServer::new(self.clone())
            .max_decoding_message_size(MESSAGE_LIMIT)
            .max_encoding_message_size(MESSAGE_LIMIT);
        let relays = RegistryServer::new(self.clone()).max_decoding_message_size(MAX_ANNOUNCEMENT);
        tonic::service::Routes::new(agents)
            .add_service(relays)
            .add_service(
                MembershipServer::new(joins::MembershipService(Renewals::new(self.lead.clone())))
                    .max_decoding_message_size(join::MESSAGE_LIMIT),
            )
            .add_service(RenewDoorServer::new(Renewals::new(self.lead.clone())))
            .add_service(CallDoorServer::new(self.clone()))
            .add_service(RelayDoorServer::new(self.clone()))
            .into_axum_router()
            .reset_fallback()
    }

    /// The gRPC service for clusters without a certificate.
    pub fn join_routes(&self) -> Router {
        let service = JoinDoorServer::new(joins::JoinService(self.lead.clone()))
            .max_decoding_message_size(join::MESSAGE_LIMIT)
            .max_encoding_message_size(join::MESSAGE_LIMIT);
        tonic::service::Routes::new(service)
            .into_axum_router()
            .reset_fallback()
            .layer(DefaultBodyLimit::max(join::MESSAGE_LIMIT))
    }
}
