//! One TCP connection to a ready instance of a service.

use std::{num::NonZeroU16, sync::Arc};

use axum::{
    Extension,
    body::Body,
    extract::{Path, Query, State, rejection::QueryRejection},
    response::{IntoResponse, Response},
};
use control_api::{
    call::{CallOperation, Frames, Opening, PortForwardQuery},
    http::{ApplyQuery, Problem},
};
use control_model::{
    goal::{Port, Protocol},
    name::ServiceName,
};
use control_state::base::KnowledgeBase;
use weft_lead_access::{
    caller::{Authorisation, TokenCheck},
    limits::Limits,
    problem::Refusal,
};

use super::{Call, known, service_name, take_place};
use crate::{
    api::{Users, bad_query},
    idempotency::note,
};

/// A user's further connections to the same port of an instance are not audited for this long. One browser would
/// otherwise fill the audit log.
const AUDIT_INTERVAL_MS: u64 = 600_000;

/// Connects to a TCP port of a ready instance. The port is a declared port's name or number, or else a number of the
/// instance's own. Body and answer are frames: see the page about the API. A dry run checks the request and connects to nothing.
#[utoipa::path(post, path = "/v1/port-forward/{namespace}/{application}/{service}/{port}",
    params(("namespace" = String, Path), ("application" = String, Path), ("service" = String, Path),
        ("port" = String, Path), ApplyQuery),
    request_body(content = Vec<u8>, content_type = "application/octet-stream"),
    responses((status = 200, body = Vec<u8>, content_type = "application/octet-stream"), (status = 404, body = Problem),
        (status = 409, body = Problem)))]
pub(in crate::api) async fn port_forward(
    State(Users { lead, clusters, .. }): State<Users>,
    asking: Authorisation,
    standing: Option<Extension<TokenCheck>>,
    limits: Option<Extension<Arc<Limits>>>,
    Path((namespace, application, service, port)): Path<(String, String, String, String)>,
    query: Result<Query<ApplyQuery>, QueryRejection>,
    body: Body,
) -> Result<Response, Refusal> {
    let Query(query) = query.map_err(|error| bad_query(&error))?;
    let service = service_name(&namespace, &application, &service)?;
    let place = take_place(limits, &asking)?;
    lead.catch_up().await?;
    let (opening, what) = lead.replica.read(|base| opening(base, &service, &port))?;
    if query.dry_run {
        return Ok(().into_response());
    }
    let by = &asking.caller.name;
    let since_ms = lead.log_now_ms().saturating_sub(AUDIT_INTERVAL_MS);
    let is_audited = lead.replica.read(|base| {
        let records = base.access().security().audit.iter().rev();
        let mut recent = records.take_while(|it| it.at_ms >= since_ms);
        recent.any(|it| it.by == *by && it.what == what)
    });
    if !is_audited {
        note(&lead, by, what).await?;
    }
    let call = Call::new(lead, standing, clusters.call(opening).await?, place);
    Ok(call.exchange(Frames::default(), body.into_data_stream()))
}

/// The call to the first ready instance, and its line in the audit log.
fn opening(
    base: &KnowledgeBase,
    service: &ServiceName,
    port: &str,
) -> Result<(Opening, String), Refusal> {
    known(base, service)?;
    let serving = base
        .applications()
        .members(service)
        .chain([service.clone()]);
    let slots = serving
        .flat_map(|it| base.bindings().range(it.slots()))
        .map(|(slot, _)| slot);
    let mut live = slots.filter_map(|slot| Some((slot, base.bindings().live(slot)?)));
    let Some((slot, (epoch, binding))) =
        live.find(|(_, (_, it))| base.clusters().is_ready(it) && base.clusters().is_in_touch(it))
    else {
        return Err(Refusal::no_instance(
            format!("{service} has no ready instance"),
            "weft get bindings says why",
        ));
    };
    let group = base
        .applications()
        .goal(service)
        .filter(|it| !it.backends.is_empty());
    let port = target_port(group.map_or(&binding.template.ports, |it| &it.ports), port)
        .map_err(|problem| Refusal::field("port", port, problem))?;
    let opening = Opening {
        cluster: binding.cluster.to_string(),
        instance: slot.at(epoch),
        operation: CallOperation::PortForward(PortForwardQuery { port }),
    };
    Ok((opening, format!("forward to port {port} of {slot}@{epoch}")))
}

fn target_port(ports: &[Port], wanted: &str) -> Result<u16, String> {
    let number = wanted.parse::<NonZeroU16>().ok().map(NonZeroU16::get);
    let is_meant = |it: &&Port| Some(it.port) == number || it.name.as_str() == wanted;
    let tcp = || ports.iter().filter(|it| it.protocol == Protocol::Tcp);
    match (tcp().find(is_meant), number) {
        (Some(port), _) => Ok(port.target_port),
        _ if ports.iter().any(|it| is_meant(&it)) => Err(format!(
            "{wanted} is a UDP port, and only TCP is forwarded: publish it instead"
        )),
        (None, Some(number)) => Ok(number),
        (None, None) => {
            let names = tcp().map(|it| format!(", {}", it.name));
            let names: String = names.collect();
            Err(format!(
                "the service has no such port: use a number from 1 to 65535{names}"
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_found_by_name_or_number_and_only_for_tcp() {
        let port = |name: &str, protocol, port, target_port| Port {
            name: name.parse().unwrap(),
            protocol,
            port,
            target_port,
            follow: false,
        };
        let ports = [
            port("quic", Protocol::Udp, 443, 9443),
            port("https", Protocol::Tcp, 443, 8443),
            port("dns", Protocol::Udp, 53, 53),
        ];
        for (wanted, target) in [("https", 8443), ("443", 8443), ("6060", 6060)] {
            assert_eq!(target_port(&ports, wanted), Ok(target));
        }
        for (wanted, part) in [
            ("quic", "UDP"),
            ("53", "UDP"),
            ("0", "https"),
            ("web", "https"),
        ] {
            assert!(target_port(&ports, wanted).unwrap_err().contains(part));
        }
    }
}
