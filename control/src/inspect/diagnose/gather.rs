//! Takes the snapshot. Each lead is asked on its own and at the same time, so a silent one delays no other.

use std::{
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::Context;
use control_api::{
    fleet::Fleet,
    http::{Lead, List, Node, Service, Status},
    rollout::Rollout,
};
use futures::future::join_all;
use http::StatusCode;
use netmanager_api::dial::HostPort;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use tonic::transport::Channel;
use weft_identity::fingerprint;
use weft_lead::dial::{dial_by, exchange};
use x509_parser::{parse_x509_certificate, time::ASN1Time};

use super::{
    failure::{Failure, FailureKind},
    snapshot::{
        Certificate, Fetched, LocalCredentials, MeshView, Origin, Probe, Reply, Snapshot,
        waiting_applications,
    },
};
use crate::client::{ApiRequest, Leads, RequestAuth, explain};

/// Limit on the addresses that are taken from the membership; far above the size of any group.
const MAX_MEMBERS: usize = 32;
/// A rejected certificate shows its TLS alert in about half of the attempts, and a bare close in the others.
const RETRIES_AFTER_CLOSE: usize = 4;

/// A connection to one lead.
pub(super) struct LeadClient<'a> {
    auth: &'a RequestAuth,
    channel: Channel,
    timeout: Duration,
    /// True while the lead reaches a majority, so that consistent reads are worth their wait.
    has_quorum: bool,
}

impl LeadClient<'_> {
    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        let request = self.auth.request(&ApiRequest::get(path));
        let request = request.map_err(|error| Failure::of_error(error.as_ref()))?;
        let late = format!("no answer within {:?}", self.timeout);
        let (status, body) = timeout(self.timeout, exchange(self.channel.clone(), request))
            .await
            .map_err(|_| Failure::new(FailureKind::Timeout, &late))?
            .map_err(|error| Failure::of_error(&*error))?;
        if !status.is_success() {
            return Err(failure_of(status, &body));
        }
        serde_json::from_slice(&body).map_err(|error| {
            let detail =
                format!("failed to parse the response, possibly from another version: {error}");
            Failure::new(FailureKind::Other, &detail)
        })
    }

    /// Reads consistently if possible, and else the lead's own state.
    pub(super) async fn read<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        if self.has_quorum
            && let Ok(answer) = self.get(path).await
        {
            return Ok(answer);
        }
        let separator = if path.contains('?') { '&' } else { '?' };
        self.get(&format!("{path}{separator}consistent=false"))
            .await
    }

    /// The rollouts that may wait for a container runtime.
    async fn rollouts(&self, nodes: &Fetched<Node>, services: &Fetched<Service>) -> Vec<Rollout> {
        let waiting = waiting_applications(nodes, services).into_iter();
        let paths: Vec<_> = waiting.map(|it| format!("/v1/rollouts/{it}")).collect();
        let reads = paths.iter().map(|path| self.read::<Rollout>(path));
        join_all(reads).await.into_iter().flatten().collect()
    }

    /// The second request has no handshake in it and waits for no leader, so its round trip bounds the clocks closely.
    async fn reply(&self) -> Result<Reply, Failure> {
        let status = self.get("/v1/status").await?;
        let sent_ms = now_ms();
        let leads = self.get::<List<Lead>>("/v1/leads?consistent=false").await;
        Ok(Reply {
            status,
            leads: leads.map(|it| it.items).unwrap_or_default(),
            sent_ms,
            received_ms: now_ms(),
        })
    }

    async fn probe(&mut self, address: String, origin: Origin) -> Probe {
        let mut outcome = self.reply().await;
        for _ in 0..RETRIES_AFTER_CLOSE {
            if outcome
                .as_ref()
                .is_err_and(|it| it.kind == FailureKind::Closed)
            {
                outcome = self.reply().await;
            }
        }
        self.has_quorum = outcome.as_ref().is_ok_and(|reply| !reply.status.stale);
        Probe {
            address,
            origin,
            outcome,
        }
    }
}

/// Classifies a response other than 2xx.
fn failure_of(status: StatusCode, body: &[u8]) -> Failure {
    let kind = match status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => FailureKind::Denied,
        _ => FailureKind::Other,
    };
    Failure::new(kind, &format!("{} {}", status.as_u16(), explain(body)))
}

fn now_ms() -> u64 {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

/// Returns the snapshot, and the connection to the lead whose view it holds. `timeout` applies to each request.
/// If `is_brief`, the report will list no healthy path.
pub(super) async fn snapshot<'a>(
    leads: &Leads,
    auth: &'a anyhow::Result<RequestAuth>,
    (timeout, selector, is_brief): (Duration, Option<&weft_explain::select::Selector>, bool),
) -> (Snapshot, Option<LeadClient<'a>>) {
    let mut snapshot = Snapshot {
        now_ms: now_ms(),
        local: local_credentials(leads),
        probes: Vec::new(),
        mesh: None,
    };
    let auth = match auth {
        Ok(auth) => auth,
        Err(error) => {
            snapshot.local.error = Some(format!("{error:#}"));
            return (snapshot, None);
        }
    };
    let ask = async |address: HostPort, origin| {
        let mut client = LeadClient {
            auth,
            channel: dial_by(auth.tls.clone(), &address),
            timeout,
            has_quorum: false,
        };
        (client.probe(address.to_string(), origin).await, client)
    };
    let named = leads.leads.iter().map(|it| ask(it.clone(), Origin::User));
    let (mut probes, mut clients): (Vec<_>, Vec<_>) = join_all(named).await.into_iter().unzip();
    // The membership has the addresses for certificates; tokens are taken at other ports.
    if auth.bearer.is_none() && leads.lab.is_none() {
        let others = unasked(&probes).into_iter();
        for (probe, client) in join_all(others.map(|it| ask(it, Origin::Membership))).await {
            probes.push(probe);
            clients.push(client);
        }
    }
    let best = best_informed(&probes).map(|(at, status)| (clients.swap_remove(at), status.clone()));
    snapshot.probes = probes;
    let Some((client, status)) = best else {
        return (snapshot, None);
    };
    let (leads, clusters, nodes, services, loads, losses, drops, problems, fleets) = tokio::join!(
        client.read("/v1/leads"),
        client.read("/v1/clusters"),
        client.read(if is_brief {
            "/v1/nodes?notable=true"
        } else {
            "/v1/nodes"
        }),
        // A selector finds the services of its clusters among all.
        client.read(selector.map_or("/v1/services?notable=true", |_| "/v1/services")),
        client.read("/v1/loads?notable=true"),
        client.read("/v1/losses"),
        client.read("/v1/drops"),
        client.read("/v1/problems"),
        client.read::<List<Fleet>>("/v1/fleets"),
    );
    let rollouts = client.rollouts(&nodes, &services).await;
    snapshot.mesh = Some(MeshView {
        fleets: fleets.map(|it| it.items).unwrap_or_default(),
        status,
        leads,
        clusters,
        nodes,
        services,
        loads,
        losses,
        drops,
        problems,
        rollouts,
    });
    (snapshot, Some(client))
}

/// Prefers a lead that reaches a majority, then the leader, then the newest state; returns its position too.
fn best_informed(probes: &[Probe]) -> Option<(usize, &Status)> {
    let all = probes.iter().enumerate();
    let answers = all.filter_map(|(at, it)| Some((at, &it.outcome.as_ref().ok()?.status)));
    answers.max_by_key(|(_, it)| {
        let is_leader = !it.stale && it.leader.as_ref() == Some(&it.lead);
        (!it.stale, is_leader, it.applied_index)
    })
}

/// The addresses of the members that have not answered and were not tried there.
fn unasked(probes: &[Probe]) -> Vec<HostPort> {
    let members = best_informed(probes).into_iter();
    let members = members.flat_map(|(_, status)| &status.members);
    let unasked = members.filter(|member| {
        !probes.iter().any(|probe| {
            let reply = probe.outcome.as_ref();
            probe.address == member.address.to_string()
                || reply.is_ok_and(|it| it.status.lead == member.name)
        })
    });
    unasked
        .take(MAX_MEMBERS)
        .map(|it| it.address.into())
        .collect()
}

fn local_credentials(leads: &Leads) -> LocalCredentials {
    let read = || -> anyhow::Result<_> {
        let own = leads.certificate_file().map(|path| certificates(&path));
        Ok(LocalCredentials {
            certificate: own.transpose()?.into_iter().flatten().next(),
            authorities: certificates(&leads.ca_file())?,
            error: None,
        })
    };
    read().unwrap_or_else(|error| LocalCredentials {
        error: Some(format!("{error:#}")),
        ..LocalCredentials::default()
    })
}

/// Parses a PEM file without verifying it, since an expired certificate is what the checks look for.
fn certificates(path: &Path) -> anyhow::Result<Vec<Certificate>> {
    let ms = |at: ASN1Time| u64::try_from(at.timestamp()).map_or(0, |it| it.saturating_mul(1_000));
    let read = || -> anyhow::Result<_> {
        let mut all = Vec::new();
        for der in CertificateDer::pem_file_iter(path)? {
            let der = der?;
            let (_, parsed) = parse_x509_certificate(&der)?;
            all.push(Certificate {
                subject: parsed.subject().to_string(),
                fingerprint: fingerprint(&der),
                starts_ms: ms(parsed.validity().not_before),
                ends_ms: ms(parsed.validity().not_after),
            });
        }
        Ok(all)
    };
    read().with_context(|| format!("failed to read {}", path.display()))
}
