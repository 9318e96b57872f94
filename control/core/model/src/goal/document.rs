//! The goal file as it is written: one document, with the line of each field, nothing checked but its form.
//!
//! Unknown fields are refused. The JSON Schema is made of these types, so that it and the parser agree.

use std::{borrow::Cow, collections::BTreeMap};

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::Deserialize;
use serde_saphyr::Spanned;

pub(super) use self::{
    autoscale::AutoscaleDoc,
    graph::LinksDoc,
    lists::{SecretName, Words},
    runtime::{FileDoc, HeaderDoc, LimitsDoc, ProbeDoc, SecretDoc, VolumeDoc},
    variables::{Value, Variable, Variables},
};

use super::{
    size::{MAX_PRIORITY, MAX_TOLERATION_S, MIN_PRIORITY},
    yaml::Numeral,
};

mod autoscale;
mod backup;
pub(super) mod fleet;
mod graph;
mod lists;
pub(super) mod options;
pub(super) mod publish;
mod runtime;
mod variables;

/// A string with its source position.
pub(super) type Text = Spanned<String>;
/// An integer with its source position.
pub(super) type Whole = Spanned<i64>;
/// Seconds, or a time with its unit, with its source position.
pub(super) type Time = Spanned<Numeral>;

impl JsonSchema for Numeral {
    fn schema_name() -> Cow<'static, str> {
        "Numeral".into()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": ["string", "integer"] })
    }
}

/// One document of a goal file, with an application and its desired state.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
#[schemars(title = "MeshApplication")]
pub(super) struct Document {
    /// `weft.dev/v1alpha1`.
    #[schemars(with = "String", extend("const" = super::API_VERSION))]
    pub(super) api_version: Text,
    /// `MeshApplication`.
    #[schemars(with = "String", extend("const" = super::KIND))]
    pub(super) kind: Text,
    /// Its name.
    pub(super) metadata: MetadataDoc,
    /// The desired state of the application.
    pub(super) spec: SpecDoc,
}

/// The fields that identify a document.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Heading {
    pub(super) api_version: Text,
    pub(super) kind: Text,
    pub(super) metadata: MetadataDoc,
}

/// The name of an application.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct MetadataDoc {
    /// An RFC 1123 label.
    #[schemars(with = "String", extend("pattern" = LABEL))]
    pub(super) name: Text,
    /// An RFC 1123 label; `default` when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<String>", extend("pattern" = LABEL))]
    pub(super) namespace: Option<Text>,
}

/// The pattern that [`crate::name::Name`] accepts.
const LABEL: &str = "^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$";

/// The desired state of the application.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct SpecDoc {
    /// Its services.
    pub(super) services: Vec<ServiceDoc>,
    /// Calls between services; a link also permits the call. `all` links every pair of its services.
    #[serde(default)]
    pub(super) links: LinksDoc,
    /// Weights of the placement goals; equal when it is left out.
    #[serde(default)]
    pub(super) weights: Option<WeightsDoc>,
    /// Permissions to call without a link.
    #[serde(default)]
    pub(super) grants: Vec<GrantDoc>,
    /// A higher priority preempts lower ones when capacity is short; 0 when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<i32>", extend("minimum" = MIN_PRIORITY, "maximum" = MAX_PRIORITY))]
    pub(super) priority: Option<Whole>,
    /// Labels of the clusters among which it is planned first; derived from its constraints and callers when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<BTreeMap<String, String>>")]
    pub(super) partition: Option<Spanned<BTreeMap<String, String>>>,
    /// Its services' names also resolve below this domain and its beginnings, as in Kubernetes: `shop.svc.cluster.local`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) domain: Option<Text>,
    /// Limits for all its instances together.
    #[serde(default)]
    pub(super) budget: Option<BudgetDoc>,
    /// The Compose project that it stands for. Each apply then starts the services that have exited.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) project: Option<Text>,
    /// Every matching cluster runs a copy of it, and updates reach them in waves.
    #[serde(default)]
    #[schemars(with = "Option<fleet::FleetDoc>")]
    pub(super) fleet: Option<Spanned<fleet::FleetDoc>>,
}

/// Limits on the power and carbon of the CPU that an application requests.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct BudgetDoc {
    /// Power, W.
    #[serde(default)]
    #[schemars(with = "Option<u32>")]
    pub(super) watts: Option<Whole>,
    /// Grams of CO2e per hour.
    #[serde(default)]
    #[schemars(with = "Option<u32>")]
    pub(super) carbon: Option<Whole>,
}

/// One service.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct ServiceDoc {
    /// An RFC 1123 label, unique in the application.
    #[schemars(with = "String", extend("pattern" = LABEL))]
    pub(super) name: Text,
    /// Container image.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) image: Option<Text>,
    /// Program and arguments.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub(super) command: Vec<Text>,
    /// Like `command`, but always a program of the image, in place of its entrypoint.
    #[serde(default)]
    #[schemars(with = "Option<Vec<String>>")]
    pub(super) entrypoint: Option<Vec<Text>>,
    /// Arguments of the image's entrypoint, in place of the image's own.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub(super) args: Vec<Text>,
    /// Secrets of the namespace with logins to the image's registry.
    #[serde(default)]
    #[schemars(with = "Vec<SecretName>")]
    pub(super) image_pull_secrets: Vec<Spanned<SecretName>>,
    /// The container may write only to its volumes.
    #[serde(default)]
    pub(super) read_only_root: bool,
    /// The container's host name; `SERVICE-NUMBER` when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) hostname: Option<Text>,
    /// Further lines of the container's `/etc/hosts`.
    #[serde(default)]
    pub(super) host_aliases: Vec<options::HostAliasDoc>,
    /// The container uses its node's network, and declares no ports; needs `weft privileges allow`.
    #[serde(default)]
    pub(super) host_network: bool,
    /// The container's privileges. Those beyond the default need `weft privileges allow`.
    #[serde(default)]
    pub(super) security_context: options::SecurityContextDoc,
    /// Limits of the container's processes.
    #[serde(default)]
    pub(super) ulimits: Vec<options::UlimitDoc>,
    /// Devices of the host. The service runs on a node that has them all; needs `weft privileges allow`.
    #[serde(default)]
    pub(super) devices: Vec<options::DeviceDoc>,
    /// On hosts, the container sees the host's `/etc/localtime` and `/etc/timezone`.
    #[serde(default)]
    pub(super) host_time_zone: bool,
    /// On hosts, the image's `HEALTHCHECK` is the readiness probe if there is no other.
    #[serde(default)]
    pub(super) image_healthcheck: bool,
    /// On hosts, an exit with 0 completes the container. Until then it is a server, not a job.
    #[serde(default)]
    pub(super) may_complete: bool,
    /// On hosts, with `mayComplete` or `restart: onFailure`: the restarts after which a failure is final.
    #[serde(default)]
    #[schemars(with = "Option<u32>")]
    pub(super) max_restarts: Option<Whole>,
    /// On hosts, the container's files outlast a restart of its process. They still end with the instance.
    #[serde(default)]
    pub(super) keep_writable_layer: bool,
    /// The container's standard streams are a terminal.
    #[serde(default)]
    pub(super) tty: bool,
    /// The container's standard input stays open.
    #[serde(default)]
    pub(super) stdin: bool,
    /// PID 1 of the container is a program that forwards signals and reaps orphans.
    #[serde(default)]
    pub(super) init: bool,
    /// Commands that run in turn in a new container, before it is ready. A failure restarts it.
    #[serde(default)]
    pub(super) post_start: Vec<options::HookDoc>,
    /// Commands that run in turn before the stop signal, within the grace period.
    #[serde(default)]
    pub(super) pre_stop: Vec<options::HookDoc>,
    /// On hosts, the variables of the image that the container does not get.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub(super) unset_env: Vec<Text>,
    /// The container cannot write to its `files` and `secrets`, as always on Kubernetes.
    #[serde(default)]
    pub(super) read_only_files: bool,
    /// `none`: instances reach only their links; `all`: a cloud's metadata service too; `host` when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<super::runtime::EgressWord>")]
    pub(super) egress: Option<Text>,
    /// Labels that the node must have.
    #[serde(default)]
    pub(super) node_selector: BTreeMap<String, String>,
    /// The ports that its addresses answer.
    #[serde(default)]
    pub(super) ports: Vec<PortDoc>,
    /// Undeclared TCP and UDP ports of its addresses lead to the same port of an instance.
    #[serde(default)]
    pub(super) any_port: bool,
    /// `false`: an instance whose calls fail or hang keeps its share of new connections; `true` when it is left out.
    #[serde(default)]
    pub(super) outlier_detection: Option<bool>,
    /// Resets the connections of an instance that fails its readiness probe.
    #[serde(default)]
    pub(super) close_connections_on_unready: bool,
    /// An instance gets calls as soon as it runs, as the members of a quorum must to get ready.
    #[serde(default)]
    pub(super) publish_not_ready_addresses: bool,
    /// While no instance is ready, the unready ones get the calls. None is replaced for being unready.
    #[serde(default)]
    pub(super) fail_open: bool,
    /// Networks of the namespace. It may call the services of other applications on them, by their plain names.
    #[serde(default)]
    pub(super) networks: Vec<options::NetworkDoc>,
    /// The `VOLUME`s of its image outlast an instance. They then keep the slot on its host, like a volume of its own.
    #[serde(default)]
    pub(super) keep_image_volumes: bool,
    /// Further host names, for callers in the application.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub(super) aliases: Vec<Text>,
    /// The services whose instances its addresses lead to; it then has none of its own.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub(super) backends: Vec<Text>,
    /// The DNS name of a database or device outside the mesh, to which its addresses lead. It then needs no image.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) external_name: Option<Text>,
    /// The IP addresses of a database or device outside the mesh. With `balanced` they share the connections.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub(super) addresses: Vec<Text>,
    /// The service of the same namespace that takes its new connections while none of its own instances is usable.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) fallback: Option<Text>,
    /// The services that each of its versions waits for.
    #[serde(default)]
    #[schemars(with = "Vec<graph::Dependency>")]
    pub(super) depends_on: Vec<Spanned<graph::Dependency>>,
    /// The number of instances; 1 when it is left out. With `autoscale`, the number at the start.
    #[serde(default)]
    #[schemars(with = "Option<u32>", extend("minimum" = 0, "maximum" = super::MAX_REPLICAS))]
    pub(super) replicas: Option<Whole>,
    /// Scales the number of instances by their load.
    #[serde(default)]
    pub(super) autoscale: Option<AutoscaleDoc>,
    /// Resources that one instance needs.
    #[serde(default)]
    pub(super) requests: RequestsDoc,
    /// Environment of its instances: `{ NAME: value }`, or a list of `NAME=value` or of `name` and `value`.
    #[serde(default)]
    #[schemars(extend("default" = {}))]
    pub(super) env: Variables,
    /// `one`: never two copies of an instance at a time; `many` when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<super::Writers>")]
    pub(super) writers: Option<Text>,
    /// Placement constraints.
    #[serde(default)]
    pub(super) constraints: ConstraintsDoc,
    /// The policies for which it has addresses; `balanced` and `closest` when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<Vec<String>>")]
    pub(super) policies: Option<Vec<Text>>,
    /// Fixed VIPs that the service requests.
    #[serde(default)]
    pub(super) vips: Vec<VipDoc>,
    /// The clusters that its users call from.
    #[serde(default)]
    pub(super) ingress: Vec<IngressDoc>,
    /// Does nothing and is accepted with a warning. All connections use TCP.
    #[serde(default)]
    pub(super) splice: bool,
    /// Disables optimising moves: it leaves its cluster only when that is lost or drained, or a user moves it.
    #[serde(default)]
    pub(super) pinned: bool,
    /// The time for which it waits for a lost cluster before its instances there are replaced; 0 when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<Numeral>", extend("minimum" = 0, "maximum" = MAX_TOLERATION_S))]
    pub(super) toleration_seconds: Option<Time>,
    /// Scheduled backups of its volumes, on plain hosts.
    #[serde(default)]
    pub(super) backup: Option<backup::BackupDoc>,
    /// `auto` lets it move with its volumes when the gain pays for the copy and the pause; `manual` when it is left out.
    #[serde(default, rename = "move")]
    #[schemars(with = "Option<String>")]
    pub(super) moves: Option<Text>,
    /// The readiness probe; without it, an instance is ready once it listens on every declared TCP port.
    #[serde(default, alias = "readinessProbe")]
    pub(super) readiness: Option<ProbeDoc>,
    /// Restarts the process on failure; checked once the instance has been ready.
    #[serde(default, alias = "livenessProbe")]
    pub(super) liveness: Option<ProbeDoc>,
    /// The time that an instance may take to get ready; by default 60 s until it runs, and 600 s from then on.
    #[serde(default)]
    #[schemars(with = "Option<Numeral>", extend("minimum" = 1, "maximum" = 86400))]
    pub(super) startup_seconds: Option<Time>,
    /// Seconds from the stop signal to SIGKILL. When it is left out: 30, and 5 for a single writer that lost its lease.
    #[serde(default)]
    #[schemars(with = "Option<Numeral>", extend("minimum" = 0, "maximum" = 3600))]
    pub(super) termination_grace_period_seconds: Option<Time>,
    /// The signal that asks an instance to end; SIGTERM when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<super::runtime::StopSignal>")]
    pub(super) stop_signal: Option<Text>,
    /// Working directory.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) working_dir: Option<Text>,
    /// The user it runs as: `postgres`, `999` or `user:group`; root when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) user: Option<Text>,
    /// Directories that outlive an instance.
    #[serde(default)]
    pub(super) volumes: Vec<VolumeDoc>,
    /// Files that are written before an instance starts.
    #[serde(default)]
    pub(super) files: Vec<FileDoc>,
    /// Secrets of the namespace (`weft secret set`) that an instance is given.
    #[serde(default)]
    pub(super) secrets: Vec<SecretDoc>,
    /// Resource limits of one instance.
    #[serde(default)]
    pub(super) limits: LimitsDoc,
    /// `onFailure` or `never` makes it a job that completes; `always` when it is left out.
    #[serde(default, alias = "restartPolicy")]
    #[schemars(with = "Option<super::Restart>")]
    pub(super) restart: Option<Text>,
    /// The time that each new instance of an update must stay ready. When it is left out: 10 for the first, 0 for the others.
    #[serde(default)]
    #[schemars(with = "Option<Numeral>", extend("minimum" = 0, "maximum" = 86400))]
    pub(super) min_ready_seconds: Option<Time>,
    /// Replicas that updates and moves may stop before their replacements are ready: `1`, `25%`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) max_unavailable: Option<Text>,
    /// Instances that updates and moves may start beyond `replicas`: `1`, `25%`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) max_surge: Option<Text>,
    /// No two replicas share a `cluster`, or a `node`.
    #[serde(default)]
    #[schemars(with = "Option<super::Spread>")]
    pub(super) spread: Option<Text>,
    /// A part of a pod template, merged into Weft's. The service then runs only on Kubernetes, where an admin allows it.
    #[serde(default)]
    #[schemars(with = "Option<PodTemplateSchema>")]
    pub(super) pod_template: Option<Spanned<serde_json::Value>>,
}

/// The schema of `podTemplate`: any mapping. The API server knows the fields of its version.
struct PodTemplateSchema;

impl JsonSchema for PodTemplateSchema {
    fn schema_name() -> Cow<'static, str> {
        "PodTemplate".into()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "object" })
    }
}

/// A declared port.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct PortDoc {
    /// An RFC 1123 label, unique in the service.
    #[schemars(with = "String", extend("pattern" = LABEL))]
    pub(super) name: Text,
    /// The port on the service's VIPs.
    #[schemars(with = "u16")]
    pub(super) port: Whole,
    /// The port on which instances listen; `port` when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<u16>")]
    pub(super) target_port: Option<Whole>,
    /// TCP when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<super::Protocol>")]
    pub(super) protocol: Option<Text>,
    /// UDP only: flows move to another instance at once when theirs drains or dies, instead of being drained.
    #[serde(default)]
    #[schemars(with = "bool", extend("default" = false))]
    pub(super) follow: Option<Spanned<bool>>,
    /// Opens a port on nodes that leads to this one: `true`, a number, or `port` and `clusters`. Without `clusters`, in those where the service runs.
    #[serde(default)]
    #[schemars(with = "Option<publish::Publish>")]
    pub(super) publish: Option<Spanned<publish::Publish>>,
    /// `false`: an instance without a readiness probe is ready even if it does not listen here.
    #[serde(default)]
    pub(super) readiness: Option<bool>,
}

/// Resources that one instance needs.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RequestsDoc {
    /// CPU: `250m`, `2`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) cpu: Option<Text>,
    /// Memory: `64Mi`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) memory: Option<Text>,
    /// Disk for the writable layer, temporary files and logs: `2Gi`. It is reserved, and no limit.
    #[serde(default, rename = "ephemeralStorage")]
    #[schemars(with = "Option<String>")]
    pub(super) ephemeral_storage: Option<Text>,
    /// GPUs.
    #[serde(default)]
    #[schemars(with = "Option<u32>")]
    pub(super) gpu: Option<Whole>,
}

/// Placement constraints; each list that is given must be met.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct ConstraintsDoc {
    /// Labels that the cluster must have.
    #[serde(default)]
    pub(super) labels: BTreeMap<String, String>,
    /// Requirements on the cluster's labels, as in Kubernetes; all must be met.
    #[serde(default)]
    pub(super) match_expressions: Vec<RequirementDoc>,
    /// The least `uplink` of a cluster that states one: `10Mbps`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) min_uplink: Option<Text>,
    /// Any of these tiers.
    #[serde(default)]
    #[schemars(with = "Vec<crate::goal::Tier>")]
    pub(super) tier: Vec<Text>,
    /// Any of these regions.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub(super) residency: Vec<Text>,
    /// Any of these clusters: one name, or a list.
    #[serde(default)]
    pub(super) cluster: Words,
    /// Only clusters that state a location near this point.
    #[serde(default)]
    pub(super) location: Option<AreaDoc>,
    /// Any of these architectures of the node, such as `amd64` or `arm64`: one name, or a list.
    #[serde(default)]
    pub(super) arch: Words,
    /// GPUs that one instance needs; the same as `requests.gpu`.
    #[serde(default)]
    #[schemars(with = "Option<u32>")]
    pub(super) gpu: Option<Whole>,
}

/// A requirement on one label.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RequirementDoc {
    /// The label's key.
    #[schemars(with = "String")]
    pub(super) key: Text,
    /// `In`, `NotIn`, `Exists` or `DoesNotExist`.
    #[schemars(with = "String")]
    pub(super) operator: Text,
    /// At least one for `In` and `NotIn`, and none for the others.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub(super) values: Vec<Text>,
}

/// A point, and the longest distance from it.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct AreaDoc {
    /// Degrees north.
    #[schemars(with = "f64", extend("minimum" = -90, "maximum" = 90))]
    pub(super) latitude: Text,
    /// Degrees east.
    #[schemars(with = "f64", extend("minimum" = -180, "maximum" = 180))]
    pub(super) longitude: Text,
    /// The great-circle distance: `50km`.
    #[schemars(with = "String")]
    pub(super) max_distance: Text,
}

/// A fixed VIP that a service requests.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct VipDoc {
    /// The policy; the address must be one of that policy's.
    #[schemars(with = "String")]
    pub(super) policy: Text,
    /// The address, IPv4 or IPv6.
    #[schemars(with = "String")]
    pub(super) address: Text,
}

/// Calls of users from outside the application.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct IngressDoc {
    /// The cluster in which they enter.
    #[schemars(with = "String")]
    pub(super) cluster: Text,
    /// Calls per second.
    #[schemars(with = "u32")]
    pub(super) rate: Whole,
    /// The longest round trip from there to any replica: `20ms`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) max_latency: Option<Text>,
}

/// One service calls another.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct LinkDoc {
    /// The caller, a service of this application.
    #[schemars(with = "String")]
    pub(super) from: Text,
    /// The callee: a service of this application, or `namespace/application/service`.
    #[schemars(with = "String")]
    pub(super) to: Text,
    /// Round-trip time that must not be exceeded: `20ms`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) max_latency: Option<Text>,
    /// The measured share of lost round trips that must not be exceeded: `2%`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) max_loss: Option<Text>,
    /// Traffic in both directions together: `5Mbps`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) bandwidth: Option<Text>,
    /// Calls per second; 1 when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<u32>")]
    pub(super) rate: Option<Whole>,
    /// The policy of the VIP that the plain name of `to` leads to; `balanced` when it is left out.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) policy: Option<Text>,
}

/// Relative weights of the placement goals; a goal that is left out has none.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct WeightsDoc {
    /// Carbon of the power drawn.
    #[serde(default)]
    #[schemars(with = "Option<f64>", extend("minimum" = 0))]
    pub(super) energy: Option<Text>,
    /// Money.
    #[serde(default)]
    #[schemars(with = "Option<f64>", extend("minimum" = 0))]
    pub(super) cost: Option<Text>,
    /// Network latency of calls.
    #[serde(default)]
    #[schemars(with = "Option<f64>", extend("minimum" = 0))]
    pub(super) latency: Option<Text>,
    /// Spare capacity in the cluster.
    #[serde(default)]
    #[schemars(with = "Option<f64>", extend("minimum" = 0))]
    pub(super) performance: Option<Text>,
}

/// Permission to call without a link: to a namespace, or to the hosts of a cluster.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct GrantDoc {
    /// The service that may be called; all of them when neither this nor `services` is given.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) service: Option<Text>,
    /// The services that may be called.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub(super) services: Vec<Text>,
    /// To all instances of this namespace.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) to_namespace: Option<Text>,
    /// To processes on the hosts of this cluster.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub(super) to_hosts_of: Option<Text>,
}
