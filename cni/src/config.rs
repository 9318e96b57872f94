//! The network configuration on stdin (CNI spec 1.1, section 1), and the settings derived from it and the call.
//!
//! `docs/cni.md` lists the keys. Unknown ones belong to other components and are ignored.

use std::{collections::BTreeMap, path::PathBuf};

use netmanager_api::{
    cni::{AttachmentKey, DEFAULT_SOCKET, EGRESS_BANDWIDTH, Resident, blocks_metadata},
    stream::InstanceRef,
};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use crate::{
    call::{Call, Command, check_ifname, check_name},
    error::Error,
    mac::Mac,
    result,
    shaping::EgressRate,
    version::CniVersion,
};

const ANNOTATIONS: &str = "io.kubernetes.cri.pod-annotations";
/// The annotation with which a pod opts in to an interface.
const ATTACH: &str = "weft.dev/attach";
/// With `attach: annotated`, the interface's name in a pod in which Multus uses the configured one.
pub(crate) const SPARE_IFNAME: &str = "weft0";
/// The keys of an instance's identity, in `CNI_ARGS` and in pod annotations.
const IDENTITY: [(&str, &str); 3] = [
    ("WEFT_SERVICE", "weft.dev/service"),
    ("WEFT_INSTANCE_NUMBER", "weft.dev/instance"),
    ("WEFT_EPOCH", "weft.dev/epoch"),
];

/// A checked configuration.
#[derive(Debug)]
pub(crate) struct Config {
    pub(crate) version: CniVersion,
    pub(crate) name: String,
    pub(crate) socket: PathBuf,
    /// The chained interface's name.
    pub(crate) ifname: String,
    pub(crate) prev_result: Option<Map<String, Value>>,
    /// Only pods with the annotation [`ATTACH`] are attached.
    pub(crate) is_by_annotation: bool,
    /// True for the pod of a goal without `egress: all`.
    pub(crate) blocks_metadata: bool,
    /// The namespaces whose pods need no annotation.
    namespaces: Vec<String>,
    /// `cni.dev/valid-attachments`; `None` when the key is missing.
    pub(crate) valid: Option<Vec<ValidAttachment>>,
    mac: Option<String>,
    egress_bps: Option<u64>,
    annotations: BTreeMap<String, String>,
}

/// An attachment that the runtime still knows.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct ValidAttachment {
    #[serde(rename = "containerID")]
    pub(crate) container_id: String,
    pub(crate) ifname: String,
}

#[derive(Deserialize)]
struct Raw {
    name: Option<String>,
    socket: Option<PathBuf>,
    ifname: Option<String>,
    attach: Option<String>,
    /// Any JSON value: without `attach`, the key may belong to another component.
    #[serde(default)]
    namespaces: Value,
    ipam: Option<Value>,
    #[serde(rename = "prevResult")]
    prev_result: Option<Map<String, Value>>,
    #[serde(rename = "runtimeConfig")]
    runtime: Option<Runtime>,
    args: Option<Args>,
    /// A node without pods may have `null`, which is an empty list; a missing key is none.
    #[serde(
        rename = "cni.dev/valid-attachments",
        default,
        deserialize_with = "listed"
    )]
    valid: Option<Vec<ValidAttachment>>,
}

#[derive(Default, Deserialize)]
struct Runtime {
    mac: Option<String>,
    ips: Option<Value>,
    #[serde(rename = "io.kubernetes.cri.pod-annotations")]
    annotations: Option<BTreeMap<String, String>>,
    bandwidth: Option<Bandwidth>,
}

/// The capability `bandwidth` of CNI's conventions; 0 is no limit.
#[derive(Deserialize)]
struct Bandwidth {
    #[serde(rename = "egressRate", alias = "EgressRate")]
    egress_bps: Option<u64>,
}

#[derive(Default, Deserialize)]
struct Args {
    cni: Option<ArgsCni>,
}

#[derive(Default, Deserialize)]
struct ArgsCni {
    mac: Option<String>,
    ips: Option<Value>,
}

fn listed<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Vec<ValidAttachment>>, D::Error> {
    let list: Option<Vec<ValidAttachment>> = Option::deserialize(deserializer)?;
    Ok(Some(list.unwrap_or_default()))
}

impl Config {
    /// Parses and checks a configuration.
    pub(crate) fn parse(stdin: &[u8]) -> Result<Self, Error> {
        let value: Value =
            serde_json::from_slice(stdin).map_err(|error| Error::Decode(error.to_string()))?;
        let version = CniVersion::asked(&value)?;
        let raw: Raw =
            serde_json::from_value(value).map_err(|error| Error::Decode(error.to_string()))?;
        let name = raw.name.unwrap_or_default();
        check_name("name", &name).map_err(Error::Config)?;
        let ifname = raw.ifname.unwrap_or_else(|| "weft0".to_owned());
        check_ifname("ifname", &ifname).map_err(Error::Config)?;
        let socket = raw.socket.unwrap_or_else(|| DEFAULT_SOCKET.into());
        if !socket.is_absolute() || socket.file_name().is_none() {
            return Err(Error::Config(format!(
                "socket = {socket:?} is not the absolute path of the NetManager's CNI socket"
            )));
        }
        let runtime = raw.runtime.unwrap_or_default();
        let args = raw.args.and_then(|args| args.cni).unwrap_or_default();
        let is_by_annotation = match raw.attach.as_deref() {
            None | Some("all") => false,
            Some("annotated") => true,
            Some(other) => {
                return Err(Error::Config(format!(
                    "attach = {other:?} is neither \"all\" (pods) nor \"annotated\" (those that ask for it)"
                )));
            }
        };
        let namespaces = match raw.namespaces {
            listed if is_by_annotation && !listed.is_null() => {
                Vec::deserialize(&listed).map_err(|_| {
                    Error::Config(format!("namespaces = {listed} is not a list of names"))
                })?
            }
            _ => Vec::new(),
        };
        refuse(
            "ipam",
            raw.ipam,
            "the mesh gives the addresses; remove the key",
        )?;
        for (key, ips) in [
            ("runtimeConfig.ips", runtime.ips),
            ("args.cni.ips", args.ips),
        ] {
            refuse(
                key,
                ips,
                "the mesh gives the addresses; ask for a VIP instead",
            )?;
        }
        Ok(Self {
            version,
            name,
            socket,
            ifname,
            prev_result: raw.prev_result,
            is_by_annotation,
            blocks_metadata: runtime.annotations.as_ref().is_some_and(blocks_metadata),
            namespaces,
            valid: raw.valid,
            mac: runtime.mac.or(args.mac),
            egress_bps: runtime
                .bandwidth
                .and_then(|it| it.egress_bps)
                .filter(|it| *it > 0),
            annotations: runtime.annotations.unwrap_or_default(),
        })
    }

    /// True if the runtime has not passed a pod's annotations. A kubelet gives each pod some, and a host's instance has none.
    pub(crate) fn lacks_annotations(&self, call: &Call) -> bool {
        self.annotations.is_empty()
            && !call.pod().name.is_empty()
            && !call.args.contains_key(IDENTITY[0].0)
    }

    /// Takes the API server's word in their place.
    pub(crate) fn describe(&mut self, call: &Call, pod: &Resident) {
        self.blocks_metadata = pod.blocks_metadata;
        let limit = pod.egress_bandwidth.clone();
        self.annotations
            .extend(limit.map(|it| (EGRESS_BANDWIDTH.to_owned(), it)));
        if !self.is_by_annotation || self.prev_result.is_none() {
            return;
        }
        // Multus, which passes the UID, attaches that network by itself.
        let is_left_to_multus = pod.names_weft && !call.pod().uid.is_empty();
        self.annotations.insert(
            ATTACH.to_owned(),
            (pod.is_attached && !is_left_to_multus).to_string(),
        );
        if pod.has_networks {
            SPARE_IFNAME.clone_into(&mut self.ifname);
        }
    }

    /// The names that an ADD may have given the interface, the preferred one first.
    pub(crate) fn ifnames(&self) -> impl Iterator<Item = &str> {
        let spare = (self.is_by_annotation && self.ifname != SPARE_IFNAME).then_some(SPARE_IFNAME);
        [self.ifname.as_str()].into_iter().chain(spare)
    }

    /// True if this plugin must handle the call. In a chain that all pods pass through, it never blocks pods that did
    /// not opt in, even on a node without a NetManager.
    pub(crate) fn concerns(&self, call: &Call, command: Command) -> bool {
        if !self.is_by_annotation {
            return true;
        }
        match (command, &self.prev_result) {
            (Command::Status, _) => false,
            (Command::Add, Some(_)) => match self.annotations.get(ATTACH) {
                Some(value) => value == "true",
                None => is_listed(&self.namespaces, &call.pod().namespace),
            },
            (Command::Check, Some(before)) => {
                call.ifname == self.ifname
                    || self.ifnames().any(|it| result::has_interface(before, it))
            }
            _ => true,
        }
    }

    /// The attachment that `call` names by `ifname`.
    pub(crate) fn key(&self, call: &Call, ifname: &str) -> AttachmentKey {
        AttachmentKey {
            network: self.name.clone(),
            container_id: call.container_id.clone(),
            ifname: ifname.to_owned(),
        }
    }

    /// The interface that an ADD makes: its own name when chained after another plugin, else `CNI_IFNAME`.
    pub(crate) fn interface(&self, call: &Call) -> Result<String, Error> {
        if self.prev_result.is_none() {
            return Ok(call.ifname.clone());
        }
        if self.ifname == call.ifname {
            return Err(Error::Config(format!(
                "ifname = {:?} is the interface of the previous plugin: choose another",
                self.ifname
            )));
        }
        Ok(self.ifname.clone())
    }

    /// The MAC address asked for: `runtimeConfig.mac`, `args.cni.mac` or `MAC` of `CNI_ARGS`, in this order.
    pub(crate) fn mac(&self, call: &Call) -> Result<Option<Mac>, Error> {
        if let Some(mac) = self.mac.as_ref().filter(|mac| !mac.is_empty()) {
            return mac
                .parse()
                .map(Some)
                .map_err(|why| Error::Config(format!("mac: {why}")));
        }
        match call.args.get("MAC").filter(|mac| !mac.is_empty()) {
            Some(mac) => mac
                .parse()
                .map(Some)
                .map_err(|why| Error::Environment(format!("CNI_ARGS: MAC: {why}"))),
            None => Ok(None),
        }
    }

    /// The limit on the pod's sending: `runtimeConfig.bandwidth`, or else its annotation.
    pub(crate) fn egress(&self) -> Result<Option<EgressRate>, Error> {
        let (key, text) = match self.egress_bps {
            Some(bps) => ("runtimeConfig.bandwidth.egressRate", Some(bps.to_string())),
            None => (
                EGRESS_BANDWIDTH,
                self.annotations.get(EGRESS_BANDWIDTH).cloned(),
            ),
        };
        let rate = text.map(|it| it.parse()).transpose();
        rate.map_err(|why| Error::Config(format!("{key}: {why}")))
    }

    /// The attached instance: from `CNI_ARGS`, else from the pod's annotations, else none (a plain client).
    pub(crate) fn instance(&self, call: &Call) -> Result<Option<InstanceRef>, Error> {
        if let Some(ip) = call.args.get("IP").filter(|ip| !ip.is_empty()) {
            return Err(Error::Field {
                key: "CNI_ARGS IP",
                value: ip.clone(),
                way_out: "the mesh gives the addresses; ask for a VIP instead",
            });
        }
        let from_args = identity(&call.args, IDENTITY.map(|(arg, _)| arg))
            .map_err(|why| Error::Environment(format!("CNI_ARGS: {why}")))?;
        // If any pod can opt in by annotation, annotations are not trusted for identity.
        if from_args.is_some() || self.is_by_annotation {
            return Ok(from_args);
        }
        identity(
            &self.annotations,
            IDENTITY.map(|(_, annotation)| annotation),
        )
        .map_err(|why| Error::Config(format!("runtimeConfig.{ANNOTATIONS}: {why}")))
    }
}

/// True if an entry names the namespace, or `*` is there and no entry excludes it. Containers outside Kubernetes have none.
fn is_listed(entries: &[String], namespace: &str) -> bool {
    let has = |entry: &str| entries.iter().any(|it| it == entry);
    let mut exclusions = entries.iter().filter_map(|it| it.strip_prefix('!'));
    let is_excluded = exclusions.any(|it| match it.strip_suffix('*') {
        Some(prefix) => namespace.starts_with(prefix),
        None => namespace == it,
    });
    has(namespace) || (has("*") && !namespace.is_empty() && !is_excluded)
}

/// Rejects an unsupported key unless its value is empty.
fn refuse(key: &'static str, value: Option<Value>, way_out: &'static str) -> Result<(), Error> {
    match value {
        None | Some(Value::Null) => Ok(()),
        Some(Value::Array(list)) if list.is_empty() => Ok(()),
        Some(Value::Object(map)) if map.is_empty() => Ok(()),
        Some(value) => Err(Error::Field {
            key,
            value: value.to_string(),
            way_out,
        }),
    }
}

/// The instance that three keys name together; all of them or none.
fn identity(
    map: &BTreeMap<String, String>,
    keys: [&str; 3],
) -> Result<Option<InstanceRef>, String> {
    let [service, instance, epoch] = keys.map(|key| map.get(key).filter(|v| !v.is_empty()));
    if service.is_none() && instance.is_none() && epoch.is_none() {
        return Ok(None);
    }
    let (Some(service), Some(instance), Some(epoch)) = (service, instance, epoch) else {
        let missing: Vec<_> = keys
            .into_iter()
            .zip([service, instance, epoch])
            .filter_map(|(key, value)| value.is_none().then_some(key))
            .collect();
        return Err(format!(
            "an instance is named by {} together; missing: {}",
            keys.join(", "),
            missing.join(", ")
        ));
    };
    if service.split('/').count() != 3 || service.split('/').any(str::is_empty) {
        return Err(format!(
            "{} = {service:?} is not namespace/application/service",
            keys[0]
        ));
    }
    Ok(Some(InstanceRef {
        service: service.clone(),
        instance: number(keys[1], instance)?,
        epoch: number(keys[2], epoch)?,
    }))
}

fn number<T: std::str::FromStr>(key: &str, text: &str) -> Result<T, String> {
    text.parse()
        .map_err(|_| format!("{key} = {text:?} is not a number from 0"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn config(extra: Value) -> Result<Config, Error> {
        let mut config = json!({ "cniVersion": "1.1.0", "name": "bridge", "type": "weft-cni" });
        let fields = config.as_object_mut().unwrap();
        fields.extend(extra.as_object().unwrap().clone());
        Config::parse(config.to_string().as_bytes())
    }

    #[test]
    fn a_node_without_pods_has_an_empty_list_of_them_and_a_missing_one_is_none() {
        let valid = |value: Value| config(value).unwrap().valid.map(|list| list.len());
        assert_eq!(valid(json!({ "cni.dev/valid-attachments": null })), Some(0));
        let one = json!([{ "containerID": "c", "ifname": "eth0" }]);
        assert_eq!(valid(json!({ "cni.dev/valid-attachments": one })), Some(1));
        assert_eq!(valid(json!({})), None);
    }

    #[test]
    fn a_pod_that_asks_for_an_interface_says_nothing_of_who_it_is() {
        let call = Call {
            container_id: "c".to_owned(),
            netns: None,
            ifname: "eth0".to_owned(),
            args: BTreeMap::new(),
        };
        let says = json!({ ATTACH: "true", "weft.dev/service": "shop/web/bank", "weft.dev/instance": "0", "weft.dev/epoch": "1" });
        let runtime = json!({ ANNOTATIONS: says });
        let own = config(json!({ "runtimeConfig": runtime })).unwrap();
        assert!(own.instance(&call).unwrap().is_some());
        let any = config(json!({ "runtimeConfig": runtime, "attach": "annotated" })).unwrap();
        assert_eq!(any.instance(&call).unwrap(), None);
    }

    #[test]
    fn a_star_lists_every_namespace_that_is_not_excluded() {
        let entries = ["*", "!kube-*", "!lab", "kube-named"].map(str::to_owned);
        for (namespace, wanted) in [
            ("shop", true),
            ("labs", true),
            ("kube-named", true),
            ("lab", false),
            ("kube-system", false),
            ("", false),
        ] {
            assert_eq!(is_listed(&entries, namespace), wanted, "{namespace}");
        }
        assert!(!is_listed(&entries[1..], "shop"));
    }

    #[test]
    fn only_who_asks_for_an_interface_depends_on_the_plugin() {
        let call = Call {
            container_id: "c".to_owned(),
            netns: None,
            ifname: "eth0".to_owned(),
            args: BTreeMap::new(),
        };
        let concerns = |extra: Value, command| config(extra).unwrap().concerns(&call, command);
        let asks = json!({ ANNOTATIONS: { ATTACH: "true" } });
        let some = |prev: Value, runtime: &Value| json!({ "attach": "annotated", "prevResult": prev, "runtimeConfig": runtime });
        assert!(concerns(some(json!({}), &asks), Command::Add));
        assert!(!concerns(some(json!({}), &json!({})), Command::Add));
        // Multus calls it for those only that named its network.
        assert!(concerns(json!({ "attach": "annotated" }), Command::Add));
        assert!(!concerns(json!({ "attach": "annotated" }), Command::Status));
        assert!(!concerns(some(json!({}), &asks), Command::Check));
        assert!(concerns(some(json!({}), &json!({})), Command::Del));
        for command in [Command::Add, Command::Status, Command::Check] {
            assert!(concerns(json!({ "prevResult": {} }), command));
        }
        let error = config(json!({ "attach": "some" })).unwrap_err().to_string();
        assert!(error.contains("attach = \"some\""), "{error}");
    }
}
