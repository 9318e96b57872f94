//! Forwards the console's requests to one lead, and fails over to another.
//!
//! A request moves on after a broken connection or a 503. A health check notices a silent or partitioned lead, so a
//! request that is merely slow is not sent twice.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context, anyhow, ensure};
use axum::{
    body::{Body, to_bytes},
    extract::State,
    response::Response,
};
use bytes::Bytes;
use control_api::{
    http::{KEY, Status},
    line::change_time,
};
use futures::{StreamExt, future::select_ok, stream::FuturesUnordered};
use http::{
    HeaderMap, Request, StatusCode,
    header::{AUTHORIZATION, HeaderName},
    request::Parts,
};
use netmanager_api::dial::HostPort;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tonic::transport::Channel;
use weft_console::Denied;
use weft_lead::dial::{dial_by, dial_for, stream};

use crate::client::{Leads, RESPONSE_TIMEOUT, Refused, RequestAuth};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time that the current lead has to pass a health check before the others are checked too.
const HEAD_START: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Above every limit of the leads, which refuse with a better message.
const MAX_BODY_BYTES: usize = 64 << 20;
/// A larger body takes a connection of its own, so that no health check waits behind it.
const BULK_BYTES: usize = 64 << 10;
/// The headers that pass in either direction. The browser's credentials are not among them.
const FORWARDED: [&str; 5] = ["accept", "content-type", "prefer", "retry-after", KEY];
/// Routes that take a POST and change nothing.
const PREVIEWS: [&str; 2] = ["/v1/plan", "/v1/convert"];

pub(super) struct Proxy {
    leads: Leads,
    current: watch::Sender<HostPort>,
    /// The group's members, as of the last health check.
    members: Mutex<Vec<HostPort>>,
    connections: Mutex<Connections>,
}

#[derive(Default)]
struct Connections {
    /// The validity of the certificate that they present, which changes with a renewal.
    validity: Option<[u64; 2]>,
    by_address: BTreeMap<HostPort, Channel>,
}

impl Proxy {
    /// Fails unless a lead accepts the identity and can serve the console.
    pub(super) async fn connect(leads: Leads) -> anyhow::Result<Self> {
        leads.proof()?;
        let first = leads.leads.first().context("no lead address given")?;
        let proxy = Self {
            current: watch::Sender::new(first.clone()),
            leads,
            members: Mutex::default(),
            connections: Mutex::default(),
        };
        let lead = proxy.first_to_answer(&[]).await.map_err(|failures| {
            anyhow!("no lead can serve the console (weft diagnose checks addresses and credentials):\n  {}", failures.join("\n  "))
        })?;
        // Learns the members before the first request. The console also works without a quorum.
        let _ = proxy.check(&lead).await;
        proxy.current.send_replace(lead);
        Ok(proxy)
    }

    /// Keeps the current lead one that answers and has a quorum, if there is any.
    pub(super) async fn monitor(&self) -> Infallible {
        loop {
            sleep(CHECK_INTERVAL).await;
            let current = self.current.borrow().clone();
            let checks = self.candidates().into_iter().map(|lead| {
                let is_standby = lead != current;
                Box::pin(async move {
                    if is_standby {
                        sleep(HEAD_START).await;
                        self.probe(&lead).await?;
                    }
                    self.check(&lead).await.map(|()| lead)
                })
            });
            if let Ok((lead, _)) = select_ok(checks).await
                && lead != current
            {
                self.current.send_replace(lead);
            }
        }
    }

    fn candidates(&self) -> Vec<HostPort> {
        let mut all = self.leads.leads.clone();
        let members = self.members.lock().unwrap_or_else(PoisonError::into_inner);
        all.extend(
            members
                .iter()
                .filter(|it| self.leads.lab.is_none() && !self.leads.leads.contains(it))
                .cloned(),
        );
        all
    }

    /// Probes the leads not yet `tried`, all at once. Fails with a line for each.
    async fn first_to_answer(&self, tried: &[HostPort]) -> Result<HostPort, Vec<String>> {
        let mut probes = FuturesUnordered::new();
        for lead in self.candidates() {
            if !tried.contains(&lead) {
                probes.push(async move { (self.probe(&lead).await, lead) });
            }
        }
        let mut failures = Vec::new();
        while let Some((probed, lead)) = probes.next().await {
            match probed {
                Ok(()) => return Ok(lead),
                Err(error) => failures.push(format!("lead {lead}: {error:#}")),
            }
        }
        Err(failures)
    }

    async fn probe(&self, lead: &HostPort) -> anyhow::Result<()> {
        let caller = self.get(lead, "/v1/whoami").await;
        caller.map(drop)
    }

    async fn check(&self, lead: &HostPort) -> anyhow::Result<()> {
        let status: Status = serde_json::from_slice(&self.get(lead, "/v1/status").await?)?;
        // The membership has no token addresses, but leads usually share that port. TLS verifies the guess.
        let token_port = self.leads.certificate_file().is_none().then(|| lead.port());
        let members = status.members.into_iter().map(|mut member| {
            if let Some(port) = token_port {
                member.address.set_port(port);
            }
            HostPort::from(member.address)
        });
        *self.members.lock().unwrap_or_else(PoisonError::into_inner) = members.collect();
        ensure!(!status.stale, "the lead has no quorum");
        Ok(())
    }

    async fn get(&self, lead: &HostPort, path: &str) -> anyhow::Result<Bytes> {
        let request = Request::get(path).body(Bytes::new())?;
        within(PROBE_TIMEOUT, async {
            let (head, body) = self.send(lead, request).await?.into_parts();
            let body = to_bytes(body, MAX_BODY_BYTES).await?;
            ensure!(head.status.is_success(), Refused::new(&body));
            Ok(body)
        })
        .await
    }

    async fn send(&self, lead: &HostPort, mut request: Request<Bytes>) -> anyhow::Result<Response> {
        // Loaded for each request, because other tools refresh tokens and renew certificates.
        let auth = self.leads.proof()?;
        if let Some(bearer) = &auth.bearer {
            request.headers_mut().insert(AUTHORIZATION, bearer.clone());
        }
        let sent = stream(self.channel(lead, auth, request.body().len()), request).await;
        sent.map_err(|error| {
            anyhow!(
                "connection to the lead failed: {}",
                anyhow!(error).root_cause()
            )
        })
    }

    fn channel(&self, lead: &HostPort, auth: RequestAuth, upload: usize) -> Channel {
        if upload > BULK_BYTES {
            return dial_for(auth.tls, lead, upload);
        }
        let mut kept = self
            .connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if kept.validity != auth.lasts {
            kept.validity = auth.lasts;
            kept.by_address.clear();
        }
        let entry = kept.by_address.entry(lead.clone());
        entry.or_insert_with(|| dial_by(auth.tls, lead)).clone()
    }

    /// Completes when a lead other than `lead` next becomes the current one.
    async fn superseded(&self, lead: &HostPort) {
        let mut current = self.current.subscribe();
        while current.changed().await.is_ok() && *current.borrow() == *lead {}
    }

    async fn with_failover(&self, request: Request<Bytes>) -> Result<Response, Denied> {
        let may_repeat = may_repeat(&request);
        let limit =
            RESPONSE_TIMEOUT + Duration::from_secs(change_time(request.body().len()).as_secs());
        let mut lead = self.current.borrow().clone();
        let (mut tried, mut failures, mut unavailable) = (Vec::new(), Vec::new(), None);
        loop {
            let sent = tokio::select! {
                sent = within(limit, self.send(&lead, request.clone())) => sent,
                () = self.superseded(&lead), if may_repeat => Err(anyhow!("the console switched to another lead before this lead answered the request")),
            };
            match sent {
                Ok(response) if response.status() == StatusCode::SERVICE_UNAVAILABLE => {
                    unavailable = Some(response);
                }
                Ok(response) => {
                    let has_current_failed = tried.contains(&*self.current.borrow());
                    if has_current_failed {
                        self.current.send_replace(lead);
                    }
                    return Ok(response);
                }
                Err(error) => failures.push(format!("lead {lead}: {error:#}")),
            }
            if !may_repeat {
                failures.push(
                    "the change may have been made, and is not retried without an Idempotency-Key"
                        .to_owned(),
                );
                break;
            }
            tried.push(lead);
            lead = self.current.borrow().clone();
            if tried.contains(&lead) {
                match self.first_to_answer(&tried).await {
                    Ok(next) => lead = next,
                    Err(more) => {
                        failures.extend(more);
                        break;
                    }
                }
            }
        }
        let error = format!("no lead served the request: {}", failures.join("; "));
        unavailable.ok_or(Denied::new(StatusCode::SERVICE_UNAVAILABLE, error))
    }
}

/// The handler of `/v1/*`. It buffers the request for retries, and streams the response.
pub(super) async fn forward(
    State(proxy): State<Arc<Proxy>>,
    head: Parts,
    body: Body,
) -> Result<Response, Denied> {
    let body = to_bytes(body, MAX_BODY_BYTES).await.map_err(|error| {
        Denied::new(
            StatusCode::BAD_REQUEST,
            format!("failed to read the request body: {error}"),
        )
    })?;
    let mut request = Request::new(body);
    *request.headers_mut() = forwarded(&head.headers);
    *request.method_mut() = head.method;
    *request.uri_mut() = head.uri;
    let (head, body) = proxy.with_failover(request).await?.into_parts();
    let mut response = Response::new(body);
    *response.status_mut() = head.status;
    *response.headers_mut() = forwarded(&head.headers);
    Ok(response)
}

fn forwarded(headers: &HeaderMap) -> HeaderMap {
    let passes = |name: &HeaderName| FORWARDED.iter().any(|it| name == it);
    let kept = headers.iter().filter(|(name, _)| passes(name));
    kept.map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

fn may_repeat<B>(request: &Request<B>) -> bool {
    request.method().is_safe()
        || request.headers().contains_key(KEY)
        || PREVIEWS.contains(&request.uri().path())
}

async fn within<T>(
    limit: Duration,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let result = timeout(limit, work).await;
    result.map_err(|_| anyhow!("no response within {limit:?} from the lead"))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_repeated_only_under_its_key() {
        for (request, want) in [
            (Request::get("/v1/status"), true),
            (Request::post("/v1/plan?limit=1"), true),
            (Request::post("/v1/applications"), false),
            (Request::delete("/v1/applications/a/b"), false),
            (Request::post("/v1/applications").header(KEY, "k"), true),
        ] {
            let request = request.body(()).unwrap();
            assert_eq!(may_repeat(&request), want, "{request:?}");
        }
    }
}
