//! The fields of a service, in the order in which people write them.

use std::{collections::BTreeMap, fmt::Debug, net::IpAddr};

use super::{
    Value, View,
    value::{bare, list, map, maybe, pairs, text, unless},
};
use crate::{
    goal::external::External,
    goal::{
        Autoscale, Backup, Bytes, Condition, Constraints, Cpu, DEFAULT_POLICIES, Ingress,
        PolicyName, Port, Portion, Protocol, Requests, Restart, Runtime, Service, UpdatePolicy,
        Writers,
        location::Area,
        options::CONFIDENTIAL,
        publish::{PublishedPort, Reach},
        runtime::{ConfigFile, DEFAULT_MODE, Limits, Probe, ProbeCheck, SecretUse, Tmpfs, Volume},
    },
    label::Requirement,
    name::Name,
};

impl View {
    #[must_use]
    pub fn service(self, name: impl ToString, service: &Service) -> Value {
        let Service {
            image,
            command,
            ports,
            replicas,
            requests:
                Requests {
                    cpu,
                    memory,
                    gpus,
                    disk,
                },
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
            fallback,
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
            reaches_metadata,
            arch,
            node_selector,
            pod_template,
            unprobed_ports: _,
            uncapped_memory,
            options,
            external,
        } = runtime;
        let (external_name, addresses) = match external.as_deref() {
            Some(External::Name(name)) => (text(name), Value::Absent),
            Some(External::Addresses(all)) => (Value::Absent, list(all, text)),
            None => (Value::Absent, Value::Absent),
        };
        let Limits {
            cpu: max_cpu,
            memory: max_memory,
            egress_bandwidth,
        } = *limits;
        let UpdatePolicy {
            min_ready_s,
            max_unavailable,
            max_surge,
        } = *update;
        let Constraints {
            min_uplink,
            labels,
            tiers,
            residency,
            clusters,
            location,
            expressions,
        } = constraints;
        let constraints = [
            ("labels", pairs(labels)),
            ("matchExpressions", self.named(expressions, requirement)),
            ("tier", list(tiers, word)),
            ("residency", list(residency, text)),
            ("cluster", list(clusters, text)),
            ("location", maybe(*location, area)),
            ("minUplink", maybe(*min_uplink, bare)),
            ("arch", list(arch, text)),
        ];
        let requests = [
            ("cpu", unless(*cpu, Cpu::default())),
            ("memory", unless(*memory, Bytes::default())),
            ("ephemeralStorage", unless(*disk, Bytes::default())),
            ("gpu", unless(*gpus, 0)),
        ];
        let uncapped = bare("none").when(*uncapped_memory);
        let limits = [
            ("cpu", unless(max_cpu, Cpu::default())),
            ("memory", uncapped.or(unless(max_memory, Bytes::default()))),
            ("egressBandwidth", maybe(egress_bandwidth, bare)),
        ];
        let replicas = self.defaulted(*replicas, autoscale.map_or(1, |it| it.min));
        let replicas = replicas.when(self == Self::Plan || backends.is_empty());
        let written = Value::List(policies.iter().map(bare).collect());
        let written = written.when(*policies != DEFAULT_POLICIES.into());
        let program = if *in_image { "entrypoint" } else { "command" };
        let own_entrypoint = Value::List(Vec::new()).when(self == Self::Plan && *in_image);
        let env = env
            .iter()
            .map(|(name, it)| (name, self.confidential(text(it))));
        let restart = match restart {
            Restart::Always => Value::Absent,
            Restart::OnFailure => bare("onFailure"),
            Restart::Never => bare("never"),
        };
        let pod_template = maybe(pod_template.as_ref(), |it| match self {
            Self::File => maybe(it.0.parse::<serde_json::Value>().ok(), Value::from),
            Self::Plan => self.confidential(text(&it.0)),
        });
        let probe = |it: &Option<Probe>| maybe(it.as_ref(), |it| self.probe(it));
        let fields = [
            ("name", text(name)),
            ("aliases", list(aliases, text)),
            ("networks", self.networks(networks)),
            ("backends", list(backends, text)),
            ("externalName", external_name),
            ("addresses", addresses),
            ("fallback", maybe(fallback.as_ref(), text)),
            ("image", maybe(image.as_ref(), text)),
            ("imagePullSecrets", list(image_pull_secrets, text)),
            (program, list(command, text).or(own_entrypoint)),
            ("args", list(args, text)),
            ("workingDir", maybe(working_dir.as_ref(), text)),
            ("user", maybe(user.as_ref(), text)),
            ("restart", restart),
            (
                "dependsOn",
                self.entries(depends_on.iter().map(|it| self.dependency(it))),
            ),
            ("replicas", replicas),
            ("autoscale", maybe(*autoscale, |it| self.autoscale(it))),
            ("writers", word(writers).when(*writers != Writers::Many)),
            ("ports", self.named(ports, |it| self.port(it, service))),
            ("anyPort", unless(*any_port, false)),
            (
                "publishNotReadyAddresses",
                unless(*publishes_unready, false),
            ),
            ("policies", self.pick(written, list(policies, bare))),
            ("outlierDetection", unless(!*keeps_outliers, true)),
            ("vips", self.vips(vips)),
            ("splice", unless(*splice, false)),
            (
                "egress",
                if *reaches_metadata {
                    bare("all")
                } else {
                    word(egress).when(!egress.is_host())
                },
            ),
            ("env", map(env)),
            ("secrets", self.named(secrets, secret)),
            ("requests", map(requests)),
            ("limits", map(limits)),
            ("constraints", map(constraints)),
            ("nodeSelector", pairs(node_selector)),
            ("spread", maybe(*spread, word)),
            ("pinned", unless(*pinned, false)),
            ("tolerationSeconds", maybe(*toleration_s, bare)),
            ("move", bare("auto").when(*moves_data)),
            ("ingress", self.named(ingress, |it| self.ingress(it))),
            ("readiness", probe(readiness)),
            ("failOpen", unless(*fails_open, false)),
            (
                "closeConnectionsOnUnready",
                unless(*closes_connections, false),
            ),
            ("liveness", probe(liveness)),
            ("startupSeconds", maybe(*startup_s, bare)),
            ("stopSignal", maybe(*stop_signal, |it| bare(it.name()))),
            ("terminationGracePeriodSeconds", maybe(*grace_s, bare)),
            ("minReadySeconds", maybe(min_ready_s, bare)),
            ("maxUnavailable", maybe(max_unavailable, portion)),
            ("maxSurge", maybe(max_surge, portion)),
            ("readOnlyRoot", unless(*read_only_root, false)),
            ("volumes", self.named(volumes, |it| self.volume(it))),
            ("keepImageVolumes", unless(*keeps_image_volumes, false)),
            ("keepWritableLayer", unless(*keeps_layer, false)),
            ("backup", maybe(backup.as_deref(), self::backup)),
            ("files", self.named(files, |it| self.file(it))),
            ("podTemplate", pod_template),
        ];
        let options = options.iter().flat_map(|it| it.fields());
        let options = options.map(|(name, it)| match self {
            Self::File => (name, it.into()),
            Self::Plan if CONFIDENTIAL.contains(&name) => (name, self.confidential(bare(it))),
            Self::Plan => (name, bare(it)),
        });
        map(fields.into_iter().chain(options))
    }

    fn networks(self, networks: &BTreeMap<String, Vec<String>>) -> Value {
        self.entries(networks.iter().map(|(name, aliases)| match self {
            Self::File => map([("name", text(name)), ("aliases", list(aliases, text))]),
            Self::Plan => map([(name, bare(format!("[{}]", aliases.join(", "))))]),
        }))
    }

    fn vips(self, vips: &BTreeMap<PolicyName, Vec<IpAddr>>) -> Value {
        let each = vips.iter().flat_map(|(policy, addresses)| {
            let addresses = addresses.iter();
            addresses.map(move |it| [("policy", bare(policy)), ("address", text(it))])
        });
        let by_policy = vips.iter().map(|(policy, it)| (policy, list(it, text)));
        self.pick(list(each, map), map(by_policy))
    }

    fn dependency(self, (service, condition): (&Name, &Condition)) -> Value {
        match (self, condition) {
            (Self::File, Condition::Started) => text(service),
            (Self::File, _) => map([("service", text(service)), ("condition", bare(condition))]),
            (Self::Plan, _) => map([(service, bare(condition))]),
        }
    }

    fn autoscale(self, autoscale: Autoscale) -> Value {
        let Autoscale {
            min,
            max,
            cpu_percent,
            calls_per_instance,
            response_time,
            predict,
        } = autoscale;
        map([
            ("min", self.defaulted(min, 1)),
            ("max", bare(max)),
            ("cpu", maybe(cpu_percent.map(Portion::Percent), portion)),
            ("callsPerInstance", maybe(calls_per_instance, bare)),
            ("responseTime", maybe(response_time, |it| self.latency(it))),
            ("predict", unless(predict, false)),
        ])
    }

    fn port(self, declared: &Port, service: &Service) -> Value {
        let &Port {
            ref name,
            protocol,
            port,
            target_port,
            follow,
        } = declared;
        let published = service.published.iter().find(|it| it.leads_to(declared));
        // A file may say so only of a TCP port.
        let is_unprobed = service.runtime.unprobed_ports.contains(&target_port)
            && (self == Self::Plan || protocol == Protocol::Tcp);
        map([
            ("name", text(name)),
            ("port", bare(port)),
            ("targetPort", unless(target_port, port)),
            ("protocol", bare("UDP").when(protocol == Protocol::Udp)),
            ("follow", unless(follow, false)),
            ("publish", maybe(published, |it| self.publish(it))),
            ("readiness", bare(false).when(is_unprobed)),
        ])
    }

    fn publish(self, published: &PublishedPort) -> Value {
        let PublishedPort {
            protocol: _,
            vip_port: _,
            port,
            clusters,
            reach,
        } = published;
        if self == Self::File && clusters.is_empty() && reach.is_default() {
            return bare(port);
        }
        let Reach {
            host_ip,
            source_ranges,
            local,
        } = reach;
        map([
            ("port", bare(port)),
            ("clusters", list(clusters, text)),
            ("hostIP", maybe(*host_ip, text)),
            ("sourceRanges", list(source_ranges, text)),
            ("local", maybe(local.word(), bare)),
        ])
    }

    fn ingress(self, ingress: &Ingress) -> Value {
        let Ingress {
            cluster,
            rate,
            max_latency,
        } = ingress;
        map([
            ("cluster", text(cluster)),
            ("rate", bare(rate)),
            ("maxLatency", maybe(*max_latency, |it| self.latency(it))),
        ])
    }

    fn probe(self, probe: &Probe) -> Value {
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
                let headers = self.entries(headers.iter().map(|(name, value)| match self {
                    Self::File => map([("name", text(name)), ("value", text(value))]),
                    Self::Plan => map([(name, self.confidential(text(value)))]),
                }));
                let path = text(path).when(self == Self::Plan || path != "/");
                let fields = [
                    ("port", bare(port)),
                    ("path", path),
                    ("httpHeaders", headers),
                ];
                ("httpGet", map(fields))
            }
            ProbeCheck::Tcp { port } => ("tcpSocket", map([("port", bare(port))])),
            ProbeCheck::Exec { command } => (
                "exec",
                map([("command", Value::List(command.iter().map(text).collect()))]),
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
            ("initialDelaySeconds", self.defaulted(initial_delay_s, 0)),
            ("periodSeconds", self.defaulted(period_s, 10)),
            ("timeoutSeconds", self.defaulted(timeout_s, 1)),
            ("failureThreshold", self.defaulted(failure_threshold, 3)),
            ("successThreshold", self.defaulted(success_threshold, 1)),
        ])
    }

    fn volume(self, volume: &Volume) -> Value {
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
        let plain = bare("{}").when(*empty_dir);
        let settings = match self {
            Self::File => maybe(*memory, tmpfs).when(*empty_dir).or(plain),
            Self::Plan => Value::Several(vec![plain, maybe(*memory, tmpfs)]),
        };
        map([
            ("name", text(name)),
            ("mountPath", text(mount_path)),
            ("hostPath", maybe(host_path.as_ref(), text)),
            ("shared", maybe(*shared, bare)),
            ("create", unless(*create, false)),
            ("claimName", maybe(claim_name.as_ref(), text)),
            ("upload", maybe(upload.as_ref(), text)),
            ("subPath", maybe(sub_path.as_ref(), text)),
            ("emptyDir", settings),
            ("size", maybe(*size, bare)),
            ("storageClassName", maybe(storage_class.as_ref(), text)),
            ("readOnly", unless(*read_only, false)),
        ])
    }

    fn file(self, file: &ConfigFile) -> Value {
        let ConfigFile {
            path,
            content,
            mode,
        } = file;
        let mode = octal(*mode).when(self == Self::Plan || *mode != DEFAULT_MODE);
        map([
            ("path", text(path)),
            ("mode", mode),
            ("content", self.confidential(text(content))),
        ])
    }
}

/// The name of a variant, in lower case.
fn word(variant: impl Debug) -> Value {
    bare(format!("{variant:?}").to_lowercase())
}

fn octal(mode: u32) -> Value {
    text(format!("{mode:04o}"))
}

/// Text, as the schema has it.
pub(super) fn portion(portion: Portion) -> Value {
    match portion {
        Portion::Count(count) => text(count),
        Portion::Percent(percent) => bare(format!("{percent}%")),
    }
}

pub(super) fn requirement(
    Requirement {
        key,
        operator,
        values,
    }: &Requirement,
) -> Value {
    map([
        ("key", text(key)),
        ("operator", bare(format!("{operator:?}"))),
        ("values", list(values, text)),
    ])
}

fn area(Area { centre, radius }: Area) -> Value {
    let [latitude, longitude] = centre.degrees();
    map([
        ("latitude", bare(latitude)),
        ("longitude", bare(longitude)),
        ("maxDistance", bare(radius)),
    ])
}

fn backup(backup: &Backup) -> Value {
    let Backup {
        every_s,
        keep,
        repository,
        secret,
    } = backup;
    map([
        ("every", bare(every_s)),
        ("keep", bare(keep)),
        ("repository", text(repository)),
        ("secret", text(secret)),
    ])
}

fn secret(secret: &SecretUse) -> Value {
    let SecretUse {
        name,
        env,
        path,
        mode,
        revision: _,
    } = secret;
    map([
        ("name", text(name)),
        ("env", maybe(env.as_ref(), text)),
        ("path", maybe(path.as_ref(), text)),
        ("mode", maybe(*mode, octal)),
    ])
}

fn tmpfs(tmpfs: Tmpfs) -> Value {
    let Tmpfs {
        size,
        mode,
        uid,
        gid,
    } = tmpfs;
    map([
        ("medium", bare("Memory")),
        ("sizeLimit", maybe(size, text)),
        ("mode", maybe(mode, octal)),
        ("uid", unless(uid, 0)),
        ("gid", unless(gid, 0)),
    ])
}
