//! The fields of a service, in the order in which people write them.

use std::fmt::Debug;

use control_model::{
    goal::{
        Autoscale, Bytes, Condition, Constraints, Cpu, Ingress, Port, Portion, Protocol, Restart,
        Runtime, Service, UpdatePolicy, Writers,
        location::Area,
        runtime::{ConfigFile, Probe, ProbeCheck, SecretUse, Volume},
    },
    name::Name,
};

use super::{
    latency, pairs,
    yaml::{Yaml, bare, list, map, maybe, text, unless},
};
use crate::service::{DEFAULT_MODE, DEFAULT_POLICIES};

pub(super) fn write(name: &Name, service: &Service) -> Yaml {
    let Service {
        image,
        command,
        ports,
        replicas,
        requests,
        env,
        writers,
        constraints,
        policies,
        vips,
        ingress,
        splice,
        pinned,
        toleration_s,
        moves_data,
        backup,
        runtime,
        update,
        spread,
        published: _,
        autoscale,
        any_port,
        keeps_outliers,
        closes_connections,
        aliases,
        backends,
        depends_on,
        publishes_unready,
        keeps_image_volumes,
        fails_open,
        keeps_layer,
        networks,
    } = service;
    let Runtime {
        readiness,
        liveness,
        startup_s,
        grace_s,
        stop_signal,
        working_dir,
        user,
        volumes,
        files,
        secrets,
        limits,
        restart,
        args,
        in_image,
        read_only_root,
        image_pull_secrets,
        egress,
        arch,
        node_selector,
        pod_template,
        unprobed_ports: _,
        uncapped_memory,
        options,
    } = runtime;
    let options = options.iter().flat_map(|it| it.fields());
    let UpdatePolicy {
        min_ready_s,
        max_unavailable,
        max_surge,
    } = *update;
    let Constraints {
        labels,
        tiers,
        residency,
        clusters,
        location,
    } = constraints;
    let constraints = [
        ("labels", pairs(labels)),
        ("tier", list(tiers, word)),
        ("residency", list(residency, text)),
        ("cluster", list(clusters, text)),
        ("location", maybe(*location, area)),
        ("arch", list(arch, text)),
    ];
    let requests = [
        ("cpu", cpu(requests.cpu)),
        ("memory", memory(requests.memory)),
        ("gpu", unless(requests.gpus, 0)),
    ];
    let cap = if *uncapped_memory {
        bare("none")
    } else {
        memory(limits.memory)
    };
    let vips = vips.iter().flat_map(|(policy, addresses)| {
        addresses
            .iter()
            .map(move |it| [("policy", bare(policy)), ("address", text(it))])
    });
    let replicas = unless(*replicas, autoscale.map_or(1, |it| it.min));
    let policies =
        Yaml::List(policies.iter().map(bare).collect()).when(*policies != DEFAULT_POLICIES.into());
    let program = if *in_image { "entrypoint" } else { "command" };
    let restart = match restart {
        Restart::Always => Yaml::Absent,
        Restart::OnFailure => bare("onFailure"),
        Restart::Never => bare("never"),
    };
    let pod_template = pod_template
        .as_ref()
        .and_then(|it| it.0.parse::<serde_json::Value>().ok());
    let fields = [
        ("name", text(name)),
        ("aliases", list(aliases, text)),
        (
            "networks",
            list(networks, |(name, aliases)| {
                map([("name", text(name)), ("aliases", list(aliases, text))])
            }),
        ),
        ("backends", list(backends, text)),
        ("image", maybe(image.as_ref(), text)),
        ("imagePullSecrets", list(image_pull_secrets, text)),
        (program, list(command, text)),
        ("args", list(args, text)),
        ("workingDir", maybe(working_dir.as_ref(), text)),
        ("user", maybe(user.as_ref(), text)),
        ("restart", restart),
        ("dependsOn", list(depends_on, dependency)),
        ("replicas", replicas.when(backends.is_empty())),
        ("autoscale", maybe(*autoscale, self::autoscale)),
        ("writers", word(writers).when(*writers != Writers::Many)),
        ("ports", list(ports, |it| port(it, service))),
        ("anyPort", unless(*any_port, false)),
        (
            "publishNotReadyAddresses",
            unless(*publishes_unready, false),
        ),
        ("policies", policies),
        ("outlierDetection", unless(!*keeps_outliers, true)),
        ("vips", list(vips, map)),
        ("splice", unless(*splice, false)),
        ("egress", word(egress).when(!egress.is_host())),
        ("env", pairs(env)),
        ("secrets", list(secrets, secret)),
        ("requests", map(requests)),
        ("limits", map([("cpu", cpu(limits.cpu)), ("memory", cap)])),
        ("constraints", map(constraints)),
        ("nodeSelector", pairs(node_selector)),
        ("spread", maybe(*spread, word)),
        ("pinned", unless(*pinned, false)),
        ("tolerationSeconds", maybe(*toleration_s, bare)),
        ("move", bare("auto").when(*moves_data)),
        ("ingress", list(ingress, self::ingress)),
        ("readiness", maybe(readiness.as_ref(), probe)),
        ("failOpen", unless(*fails_open, false)),
        (
            "closeConnectionsOnUnready",
            unless(*closes_connections, false),
        ),
        ("liveness", maybe(liveness.as_ref(), probe)),
        ("startupSeconds", maybe(*startup_s, bare)),
        ("stopSignal", maybe(*stop_signal, |it| bare(it.name()))),
        ("terminationGracePeriodSeconds", maybe(*grace_s, bare)),
        ("minReadySeconds", maybe(min_ready_s, bare)),
        ("maxUnavailable", maybe(max_unavailable, portion)),
        ("maxSurge", maybe(max_surge, portion)),
        ("readOnlyRoot", unless(*read_only_root, false)),
        ("volumes", list(volumes, volume)),
        ("keepImageVolumes", unless(*keeps_image_volumes, false)),
        ("keepWritableLayer", unless(*keeps_layer, false)),
        (
            "backup",
            maybe(backup.as_ref(), |it| {
                map([
                    ("every", bare(it.every_s)),
                    ("keep", bare(it.keep)),
                    ("repository", text(&it.repository)),
                    ("secret", text(&it.secret)),
                ])
            }),
        ),
        ("files", list(files, file)),
        ("podTemplate", maybe(pod_template, Yaml::from)),
    ];
    map(fields
        .into_iter()
        .chain(options.map(|(name, value)| (name, value.into()))))
}

/// The name of a variant, in lower case.
fn word(variant: impl Debug) -> Yaml {
    bare(format!("{variant:?}").to_lowercase())
}

fn cpu(cpu: Cpu) -> Yaml {
    unless(cpu, Cpu::default())
}

fn memory(bytes: Bytes) -> Yaml {
    unless(bytes, Bytes::default())
}

/// Text, as the schema has it.
fn portion(portion: Portion) -> Yaml {
    match portion {
        Portion::Count(count) => text(count),
        Portion::Percent(percent) => bare(format!("{percent}%")),
    }
}

fn area(Area { centre, radius }: Area) -> Yaml {
    let [latitude, longitude] = centre.degrees();
    map([
        ("latitude", bare(latitude)),
        ("longitude", bare(longitude)),
        ("maxDistance", bare(radius)),
    ])
}

fn dependency((service, condition): (&Name, &Condition)) -> Yaml {
    match condition {
        Condition::Started => text(service),
        _ => map([("service", text(service)), ("condition", bare(condition))]),
    }
}

fn autoscale(autoscale: Autoscale) -> Yaml {
    let Autoscale {
        min,
        max,
        cpu_percent,
        calls_per_instance,
        response_time,
        predict,
    } = autoscale;
    map([
        ("min", unless(min, 1)),
        ("max", bare(max)),
        ("cpu", maybe(cpu_percent.map(Portion::Percent), portion)),
        ("callsPerInstance", maybe(calls_per_instance, bare)),
        ("responseTime", maybe(response_time, latency)),
        ("predict", unless(predict, false)),
    ])
}

fn port(declared: &Port, service: &Service) -> Yaml {
    let &Port {
        ref name,
        protocol,
        port,
        target_port,
        follow,
    } = declared;
    let published = service
        .published
        .iter()
        .find(|it| (it.protocol, it.vip_port) == (protocol, port));
    let publish = maybe(published, |it| {
        match it.clusters.is_empty() && it.reach.is_default() {
            true => bare(it.port),
            false => map([
                ("port", bare(it.port)),
                ("clusters", list(&it.clusters, text)),
                ("hostIP", maybe(it.reach.host_ip, text)),
                ("sourceRanges", list(&it.reach.source_ranges, text)),
                ("local", maybe(it.reach.local.word(), bare)),
            ]),
        }
    });
    let is_unprobed =
        protocol == Protocol::Tcp && service.runtime.unprobed_ports.contains(&target_port);
    map([
        ("name", text(name)),
        ("port", bare(port)),
        ("targetPort", unless(target_port, port)),
        ("protocol", bare("UDP").when(protocol == Protocol::Udp)),
        ("follow", unless(follow, false)),
        ("publish", publish),
        ("readiness", bare(false).when(is_unprobed)),
    ])
}

fn ingress(ingress: &Ingress) -> Yaml {
    let Ingress {
        cluster,
        rate,
        max_latency,
    } = ingress;
    map([
        ("cluster", text(cluster)),
        ("rate", bare(rate)),
        ("maxLatency", maybe(*max_latency, latency)),
    ])
}

fn probe(probe: &Probe) -> Yaml {
    let &Probe {
        ref check,
        initial_delay_s,
        period_s,
        timeout_s,
        failure_threshold,
        success_threshold,
    } = probe;
    let check = match check {
        ProbeCheck::Http {
            path,
            port,
            headers,
        } => {
            let headers = list(headers, |(name, value)| {
                map([("name", text(name)), ("value", text(value))])
            });
            (
                "httpGet",
                map([
                    ("port", bare(port)),
                    ("path", text(path).when(path != "/")),
                    ("httpHeaders", headers),
                ]),
            )
        }
        ProbeCheck::Tcp { port } => ("tcpSocket", map([("port", bare(port))])),
        ProbeCheck::Exec { command } => (
            "exec",
            map([("command", Yaml::List(command.iter().map(text).collect()))]),
        ),
        ProbeCheck::Grpc { port, service } => (
            "grpc",
            map([
                ("port", bare(port)),
                ("service", text(service).when(!service.is_empty())),
            ]),
        ),
    };
    map([
        check,
        ("initialDelaySeconds", unless(initial_delay_s, 0)),
        ("periodSeconds", unless(period_s, 10)),
        ("timeoutSeconds", unless(timeout_s, 1)),
        ("failureThreshold", unless(failure_threshold, 3)),
        ("successThreshold", unless(success_threshold, 1)),
    ])
}

fn secret(
    SecretUse {
        name,
        env,
        path,
        mode,
        revision: _,
    }: &SecretUse,
) -> Yaml {
    map([
        ("name", text(name)),
        ("env", maybe(env.as_ref(), text)),
        ("path", maybe(path.as_ref(), text)),
        ("mode", maybe(*mode, |it| text(format!("{it:04o}")))),
    ])
}

fn volume(volume: &Volume) -> Yaml {
    let Volume {
        name,
        mount_path,
        host_path,
        read_only,
        shared,
        empty_dir,
        size,
        storage_class,
        claim_name,
        sub_path,
        create,
        upload,
        memory,
    } = volume;
    let settings = memory.map_or(bare("{}"), |it| {
        map([
            ("medium", bare("Memory")),
            ("sizeLimit", maybe(it.size, text)),
            ("mode", maybe(it.mode, |it| text(format!("{it:04o}")))),
            ("uid", unless(it.uid, 0)),
            ("gid", unless(it.gid, 0)),
        ])
    });
    map([
        ("name", text(name)),
        ("mountPath", text(mount_path)),
        ("hostPath", maybe(host_path.as_ref(), text)),
        ("shared", maybe(*shared, bare)),
        ("create", unless(*create, false)),
        ("claimName", maybe(claim_name.as_ref(), text)),
        ("upload", maybe(upload.as_ref(), text)),
        ("subPath", maybe(sub_path.as_ref(), text)),
        ("emptyDir", settings.when(*empty_dir)),
        ("size", maybe(*size, bare)),
        ("storageClassName", maybe(storage_class.as_ref(), text)),
        ("readOnly", unless(*read_only, false)),
    ])
}

fn file(file: &ConfigFile) -> Yaml {
    let ConfigFile {
        path,
        content,
        mode,
    } = file;
    let mode = text(format!("{mode:04o}")).when(*mode != DEFAULT_MODE);
    map([
        ("path", text(path)),
        ("mode", mode),
        ("content", text(content)),
    ])
}
