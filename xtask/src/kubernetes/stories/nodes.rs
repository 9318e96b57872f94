//! The plugin under strain, and nodes and clusters that change.

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::{
    chart,
    load::{self, NGINX, SITE},
    pods, refuses, says, standby,
};
use crate::{
    demo::mesh::{socket, text, vip},
    kubernetes::testbed::Testbed,
};

pub(super) fn plugin(bed: &Testbed) -> Result<()> {
    bed.report.step("the CNI plugin");
    without_netmanager(bed)?;
    as_multus(bed)?;
    crowd(bed)
}

fn without_netmanager(bed: &Testbed) -> Result<()> {
    let berlin = &bed.berlin;
    let select = |selector| {
        let patch = json!({ "spec": { "template": { "spec": { "nodeSelector": selector } } } });
        berlin.kubectl(&format!(
            "-n weft-system patch daemonset weft-netmanager -p {patch}"
        ))
    };
    select(json!({ "kubernetes.io/hostname": "n1" }))?;
    bed.soon("a node has no NetManager", || {
        pods::ready(berlin, "app.kubernetes.io/name=weft-netmanager -n weft-system --field-selector spec.nodeName=n2", 0).map(drop)
    })?;
    berlin.apply(&pods::idle("waits", "n2").to_string())?;
    let mut other = pods::idle("other", "n2");
    other["metadata"]["namespace"] = json!("default");
    bed.check("it starts a pod that did not ask for Weft", || {
        pods::start(berlin, &[other]).map(|()| "")
    });
    bed.soon("one that did waits, with an event", || {
        pods::event(berlin, "waits", "no NetManager")
    })?;
    select(json!(null))?;
    bed.soon("it starts once the NetManager is back", || {
        berlin.kubectl("-n weft-system rollout status daemonset/weft-netmanager --timeout=1m")?;
        pods::answers(berlin, "waits", "nginx-balanced").map(drop)
    })
}

/// Calls the plugin as Multus does: with the chart's configuration and CNI_ARGS, without annotations.
fn as_multus(bed: &Testbed) -> Result<()> {
    let berlin = &bed.berlin;
    let rendered = berlin.helm(
        "template daemonset/chart --set cluster=x,multusNetwork=weft -s templates/multus.yaml",
    )?;
    let config = rendered
        .split('\'')
        .nth(1)
        .context("the chart has no configuration for Multus")?;
    let pod = berlin.get("pod plain")?;
    let container =
        text(&pod["status"]["containerStatuses"][0], "containerID").replace("containerd://", "");
    let add = |interface: &str| {
        let script = format!(
            "pid=$(ctr -n k8s.io tasks ls | awk '/{container}/ {{print $2}}')
            CNI_COMMAND=ADD CNI_CONTAINERID={container} CNI_NETNS=/proc/$pid/ns/net CNI_IFNAME={interface} CNI_PATH=/opt/cni/bin \
            CNI_ARGS='IgnoreUnknown=true;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=plain;K8S_POD_UID={}' /opt/cni/bin/weft-cni <<<'{config}'",
            text(&pod["metadata"], "uid")
        );
        berlin.on("n1", &script)
    };
    add("net1")?;
    bed.check("a second network of Weft on one pod is refused", || {
        refuses(add("net2"), "10.16.0.0/12")
    });
    berlin.exec(
        "plain",
        "echo plain >/tmp/index.html; httpd -p 8080 -h /tmp",
    )?;
    berlin.kubectl("-n shop expose pod plain --port 80 --target-port 8080")?;
    berlin.kubectl("-n shop annotate service plain weft.dev/policies=balanced")?;
    bed.soon(
        "a pod that is attached as by Multus calls and is called",
        || {
            pods::answers(berlin, "plain", &load::address(bed, NGINX)?)?;
            pods::answers(
                berlin,
                "client",
                &load::address(bed, "shop/kubernetes/plain")?,
            )
            .map(drop)
        },
    )
}

/// More pods than one block of addresses holds; each is ready once it has reached a VIP.
fn crowd(bed: &Testbed) -> Result<()> {
    let script = format!(
        "for i in $(seq 100); do timeout 5 wget -qO- http://{} && exec httpd -f -p 80; sleep 1; done",
        load::address(bed, NGINX)?
    );
    let member = |number| {
        let mut pod = pods::idle(&format!("crowd-{number}"), "n2");
        pod["metadata"]["labels"]["run"] = json!("crowd");
        let container = &mut pod["spec"]["containers"][0];
        container["command"] = json!(["sh", "-c", script]);
        container["resources"] = json!({});
        container["readinessProbe"] = json!({ "tcpSocket": { "port": 80 }, "periodSeconds": 3 });
        pod.to_string()
    };
    bed.berlin.apply(&(0..40).map(member).collect::<String>())?;
    bed.soon("40 pods at once on one node all reach a VIP", || {
        pods::ready(&bed.berlin, "run=crowd", 40).map(drop)
    })?;
    bed.berlin
        .kubectl("-n shop delete pods -l run=crowd --timeout=3m")
        .map(drop)
}

/// Changes of paris that no later story could build on.
pub(super) fn changes(bed: &Testbed) -> Result<()> {
    bed.report.step("a node is deleted");
    let paris = &bed.paris;
    let agent = standby::active(paris)?;
    let node = if agent["spec"]["nodeName"] == "n1" {
        "n2"
    } else {
        "n1"
    };
    paris.kubectl(&format!("delete node {node}"))?;
    bed.soon("it leaves the mesh", || {
        refuses(chart::is_in_mesh(bed, paris), "1 nodes of paris").map(drop)
    })?;
    paris.on(node, "pkill -x kubelet")?;
    bed.soon("it is back once it has registered again", || {
        chart::is_in_mesh(bed, paris)
    })?;

    bed.report
        .step("a Service range inside the mesh's prefix, and a certificate that is due");
    paris.apply(
        "apiVersion: networking.k8s.io/v1\nkind: ServiceCIDR\nmetadata: { name: inside }\nspec: { cidrs: [10.20.0.0/24] }",
    )?;
    let certificate =
        || anyhow::Ok(paris.get("-n weft-system secret weft-agent")?["data"]["tls.crt"].take());
    let before = certificate()?;
    // A newer authority at the head of ca.crt makes a certificate due.
    bed.shell(
        r#"k="kubectl --context paris -n weft-system"
        both=$(for map in kube-root-ca.crt weft-authority; do $k get configmap $map -o 'jsonpath={.data.ca\.crt}'; done | base64 -w0)
        $k patch secret weft-agent -p "{\"data\":{\"ca.crt\":\"$both\"}}"
        $k delete pod -l app.kubernetes.io/name=weft-agent"#,
    )?;
    bed.soon("the agent renews its certificate in its Secret", || {
        ensure!(certificate()? != before, "it is the same");
        Ok(())
    })?;
    bed.soon("weft get clusters names both prefixes", || {
        says(
            &bed.berlin.weft("get clusters", "")?,
            "10.20.0.0/24 overlaps the mesh's 10.16.0.0/12",
        )?;
        let links = paris.on("n1", "ip -4 address")?;
        ensure!(!links.contains("inet 10.16."), "{links}");
        Ok(())
    })?;
    paris.kubectl("-n shop expose deployment nginx --name inside --port 80 --target-port 8080 --cluster-ip 10.20.0.9")?;
    pods::start(paris, &[pods::idle("six", "n1")])?;
    bed.soon(
        "an attached pod reaches such a Service, and the mesh by IPv6",
        || {
            pods::answers(paris, "six", "10.20.0.9")?;
            pods::answers(
                paris,
                "six",
                &socket(vip(&bed.listed("services")?, SITE, "balanced", 6)?, 80),
            )
            .map(drop)
        },
    )
}
