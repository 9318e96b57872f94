//! The difference between two goals, field by field, in the words and units of a goal file.
//!
//! Goals are taken apart without `..`, so that a new field does not compile until the diff shows it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
};

use control_model::goal::{
    Application, Autoscale, Budget, Constraints, Grant, Grantee, Ingress, Latency, Link, Port,
    Portion, Requests, Runtime, Service, UpdatePolicy, Weights,
    runtime::{ConfigFile, Limits, Probe, ProbeCheck, SecretUse, Volume},
};
use serde::Serialize;

/// Stands for the value of a variable, a file or a pod template: any of them may hold a password.
pub const HIDDEN: &str = "(hidden)";

/// A field that is added, removed or changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldChange {
    /// Below `spec`, with names in place of list indices.
    pub path: String,
    pub before: Option<String>,
    pub after: Option<String>,
}

/// The changed fields, by path. Without `before`, all that `after` has.
#[must_use]
pub fn diff(before: Option<&Application>, after: &Application) -> Vec<FieldChange> {
    let (before, after) = (before.map(fields).unwrap_or_default(), fields(after));
    let paths: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let changes = paths.into_iter().filter_map(|path| {
        let (before, after) = (before.get(path), after.get(path));
        (before != after).then(|| FieldChange {
            path: path.clone(),
            before: before.map(|values| shown(values)),
            after: after.map(|values| shown(values)),
        })
    });
    changes.collect()
}

#[derive(Debug, PartialEq, Eq)]
enum Value {
    Plain(String),
    Hidden(String),
}

/// A path has several values if a list repeats a name, such as a secret that is given as two files.
type Values = BTreeMap<String, Vec<Value>>;

fn shown(values: &[Value]) -> String {
    let texts = values.iter().map(|value| match value {
        Value::Plain(text) => text.as_str(),
        Value::Hidden(_) => HIDDEN,
    });
    texts.collect::<Vec<_>>().join(", ")
}

/// Collects the values below one path.
struct Fields<'a> {
    prefix: String,
    values: &'a mut Values,
}

impl Fields<'_> {
    fn below(&mut self, path: impl Display) -> Fields<'_> {
        Fields {
            prefix: format!("{}{path}.", self.prefix),
            values: self.values,
        }
    }

    fn insert(&mut self, name: &str, value: Value) {
        let path = format!("{}{name}", self.prefix);
        self.values.entry(path).or_default().push(value);
    }

    fn put(&mut self, name: &str, value: impl Display) {
        self.insert(name, Value::Plain(value.to_string()));
    }

    fn hide(&mut self, name: &str, value: &str) {
        self.insert(name, Value::Hidden(value.to_owned()));
    }

    fn option(&mut self, name: &str, value: Option<impl Display>) {
        if let Some(value) = value {
            self.put(name, value);
        }
    }

    /// Leaves out zero and `false`.
    fn unless_default<T: Default + Display + PartialEq>(&mut self, name: &str, value: &T) {
        self.option(name, Some(value).filter(|it| **it != T::default()));
    }

    /// A plain variant or a list as YAML's flow style writes it; an empty list and `None` are left out.
    fn flow(&mut self, name: &str, value: &impl Serialize) {
        match serde_json::to_value(value).unwrap_or_default() {
            serde_json::Value::Null => {}
            serde_json::Value::Array(items) if items.is_empty() => {}
            serde_json::Value::String(word) => self.put(name, word),
            other => self.put(name, other),
        }
    }

    fn flow_unless_default<T: Default + PartialEq + Serialize>(&mut self, name: &str, value: &T) {
        self.flow(name, &Some(value).filter(|it| **it != T::default()));
    }

    fn labels(&mut self, name: &str, labels: &BTreeMap<String, String>) {
        for (key, value) in labels {
            self.below(name).put(key, value);
        }
    }
}

fn fields(goal: &Application) -> Values {
    let Application {
        name,
        services,
        links,
        weights,
        grants,
        priority,
        partition,
        domain,
        budget,
        project,
    } = goal;
    let mut values = BTreeMap::new();
    let mut all = Fields {
        prefix: String::new(),
        values: &mut values,
    };
    for (name, goal) in services {
        service(all.below(format_args!("services.{name}")), goal);
    }
    all.option("links", goal.links_all().then_some("all"));
    all.option("domain", domain.as_ref());
    all.option("project", project.as_ref());
    if let Some(Budget { watts, carbon_g_h }) = *budget {
        all.option("budget.watts", watts);
        all.option("budget.carbon", carbon_g_h);
    }
    for it in links.iter().filter(|it| it.implied.is_none()) {
        let Link {
            from,
            to,
            max_latency,
            bandwidth,
            rate,
            policy,
            implied: _,
        } = it;
        let to = match to.app() == *name {
            true => to.service.to_string(),
            false => to.to_string(),
        };
        let mut link = all.below(format_args!("links.{from}->{to}"));
        link.put("rate", rate);
        link.option("maxLatency", max_latency.map(exact));
        link.option("bandwidth", *bandwidth);
        link.option("policy", *policy);
    }
    let Weights {
        energy,
        cost,
        latency,
        performance,
    } = *weights;
    for (term, milli) in [
        ("energy", energy),
        ("cost", cost),
        ("latency", latency),
        ("performance", performance),
    ] {
        let text = format!("{}.{:03}", milli / 1_000, milli % 1_000);
        let text = text.trim_end_matches('0').trim_end_matches('.');
        all.below("weights").put(term, text);
    }
    for Grant { services, to } in grants {
        let mut fields = all.below(match to {
            Grantee::Namespace(namespace) => format!("grants.toNamespace.{namespace}"),
            Grantee::HostsOf(cluster) => format!("grants.toHostsOf.{cluster}"),
        });
        match services.is_empty() {
            true => fields.put("services", "all"),
            false => fields.flow("services", services),
        }
    }
    all.unless_default("priority", priority);
    if let Some(labels) = partition {
        all.labels("partition", labels);
    }
    values
}

/// Its own text drops the fraction of a large one.
fn exact(latency: Latency) -> String {
    match latency.as_us() {
        us if us.is_multiple_of(1_000) => latency.to_string(),
        us => format!("{us}us"),
    }
}

fn service(mut fields: Fields<'_>, goal: &Service) {
    let Service {
        image,
        command,
        ports: _,
        replicas,
        requests: Requests { cpu, memory, gpus },
        env,
        writers,
        constraints:
            Constraints {
                labels,
                tiers,
                residency,
                clusters,
                location,
            },
        policies,
        vips,
        ingress,
        splice,
        pinned,
        toleration_s,
        moves_data,
        backup,
        runtime,
        update:
            UpdatePolicy {
                min_ready_s,
                max_unavailable,
                max_surge,
            },
        spread,
        published: _,
        autoscale,
        any_port,
        keeps_outliers,
        closes_connections,
        publishes_unready,
        keeps_image_volumes,
        aliases,
        backends,
        depends_on,
        fails_open,
        keeps_layer,
        networks,
    } = goal;
    fields.option("image", image.as_ref());
    match runtime.in_image {
        true => fields.put("entrypoint", serde_json::json!(command)),
        false => fields.flow("command", command),
    }
    ports(&mut fields, goal);
    fields.put("replicas", replicas);
    fields.unless_default("requests.cpu", cpu);
    fields.unless_default("requests.memory", memory);
    fields.unless_default("requests.gpu", gpus);
    for (name, value) in env {
        fields.below("env").hide(name, value);
    }
    fields.flow_unless_default("writers", writers);
    fields.labels("constraints.labels", labels);
    fields.flow("constraints.tier", tiers);
    fields.flow("constraints.residency", residency);
    fields.flow("constraints.cluster", clusters);
    if let Some(area) = location {
        let [latitude, longitude] = area.centre.degrees();
        let mut location = fields.below("constraints.location");
        location.put("latitude", latitude);
        location.put("longitude", longitude);
        location.put("maxDistance", area.radius);
    }
    fields.flow("policies", policies);
    for (policy, addresses) in vips {
        fields.flow(&format!("vips.{policy}"), addresses);
    }
    for Ingress {
        cluster,
        rate,
        max_latency,
    } in ingress
    {
        let mut users = fields.below(format_args!("ingress.{cluster}"));
        users.put("rate", rate);
        users.option("maxLatency", max_latency.map(exact));
    }
    fields.unless_default("anyPort", any_port);
    fields.unless_default("publishNotReadyAddresses", publishes_unready);
    fields.unless_default("keepImageVolumes", keeps_image_volumes);
    fields.unless_default("keepWritableLayer", keeps_layer);
    fields.unless_default("failOpen", fails_open);
    for (name, aliases) in networks {
        fields.put(
            &format!("networks.{name}"),
            format_args!("[{}]", aliases.join(", ")),
        );
    }
    fields.option("outlierDetection", keeps_outliers.then_some(false));
    fields.unless_default("closeConnectionsOnUnready", closes_connections);
    fields.flow("aliases", aliases);
    fields.flow("backends", backends);
    for (name, condition) in depends_on {
        fields.put(&format!("dependsOn.{name}"), condition);
    }
    fields.unless_default("splice", splice);
    fields.unless_default("pinned", pinned);
    fields.option("tolerationSeconds", *toleration_s);
    if let Some(backup) = backup {
        fields.put("backup.every", backup.every_s);
        fields.put("backup.keep", backup.keep);
        fields.put("backup.repository", &backup.repository);
        fields.put("backup.secret", &backup.secret);
    }
    fields.option("move", moves_data.then_some("auto"));
    fields.option("minReadySeconds", *min_ready_s);
    let portion = |portion| match portion {
        Portion::Count(count) => count.to_string(),
        Portion::Percent(percent) => format!("{percent}%"),
    };
    fields.option("maxUnavailable", max_unavailable.map(portion));
    fields.option("maxSurge", max_surge.map(portion));
    fields.flow("spread", spread);
    if let Some(it) = autoscale {
        let Autoscale {
            min,
            max,
            cpu_percent,
            calls_per_instance,
            response_time,
            predict,
        } = *it;
        let mut autoscale = fields.below("autoscale");
        autoscale.put("min", min);
        autoscale.put("max", max);
        autoscale.option("cpu", cpu_percent.map(|percent| format!("{percent}%")));
        autoscale.option("callsPerInstance", calls_per_instance);
        autoscale.option("responseTime", response_time.map(exact));
        autoscale.unless_default("predict", &predict);
    }
    runtime_fields(fields, runtime);
}

fn ports(fields: &mut Fields<'_>, goal: &Service) {
    for it in &goal.ports {
        let Port {
            ref name,
            protocol,
            port: number,
            target_port,
            follow,
        } = *it;
        let mut port = fields.below(format_args!("ports.{name}"));
        port.put("port", number);
        port.option(
            "targetPort",
            Some(target_port).filter(|port| *port != number),
        );
        port.flow_unless_default("protocol", &protocol);
        port.unless_default("follow", &follow);
        let is_unprobed = goal.runtime.unprobed_ports.contains(&target_port);
        port.option("readiness", is_unprobed.then_some(false));
        let own = goal.published.iter();
        for own in own.filter(|own| (own.protocol, own.vip_port) == (protocol, number)) {
            port.put("publish.port", own.port);
            port.flow("publish.clusters", &own.clusters);
            port.option("publish.hostIP", own.reach.host_ip);
            port.flow("publish.sourceRanges", &own.reach.source_ranges);
            port.option("publish.local", own.reach.local.word());
        }
    }
}

fn runtime_fields(mut fields: Fields<'_>, runtime: &Runtime) {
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
        limits: Limits { cpu, memory },
        restart,
        args,
        in_image: _,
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
    for (name, value) in options.iter().flat_map(|it| it.fields()) {
        match name {
            // Their variables may be confidential.
            "postStart" | "preStop" => fields.hide(name, &value.to_string()),
            _ => fields.put(name, value),
        }
    }
    for (name, it) in [("readiness", readiness), ("liveness", liveness)] {
        if let Some(it) = it {
            probe(fields.below(name), it);
        }
    }
    fields.option("startupSeconds", *startup_s);
    fields.option("terminationGracePeriodSeconds", *grace_s);
    fields.flow("stopSignal", stop_signal);
    fields.option("workingDir", working_dir.as_ref());
    fields.option("user", user.as_ref());
    for it in volumes {
        volume(fields.below(format_args!("volumes.{}", it.name)), it);
    }
    for ConfigFile {
        path,
        content,
        mode,
    } in files
    {
        let mut file = fields.below(format_args!("files.{path}"));
        file.hide("content", content);
        file.put("mode", format_args!("{mode:04o}"));
    }
    for SecretUse {
        name,
        env,
        path,
        mode,
        revision: _,
    } in secrets
    {
        let mut secret = fields.below(format_args!("secrets.{name}"));
        secret.option("env", env.as_ref());
        secret.option("path", path.as_ref());
        secret.option("mode", mode.map(|it| format!("{it:04o}")));
    }
    fields.unless_default("limits.cpu", cpu);
    fields.unless_default("limits.memory", memory);
    fields.option("limits.memory", uncapped_memory.then_some("none"));
    fields.flow_unless_default("restart", restart);
    fields.flow("args", args);
    fields.unless_default("readOnlyRoot", read_only_root);
    fields.flow("imagePullSecrets", image_pull_secrets);
    fields.flow_unless_default("egress", egress);
    fields.flow("constraints.arch", arch);
    fields.labels("nodeSelector", node_selector);
    if let Some(template) = pod_template {
        fields.hide("podTemplate", &template.0);
    }
}

fn probe(mut fields: Fields<'_>, probe: &Probe) {
    let Probe {
        check,
        initial_delay_s,
        period_s,
        timeout_s,
        failure_threshold,
        success_threshold,
    } = probe;
    match check {
        ProbeCheck::Grpc { port, service } => {
            fields.put("grpc.port", port);
            fields.unless_default("grpc.service", service);
        }
        ProbeCheck::Http {
            path,
            port,
            headers,
        } => {
            for (name, value) in headers {
                fields.below("httpGet.httpHeaders").hide(name, value);
            }
            fields.put("httpGet.path", path);
            fields.put("httpGet.port", port);
        }
        ProbeCheck::Tcp { port } => fields.put("tcpSocket.port", port),
        ProbeCheck::Exec { command } => fields.flow("exec.command", command),
    }
    fields.put("initialDelaySeconds", initial_delay_s);
    fields.put("periodSeconds", period_s);
    fields.put("timeoutSeconds", timeout_s);
    fields.put("failureThreshold", failure_threshold);
    fields.put("successThreshold", success_threshold);
}

fn volume(mut fields: Fields<'_>, volume: &Volume) {
    let Volume {
        name: _,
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
    fields.option("claimName", claim_name.as_ref());
    fields.option("subPath", sub_path.as_ref());
    fields.unless_default("create", create);
    fields.option("upload", upload.as_ref());
    fields.put("mountPath", mount_path);
    fields.option("hostPath", host_path.as_ref());
    fields.unless_default("readOnly", read_only);
    fields.option("shared", *shared);
    fields.option("emptyDir", empty_dir.then_some("{}"));
    if let Some(it) = memory {
        let mut tmpfs = fields.below("emptyDir");
        tmpfs.put("medium", "Memory");
        tmpfs.option("sizeLimit", it.size);
        tmpfs.option("mode", it.mode.map(|it| format!("{it:04o}")));
        tmpfs.unless_default("uid", &it.uid);
        tmpfs.unless_default("gid", &it.gid);
    }
    fields.option("size", *size);
    fields.option("storageClassName", storage_class.as_ref());
}
