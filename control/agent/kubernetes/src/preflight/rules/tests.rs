use serde_json::json;

use super::*;

fn daemon_set(name: &str, pod: &Value) -> Value {
    json!({ "name": name, "spec": { "template": { "spec": pod } } })
}

fn aws_node(excluded: &str) -> Value {
    let env = json!([{ "name": "AWS_VPC_K8S_CNI_EXCLUDE_SNAT_CIDRS", "value": excluded }]);
    daemon_set(
        "aws-node",
        &json!({ "containers": [{ "name": "aws-node", "env": env }] }),
    )
}

#[test]
fn each_clash_is_named_with_its_way_out_and_a_sound_cluster_has_none() {
    type Change = fn(&mut Survey);
    let cases: &[(Change, &str)] = &[
        (|_| {}, ""),
        (
            |it| it.nodes[0]["info"]["kernelVersion"] = json!("5.4.0-1051-azure"),
            "nodes lack: n1",
        ),
        (
            |it| it.nodes[0]["info"]["kubeletVersion"] = json!("v1.31.2+k3s1"),
            "k3s/data/cni",
        ),
        (
            |it| it.nodes[0]["labels"]["microk8s.io/cluster"] = json!("true"),
            "args/cni-network",
        ),
        (
            |it| it.nodes[0]["labels"]["node.openshift.io/os_id"] = json!("rhcos"),
            "add-scc",
        ),
        (
            |it| it.nodes[0]["info"]["osImage"] = json!("Talos (v1.9.0)"),
            "enforce=privileged",
        ),
        (
            |it| it.nodes[0]["addresses"] = json!([{ "address": "10.20.0.4" }]),
            "10.176.0.0/12",
        ),
        (
            |it| it.cilium["cni-exclusive"] = json!("true"),
            "cni.exclusive=false",
        ),
        (
            |it| it.cilium["cluster-pool-ipv4-cidr"] = json!("10.0.0.0/8"),
            "172.24.0.0/14",
        ),
        (
            |it| it.daemon_sets.push(aws_node("192.168.0.0/16")),
            "add 10.16.0.0/12 to",
        ),
        (
            |it| it.daemon_sets.push(aws_node("192.168.0.0/16,10.0.0.0/8")),
            "",
        ),
        (
            |it| {
                it.daemon_sets
                    .push(daemon_set("kube-multus-ds", &json!({})))
            },
            MULTUS,
        ),
        (
            |it| {
                it.namespaces
                    .push(json!({ "name": "shop", "labels": { "istio-injection": "enabled" } }))
            },
            "excludeInterfaces",
        ),
        (
            |it| it.nodes[0]["info"]["operatingSystem"] = json!("windows"),
            "no Linux node",
        ),
        (
            |it| it.nodes[0]["labels"]["minikube.k8s.io/name"] = json!("minikube"),
            "mountBpffs",
        ),
        (|it| it.storage_classes.clear(), "leads.storage.className"),
        (
            |it| {
                it.nodes[0]["info"]["kubeletVersion"] = json!("v1.31.2+k3s1");
                let volumes = [
                    ("cni-path", "/opt/cni/bin"),
                    ("etc-cni-netd", "/etc/cni/net.d/"),
                ];
                let volumes = volumes
                    .map(|(name, path)| json!({ "name": name, "hostPath": { "path": path } }));
                it.daemon_sets
                    .push(daemon_set("cilium", &json!({ "volumes": volumes })));
            },
            "",
        ),
        (
            |it| {
                it.cilium["kube-proxy-replacement"] = json!("true");
                it.daemon_sets
                    .push(daemon_set("weft-netmanager", &json!({})));
            },
            "--set node.portForwarder=true",
        ),
    ];
    for (change, wanted) in cases {
        let info = json!({ "operatingSystem": "linux", "kernelVersion": "6.12.9", "kubeletVersion": "v1.34.3" });
        let mut survey = Survey {
            nodes: vec![json!({ "name": "n1", "info": info })],
            storage_classes: vec![json!({ "isDefault": "true" })],
            ..Survey::default()
        };
        change(&mut survey);
        let report = survey.check("10.16.0.0/12".parse().ok());
        let is_sound = report.values.is_empty() && report.findings[0].severity == Severity::Ok;
        assert!(
            is_sound == wanted.is_empty() && format!("{report:?}").contains(wanted),
            "{wanted}: {report:?}"
        );
    }
}
