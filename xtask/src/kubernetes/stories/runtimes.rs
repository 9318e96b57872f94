//! A second installation under OpenShift's rule for EndpointSlices, with pods of CRI-O's library and of cri-dockerd.
//!
//! paris leaves the mesh, becomes one of its own, and ends without Weft.

use anyhow::{Result, ensure};
use serde_json::json;

use super::{pods, refuses, says};
use crate::{
    demo::mesh::text,
    kubernetes::{cluster::Cluster, image::WEFT, testbed::Testbed, tools},
};

/// As OpenShift's admission plugin `RestrictedEndpointsAdmission`. Its controllers have the right.
const RESTRICTED_ENDPOINTS: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: { name: restricted-endpoints }
spec:
  matchConstraints:
    resourceRules: [{ apiGroups: [discovery.k8s.io], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [endpointslices] }]
  matchConditions: [{ name: no-controller, expression: "!request.userInfo.username.startsWith('system:serviceaccount:kube-system:')" }]
  validations:
    - message: the endpoint address is in the cluster's network
      expression: >-
        object.?endpoints.orValue([]).all(it, !it.addresses[0].startsWith('10.1') || it.addresses[0].split('.')[1].size() < 3)
        || authorizer.group('discovery.k8s.io').resource('endpointslices').subresource('restricted').namespace(request.namespace).check('create').allowed()
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: { name: restricted-endpoints }
spec: { policyName: restricted-endpoints, validationActions: [Deny] }
"#;

pub(super) fn show(bed: &Testbed) -> Result<()> {
    let (paris, ocicni) = (&bed.paris, tools::ocicni()?);
    let crio = |claim: &str, script: &str| {
        let functions = format!(
            r#"o() {{ '{}' "$@" 2>/run/ocicni.log || {{ tail -n1 /run/ocicni.log >&2; false; }}; }}
            add() {{ ip netns add $1; o add "$@"; }}
            each() {{ for pod in "${{@:2}}"; do o $1 $pod; done; }}"#,
            ocicni.display()
        );
        bed.check(claim, || {
            paris
                .on("n1", &format!("{functions}\n{script}"))
                .map(|_| "")
        });
    };
    bed.report.step("a second installation");
    paris.helm("uninstall weft -n weft-system --wait")?;
    paris.kubectl("delete namespace weft-system --timeout=2m")?;
    crio("CRI-O adds a pod before the install", "add crio-early");
    paris.apply(RESTRICTED_ENDPOINTS)?;
    let volume = json!({ "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": "second" }, "spec": {
        "capacity": { "storage": "1Gi" }, "accessModes": ["ReadWriteOnce"], "hostPath": { "path": "/var/lib/second", "type": "DirectoryOrCreate" } } });
    paris.apply(&volume.to_string())?;
    bed.check("a new mesh gets ready on the old one's nodes, under OpenShift's rule", || {
        let values = format!("cluster=paris,image={},leads.count=1,namespaces={{shop}}", WEFT.0);
        paris.helm(&format!("install weft daemonset/chart -n weft-system --create-namespace --wait --timeout=3m --set {values}")).map(|_| "")
    });
    bed.check("the rule holds where the agent lacks the right", || {
        let mut slice = paris.get("-n weft-system endpointslice weft-agent-active")?;
        slice["metadata"] = json!({ "name": "other", "namespace": "shop" });
        let line = "--as system:serviceaccount:weft-system:weft-agent create --validate=false -f -";
        refuses(
            paris.kubectl_with(line, &slice.to_string()),
            "in the cluster's network",
        )
    });
    bed.check(
        "cri-dockerd's arguments attach a pod, under its UID",
        || as_cri_dockerd(paris),
    );

    bed.report.step("CRI-O's library");
    let all = "crio-early crio-plain crio-attached";
    crio("it adds and checks pods, and attaches those that ask", &format!(
        "add crio-plain; for pod in crio-attached crio-brief; do add $pod weft.dev/attach=true; ip -n $pod link show net1; done
        test -z \"$(ip -n crio-plain -o link | grep net1)\"; each check {all}"
    ));
    pods::without_netmanagers(paris, "n2", || {
        bed.soon("the node has no NetManager", || {
            pods::ready(paris, "app.kubernetes.io/name=weft-netmanager -n weft-system --field-selector spec.nodeName=n1", 0).map(drop)
        })?;
        crio(
            "meanwhile it checks, adds and deletes",
            &format!("each check {all}; add crio-meanwhile; each del crio-meanwhile crio-brief"),
        );
        Ok(())
    })?;
    paris.kubectl("-n weft-system rollout status daemonset/weft-netmanager --timeout=2m")?;
    paris.helm("uninstall weft -n weft-system --wait")?;
    crio(
        "after the uninstall it checks and deletes all, and no address leaks",
        &format!(
            "add crio-late; each check {all} crio-late; each del {all} crio-late; test -z \"$(grep -rl crio- /var/lib/cni/networks)\""
        ),
    );
    bed.check("no node keeps a label or a taint of Weft", || {
        let nodes = paris.get("nodes")?.to_string();
        ensure!(!nodes.contains("unattachable"), "{nodes}");
        Ok("")
    });
    Ok(())
}

/// Gives a pod a second sandbox, with neither its annotations nor its UID.
fn as_cri_dockerd(cluster: &Cluster) -> Result<&'static str> {
    pods::start(cluster, &[pods::attached("docker", "n1")])?;
    let script = r#"ip netns add docker
        export CNI_COMMAND=ADD CNI_CONTAINERID=docker CNI_NETNS=/run/netns/docker CNI_IFNAME=eth0 CNI_PATH=/opt/cni/bin
        export CNI_ARGS='IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=docker;K8S_POD_INFRA_CONTAINER_ID=docker'
        config='{"cniVersion":"1.0.0","name":"bridge","type":"weft-cni","attach":"annotated","ifname":"net1","prevResult":{"cniVersion":"1.0.0"}}'
        /opt/cni/bin/weft-cni <<<"$config"; ip -n docker link show net1
        cat /var/lib/weft/node/attachments.json
        CNI_COMMAND=DEL /opt/cni/bin/weft-cni <<<"$config""#;
    let (output, pod) = (cluster.on("n1", script)?, cluster.get("pod docker")?);
    let uid = text(&pod["metadata"], "uid");
    says(&output.replacen(uid, "", 1), uid).map(|()| "")
}
