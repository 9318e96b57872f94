//! The fields of a container that refer to no other object.

use std::net::IpAddr;

use control_model::goal::{
    Bytes, Cpu,
    options::Hook,
    publish::Reach,
    runtime::{Probe, ProbeCheck},
};

use crate::{
    field::Field,
    number,
    service::{ServiceDraft, normal_path, protocol},
};

/// The resources whose vendors describe their GPUs by CDI.
const GPUS: [&str; 2] = ["nvidia.com/gpu", "amd.com/gpu"];

pub(super) fn read<'a>(service: &mut ServiceDraft<'a>, container: Field<'a>) {
    container.get("name").accept();
    container.accept_defaults(&[("imagePullPolicy", "IfNotPresent")]);
    let options = &mut service.options;
    (options.tty, options.stdin) = (
        container.get("tty").is_true(),
        container.get("stdin").is_true(),
    );
    let [post_start, pre_stop] =
        ["lifecycle.postStart", "lifecycle.preStop"].map(|it| container.at(it));
    (options.post_start, options.pre_stop) = (hook(post_start), hook(pre_stop));
    let way_out = "a hook is a command: write it with exec";
    post_start.get("httpGet").breaks(way_out);
    pre_stop.get("httpGet").dropped(way_out);
    if pre_stop.get("sleep").is_set() {
        pre_stop.accept();
        pre_stop.info("left out; an instance gets no new calls before its stop signal");
    }
    service.goal.image = container.require("image").word().map(str::to_owned);
    service.set_stop_signal(container.at("lifecycle.stopSignal"));
    let runtime = &mut service.goal.runtime;
    runtime.working_dir = container.get("workingDir").word().map(normal_path);
    runtime.readiness = probe(container.get("readinessProbe"), container);
    runtime.liveness = probe(container.get("livenessProbe"), container);
    let field = container.get("startupProbe");
    if let Some(startup) = probe(field, container) {
        let seconds = startup
            .period_s
            .saturating_mul(startup.failure_threshold)
            .saturating_add(startup.initial_delay_s);
        field.changed(match runtime.readiness {
            Some(_) => {
                "the readiness probe takes its place: liveness is checked once that has passed"
            }
            None => "is the readiness probe, so it keeps running after the start",
        });
        runtime.readiness.get_or_insert(startup);
        service.allow_startup(seconds);
    }
}

fn hook(field: Field<'_>) -> Vec<Hook> {
    let command = field.at("exec.command").texts();
    Vec::from_iter((!command.is_empty()).then(|| Hook {
        command,
        ..Hook::default()
    }))
}

/// A quantity times `scale`, rounded up.
pub(super) fn quantity(field: Field<'_>, scale: f64) -> Option<u64> {
    field
        .read(
            "a quantity: write it as in 250m, 2 or 64Mi",
            number::quantity,
        )
        .map(|it| number::ceil(it * scale))
}

/// A limit without a request is the request too, as on Kubernetes.
pub(super) fn resources(service: &mut ServiceDraft<'_>, container: Field<'_>) {
    let amounts = |key, scale| {
        let [request, limit] = ["resources.requests", "resources.limits"]
            .map(|it| quantity(container.at(it).get(key), scale));
        (request.or(limit), limit)
    };
    let (request, limit) = amounts("cpu", 1e3);
    service.goal.requests.cpu = Cpu::milli(request.unwrap_or(0));
    service.goal.runtime.limits.cpu = Cpu::milli(limit.unwrap_or(0));
    let (request, limit) = amounts("memory", 1.0);
    service.set_memory(request, limit);
    let (request, limit) = amounts("ephemeral-storage", 1.0);
    service.goal.requests.disk = Bytes::new(request.unwrap_or(0));
    if limit.is_some() {
        let field = container.at("resources.limits").get("ephemeral-storage");
        field.dropped("scratch space is on the node's disk, without a limit: an emptyDir with medium: Memory has one");
    }
    let gpus = GPUS.iter().filter_map(|it| amounts(it, 1.0).0).max();
    service.goal.requests.gpus = gpus.map_or(0, |it| it.try_into().unwrap_or(u32::MAX));
    for (key, field) in container.at("resources.limits").entries() {
        let is_device = key.contains('/') && !GPUS.contains(&key) || key.starts_with("hugepages-");
        if is_device && field.peek() != Some("0") {
            field.breaks(format!("Weft has no device plugins, so the container would lack {key}: mount its path in /dev with hostPath"));
        }
    }
}

/// Declares the ports that no Service has, and publishes each `hostPort`.
pub(super) fn ports<'a>(service: &mut ServiceDraft<'a>, container: Field<'a>) {
    for field in container.get("ports").items() {
        let name = field.get("name").word();
        let (Some(target), Some(protocol)) = (
            field.require("containerPort").port(),
            protocol(field, field.get("protocol").word()),
        ) else {
            continue;
        };
        let leading = |service: &ServiceDraft<'_>| {
            let mut ports = service.goal.ports.iter();
            ports
                .find(|it| (it.protocol, it.target_port) == (protocol, target))
                .map(|it| it.port)
        };
        if leading(service).is_none() {
            service.declare(name, protocol, target, target);
        }
        match (leading(service), field.get("hostPort").port()) {
            (None, _) => field.dropped("a Service maps this port number to another target port: give one of them another number"),
            (_, None) => {}
            (Some(port), host_port) => {
                let host_ip = field
                    .get("hostIP")
                    .parse()
                    .filter(|it: &IpAddr| !it.is_unspecified());
                service.publish_to(
                    Reach {
                        host_ip,
                        ..Reach::default()
                    },
                    field,
                    protocol,
                    (port, host_port),
                );
            }
        }
    }
}

/// A port by its number, or by its name in a container.
pub(super) fn port_number(field: Field<'_>, container: Field<'_>) -> Option<u16> {
    let text = field.word()?;
    let named = container
        .get("ports")
        .items()
        .into_iter()
        .find(|it| it.get("name").peek() == Some(text));
    match named {
        Some(port) => port.get("containerPort").port(),
        None if text.starts_with(|c: char| c.is_ascii_alphabetic()) => None,
        None => field.port(),
    }
}

fn probe(field: Field<'_>, container: Field<'_>) -> Option<Probe> {
    if field.is_empty() {
        return None;
    }
    if ["httpGet.host", "tcpSocket.host"]
        .iter()
        .any(|it| !field.at(it).is_empty())
    {
        field.dropped("a probe calls only the instance's own address: leave host out, or use exec");
        return None;
    }
    let Some(check) = check(field, container) else {
        field.dropped("the probe has no check, or names a port that the container lacks: declare that port, or write its number");
        return None;
    };
    let count = |key, default| {
        field
            .get(key)
            .count()
            .filter(|it| *it > 0)
            .unwrap_or(default)
    };
    Some(Probe {
        check,
        initial_delay_s: count("initialDelaySeconds", 0),
        period_s: count("periodSeconds", 10),
        timeout_s: count("timeoutSeconds", 1),
        failure_threshold: count("failureThreshold", 3),
        success_threshold: count("successThreshold", 1),
    })
}

fn check(probe: Field<'_>, container: Field<'_>) -> Option<ProbeCheck> {
    let [http, tcp, grpc, exec] =
        ["httpGet", "tcpSocket", "grpc", "exec"].map(|key| probe.get(key));
    if exec.is_set() {
        return Some(ProbeCheck::Exec {
            command: exec.require("command").texts(),
        });
    }
    let port = port_number(grpc.or(http).or(tcp).get("port"), container)?;
    let text = |field: Field<'_>| field.text().unwrap_or_default().to_owned();
    if grpc.is_set() {
        return Some(ProbeCheck::Grpc {
            port,
            service: text(grpc.get("service")),
        });
    }
    if http.get("scheme").word() == Some("HTTPS") {
        http.accept();
        http.changed(
            "probes do not support TLS, so it only checks that the port accepts a connection: for more, probe a plain port or use exec",
        );
    } else if http.is_set() {
        let path = format!("/{}", text(http.get("path")).trim_start_matches('/'));
        let headers = http.get("httpHeaders").items().into_iter();
        let headers = headers
            .map(|it| (text(it.require("name")), text(it.get("value"))))
            .collect();
        return Some(ProbeCheck::Http {
            path,
            port,
            headers,
        });
    }
    Some(ProbeCheck::Tcp { port })
}
