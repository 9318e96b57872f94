//! The checks of a [`Survey`]: a pure function.

use std::{collections::BTreeMap, net::Ipv4Addr};

use control_model::{
    declared::{Notice, Severity},
    text::listed,
};
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Survey;

#[cfg(test)]
mod tests;

const CNI_BIN: &str = "node.cniBin";
const CNI_CONF: &str = "node.cniConf";
const MULTUS: &str = "multusNetwork";
const FORWARDER: &str = "node.portForwarder";
/// The names of network plugins' DaemonSets contain these.
const NETWORKS: [&str; 11] = [
    "cilium",
    "anetd",
    "calico-node",
    "canal",
    "flannel",
    "aws-node",
    "kindnet",
    "ovnkube-node",
    "antrea-agent",
    "kube-router",
    "multus",
];

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The worst first.
    pub findings: Vec<Notice>,
    /// The chart's values that differ from their defaults.
    pub values: BTreeMap<String, String>,
}

impl Report {
    fn add(&mut self, severity: Severity, message: impl Into<String>, remedy: &str) {
        self.findings.push(Notice {
            severity,
            message: message.into(),
            remedy: remedy.to_owned(),
        });
    }

    fn set(&mut self, name: &str, value: &str) {
        self.values.insert(name.to_owned(), value.to_owned());
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// The names of the objects, if there are any.
fn names<'a>(objects: impl Iterator<Item = &'a Value>) -> Option<String> {
    let names: Vec<_> = objects.map(|it| text(&it["name"])).collect();
    (!names.is_empty()).then(|| listed(names.into_iter()))
}

fn version(value: &Value) -> Option<(u32, u32)> {
    let mut numbers = text(value)
        .split(|it: char| !it.is_ascii_digit())
        .filter_map(|it| it.parse().ok());
    numbers.next().zip(numbers.next())
}

/// The IPv4 prefixes and addresses in a list that spaces or commas separate.
fn prefixes(value: &Value) -> impl Iterator<Item = Ipv4Net> {
    text(value).split([' ', ',']).filter_map(|it| {
        it.parse()
            .ok()
            .or_else(|| it.parse::<Ipv4Addr>().ok().map(Ipv4Net::from))
    })
}

fn host_path<'a>(pod: &'a Value, volumes: &[&str]) -> Option<&'a str> {
    let mut named = items(&pod["volumes"]).filter(|it| volumes.contains(&text(&it["name"])));
    named.find_map(|it| Some(it["hostPath"]["path"].as_str()?.trim_end_matches('/')))
}

impl Survey {
    /// `prefix4` is the mesh's, if it is to be compared.
    #[must_use]
    pub fn check(&self, prefix4: Option<Ipv4Net>) -> Report {
        let mut report = Report::default();
        self.check_nodes(&mut report);
        self.check_platform(&mut report);
        self.check_network(prefix4, &mut report);
        self.check_namespaces(&mut report);
        if let Some(prefix4) = prefix4 {
            self.check_prefix(prefix4, &mut report);
        }
        match self.pod_of("weft-netmanager") {
            Some(installed) => self.check_values(installed, &mut report),
            None if self.storage_classes.iter().any(|it| it["isDefault"] == "true") => {}
            None => report.add(Severity::Warning, "there is no default StorageClass for the leads' volumes", "unless this cluster only joins, set leads.storage.className or create PersistentVolumes"),
        }
        report
            .values
            .retain(|_, it| !["/opt/cni/bin", "/etc/cni/net.d"].contains(&it.as_str()));
        report.findings.sort();
        report
    }

    /// The pod spec of the DaemonSet with the shortest name that contains `name`: `cilium`, not `cilium-envoy`.
    fn pod_of(&self, name: &str) -> Option<&Value> {
        let named = self
            .daemon_sets
            .iter()
            .filter(|it| text(&it["name"]).contains(name));
        named
            .min_by_key(|it| text(&it["name"]).len())
            .map(|it| &it["spec"]["template"]["spec"])
    }

    fn check_nodes(&self, report: &mut Report) {
        let selector = self
            .pod_of("weft-netmanager")
            .and_then(|it| it["nodeSelector"].as_object());
        let nodes = self.nodes.iter().filter(|node| {
            node["info"]["operatingSystem"] == "linux"
                && selector
                    .into_iter()
                    .flatten()
                    .all(|(key, value)| node["labels"][key] == *value)
        });
        if nodes.clone().next().is_none() {
            report.add(
                Severity::Fault,
                "no Linux node matches node.nodeSelector, so none attaches pods",
                "add one, or label one to match",
            );
        }
        let older = |field: &str, least| {
            names(
                nodes
                    .clone()
                    .filter(|it| version(&it["info"][field]).is_some_and(|it| it < least)),
            )
        };
        match older("kubeletVersion", (1, 30)) {
            Some(old) => report.add(
                Severity::Fault,
                format!("Weft needs Kubernetes 1.30 or later, which these nodes lack: {old}"),
                "upgrade them, or leave them out with node.nodeSelector",
            ),
            None => report.add(Severity::Ok, "the nodes run Kubernetes 1.30 or later", ""),
        }
        let remedy = "a NetManager that cannot load its eBPF programs logs what is missing; upgrade such a node, or leave it out with node.nodeSelector";
        match older("kernelVersion", (5, 10)) {
            Some(old) => report.add(
                Severity::Warning,
                format!("Weft is untested before Linux 5.10, which these nodes lack: {old}"),
                remedy,
            ),
            None => report.add(Severity::Ok, "the nodes run Linux 5.10 or later", ""),
        }
    }

    fn check_platform(&self, report: &mut Report) {
        let has = |field: &str, part: &str| {
            self.nodes.iter().any(|it| {
                it.pointer(field)
                    .and_then(Value::as_str)
                    .is_some_and(|it| it.contains(part))
            })
        };
        if has("/info/kubeletVersion", "+k3s") {
            report.set(CNI_BIN, "/var/lib/rancher/k3s/data/cni");
            report.set(CNI_CONF, "/var/lib/rancher/k3s/agent/etc/cni/net.d");
        }
        if has("/spec/providerID", "kind://")
            || has("/spec/providerID", "k3s://k3d-")
            || has("/labels/minikube.k8s.io~1name", "")
        {
            report.set("node.mountBpffs", "true");
        }
        if has("/info/kubeletVersion", "-gke") {
            report.set(CNI_BIN, "/home/kubernetes/bin");
            report.set("criticalPodsQuota", "true");
        }
        if has("/labels/microk8s.io~1cluster", "") {
            report.set(CNI_BIN, "/var/snap/microk8s/current/opt/cni/bin");
            report.set(CNI_CONF, "/var/snap/microk8s/current/args/cni-network");
        }
        if has("/info/osImage", "Talos") {
            report.set("defaultPodSecurity", "baseline");
        }
        if has("/info/containerRuntimeVersion", "cri-o://1.30.") {
            report.set("node.seccompProfile", "Unconfined");
        }
        if has("/labels/node.openshift.io~1os_id", "") {
            report.set(CNI_BIN, "/var/lib/cni/bin");
            report.set(MULTUS, "weft");
            let remedy = format!(
                "oc adm policy add-scc-to-group privileged system:serviceaccounts:{}",
                self.namespace
            );
            report.add(
                Severity::Warning,
                "OpenShift admits Weft's pods only with the SCC privileged",
                &remedy,
            );
        }
    }

    fn check_network(&self, prefix4: Option<Ipv4Net>, report: &mut Report) {
        let found: Vec<_> = NETWORKS
            .into_iter()
            .filter_map(|it| Some((it, self.pod_of(it)?)))
            .collect();
        for (name, pod) in &found {
            report.add(
                Severity::Ok,
                format!("the cluster's network includes {name}"),
                "",
            );
            // Where the network plugin has its files, the runtime looks.
            for (value, volumes) in [
                (CNI_BIN, ["cni-bin-dir", "cni-path", "cni-plugin", "cnibin"]),
                (CNI_CONF, ["cni-net-dir", "etc-cni-netd", "cni", "cni-cfg"]),
            ] {
                if let Some(path) = host_path(pod, &volumes) {
                    report.set(value, path);
                }
            }
        }
        if found.is_empty() {
            report.add(Severity::Ok, "no DaemonSet of a known network plugin runs, so the CNI folders are assumed to be the platform's", "");
        }
        if self.pod_of("multus").is_some() {
            report.set(MULTUS, "weft");
        }
        if self.cilium["cni-exclusive"] == "true" && self.cilium["custom-cni-conf"] != "true" {
            report.add(
                Severity::Fault,
                "Cilium removes other plugins from the CNI configuration",
                "set cni.exclusive=false in Cilium's chart, and restart its pods",
            );
        }
        if matches!(
            text(&self.cilium["kube-proxy-replacement"]),
            "true" | "strict"
        ) || self.pod_of("ovnkube-node").is_some()
        {
            report.set(FORWARDER, "true");
        }
        let mut containers = self
            .pod_of("aws-node")
            .into_iter()
            .flat_map(|it| items(&it["containers"]));
        let spares_mesh = |variable: &Value| match text(&variable["name"]) {
            "AWS_VPC_K8S_CNI_EXTERNALSNAT" => variable["value"] == "true",
            "AWS_VPC_K8S_CNI_EXCLUDE_SNAT_CIDRS" => {
                prefixes(&variable["value"]).any(|it| prefix4.is_none_or(|mesh| it.contains(&mesh)))
            }
            _ => false,
        };
        if containers.any(|it| it["name"] == "aws-node" && !items(&it["env"]).any(spares_mesh)) {
            let prefix = prefix4.map_or("the mesh's IPv4 prefix".to_owned(), |it| it.to_string());
            report.add(
                Severity::Warning,
                "the Amazon VPC CNI rewrites the source of the nodes' packets, so nodes and hostNetwork pods reach no IPv4 VIP",
                &format!("add {prefix} to AWS_VPC_K8S_CNI_EXCLUDE_SNAT_CIDRS of DaemonSet aws-node"),
            );
        }
    }

    fn check_namespaces(&self, report: &mut Report) {
        let (namespace, label) = (&self.namespace, "pod-security.kubernetes.io/enforce");
        let own = self.namespaces.iter().find(|it| it["name"] == **namespace);
        let default = report.values.get("defaultPodSecurity").cloned();
        match own.and_then(|it| it["labels"][label].as_str()).or(default.as_deref()) {
            None | Some("privileged") => report.add(Severity::Ok, format!("no Pod Security label restricts namespace {namespace}"), ""),
            Some(level) => report.add(
                Severity::Fault,
                format!("Pod Security enforces {level} in namespace {namespace}, which forbids Weft's DaemonSets"),
                &format!("kubectl label --overwrite namespace {namespace} {label}=privileged"),
            ),
        }
        let is_captured = |it: &&Value| {
            let labels = &it["labels"];
            labels["istio-injection"] == "enabled"
                || labels["istio.io/rev"].is_string()
                || labels["istio.io/dataplane-mode"] == "ambient"
        };
        if let Some(names) = names(self.namespaces.iter().filter(is_captured)) {
            report.add(
                Severity::Warning,
                format!("Istio captures net1 too, and under STRICT mTLS resets calls to VIPs, in these namespaces: {names}"),
                "annotate attached pods with traffic.sidecar.istio.io/excludeInterfaces: net1, or make their ports PERMISSIVE",
            );
        }
    }

    fn check_prefix(&self, mesh: Ipv4Net, report: &mut Report) {
        let of_nodes = self.nodes.iter().flat_map(|it| {
            items(&it["spec"]["podCIDRs"]).chain(items(&it["addresses"]).map(|it| &it["address"]))
        });
        let of_pools = self
            .pools
            .iter()
            .flat_map(|it| items(&it["spec"]["cidrs"]).chain([&it["spec"]["cidr"]]));
        let others = [
            &self.cilium["cluster-pool-ipv4-cidr"],
            &self.api_service["spec"]["clusterIP"],
        ];
        let used: Vec<_> = of_pools
            .chain(others)
            .chain(of_nodes)
            .flat_map(prefixes)
            .collect();
        let overlap = |own: &Ipv4Net| used.iter().find(|it| it.contains(own) || own.contains(*it));
        let Some(taken) = overlap(&mesh) else {
            return report.add(
                Severity::Ok,
                format!("no range of nodes, pods or Services overlaps {mesh}"),
                "",
            );
        };
        let candidates = [
            "10.16.0.0/12",
            "10.176.0.0/12",
            "172.24.0.0/14",
            "198.18.0.0/15",
        ];
        if let Some(free) = candidates
            .into_iter()
            .find(|it| it.parse().is_ok_and(|it| overlap(&it).is_none()))
            && self.pod_of("weft-netmanager").is_none()
        {
            report.set("leads.prefix4", free);
        }
        report.add(Severity::Fault, format!("the cluster's {taken} overlaps the mesh's {mesh}"), "give a new mesh another leads.prefix4, and check with --prefix4; to join an existing one, renumber the cluster or call VIPs by IPv6");
    }

    /// Compares the needed values with the installed NetManager's pod.
    fn check_values(&self, installed: &Value, report: &mut Report) {
        let is_chained = items(&installed["containers"][0]["command"])
            .any(|it| text(it).starts_with("--cni-conf="));
        for (name, value) in report.values.clone() {
            let is_missing = match name.as_str() {
                CNI_BIN => host_path(installed, &["cni-bin"]) != Some(&value),
                CNI_CONF => is_chained && host_path(installed, &["cni-conf"]) != Some(&value),
                FORWARDER => self.pod_of("weft-ports").is_none(),
                _ => false,
            };
            if is_missing {
                report.add(
                    Severity::Warning,
                    format!("the installed chart's {name} does not suit the cluster's network"),
                    &format!("helm upgrade with --set {name}={value}"),
                );
            }
        }
    }
}
