//! The chart's values, as Helm renders them.

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::{refuses, says};
use crate::kubernetes::testbed::Testbed;

const PROXY: &str = "proxy.httpsProxy=http://u:secret@proxy:3128,proxy.noProxy={10.0.0.0/8}";
const PULL_SECRET: &str =
    "imagePullSecrets[0].name=login,uninstallHook=always --kube-version 1.34.0";
const COPIED_SECRET: &str = "imagePullSecrets[0].name=login,copyImagePullSecrets=true";
const OLD_VALUES: &str = "agent=null,metrics=null,ipFamily=null,uninstallHook=null,imagePullSecrets=null,\
    leads.priorityClassName=null,node.priorityClassName=null,node.tolerations=null,node.nodeSelector=null";

fn render(bed: &Testbed, values: &str) -> Result<String> {
    bed.berlin.helm(&format!(
        "template weft daemonset/chart -n weft-system --set cluster=x,{values}"
    ))
}

/// Runs after the uninstall, because it adds a Node without a machine.
pub(super) fn show(bed: &Testbed) {
    bed.report
        .step("the chart on other platforms, and without Helm's hooks");
    show_rendered(bed);
    bed.check("the API server takes the presets", || presets(bed));
    show_gitops(bed);
    bed.check("a namespace that is no longer listed is cleaned", || {
        closed_namespace(bed)
    });
    bed.check("Pod Security is met before the first pod", || {
        pod_security(bed)
    });
    network(bed);
}

pub(super) fn show_rendered(bed: &Testbed) {
    bed.check("each value reaches its objects", || placement(bed));
}

pub(super) fn show_gitops(bed: &Testbed) {
    bed.check("a sync with another image has another Job", || jobs(bed));
    bed.check("only Helm gets the uninstall hook", || hook(bed));
}

/// Fails unless the chart with `values` has `wanted` so many times.
fn has(bed: &Testbed, values: &str, wanted: &str, count: usize) -> Result<()> {
    let found = render(bed, values)?.matches(wanted).count();
    ensure!(found == count, "{values}: {wanted} is there {found} times");
    Ok(())
}

fn placement(bed: &Testbed) -> Result<&'static str> {
    for (values, wanted, count) in [
        // AppArmor's default profile denies writes below /sys/fs.
        ("join=", "mountPath: /sys", 0),
        ("join=", "--bpffs=/host/bpf/weft", 1),
        ("join=", "privileged: true", 0),
        ("join=", "DAC_OVERRIDE]", 1),
        ("join=", "checksum/configuration: \"", 1),
        ("join=", "\"tolerationSeconds\":10", 2),
        ("join=", "\"kubernetes.io/os\":\"linux\"", 6),
        (PULL_SECRET, "[{\"name\":\"login\"}]", 7),
        (PULL_SECRET, "mountPath: /etc/weft/logins", 0),
        (COPIED_SECRET, "mountPath: /etc/weft/logins", 1),
        ("node.nodeSelector.pool=mesh", "\"pool\":\"mesh\"", 3),
        ("leads.tolerations[0].key=mine", "\"key\":\"mine\"", 1),
        ("agent.priorityClassName=", "system-cluster-critical", 1),
        ("join=", "kind: PodDisruptionBudget", 2),
        ("agent.replicas=1", "kind: PodDisruptionBudget", 1),
        ("agent.resources.limits.memory=3Gi", "3Gi", 1),
        ("node.tunnelImage=other:1", "image: other:1", 1),
        ("node.tunnelImage=other:1", "OnDelete", 0),
        ("metrics.podMonitor.enabled=true", "--metrics=", 3),
        ("metrics.podMonitor.enabled=true", "kind: PodMonitor", 1),
        ("ipFamily=IPv6", "0.0.0.0", 0),
        ("ipFamily=IPv6", "=[$(WEFT_AGENT_SERVICE_HOST)]:", 2),
        ("ipFamily=IPv6", "--advertise=[$(POD)]:7000", 1),
        ("join=x,leads.addresses={a:1}", "--lead=a:1", 1),
        ("multusNetwork=weft", "--cni-unchain=", 1),
        ("namespaces=all", "--share=*", 1),
        ("namespaces.matchLabels.a=b", "--share-only-with=", 1),
        ("leads.share={shop}", "--share-only-with=", 0),
        ("join=", "seLinuxOptions: { type: spc_t }", 2),
        ("node.seccompProfile=Unconfined", "Unconfined", 1),
        (PROXY, "checksum/proxy", 2),
        // helm upgrade --reuse-values leaves new values out.
        (OLD_VALUES, "priorityClassName: \"system-", 4),
    ] {
        has(bed, values, wanted, count)?;
    }
    let on_1_35 = PULL_SECRET.replace("1.34", "1.35");
    refuses(render(bed, &on_1_35), "copyImagePullSecrets")?;
    refuses(render(bed, "facts.uplink=1000Gbps"), "at most 800Gbps")?;
    let source = "sources.carbon_g_kwh.file.path=/carbon";
    refuses(render(bed, source), "facts.carbon_g_kwh is 0")?;
    has(bed, &format!("{source},facts.carbon_g_kwh=1"), "/carbon", 1)?;
    has(bed, "sources.carbon_g_kwh=null", "    sources: {", 0)?;
    refuses(
        render(bed, "imagePullSecrets={login}"),
        "/imagePullSecrets/0",
    )
}

fn presets(bed: &Testbed) -> Result<&'static str> {
    let mut values = "metrics.enabled=true".to_owned();
    for (preset, wanted) in [
        ("gke", "kind: ResourceQuota"),
        ("k3s", "/var/lib/rancher"),
        ("kind", "mountPropagation: Bidirectional"),
    ] {
        values = format!("{values} -f daemonset/chart/presets/{preset}.yaml");
        says(&render(bed, &values)?, wanted)?;
    }
    let all = render(bed, &values)?;
    bed.berlin
        .kubectl_with("apply --dry-run=server -f -", &all)?;
    Ok("")
}

fn jobs(bed: &Testbed) -> Result<&'static str> {
    let name = |values: &str| {
        let all = render(bed, values)?;
        let line = all.lines().find(|it| it.contains("name: weft-init-"));
        line.map(str::to_owned).context("there is no Job")
    };
    let first = name("image=weft:1")?;
    ensure!(first == name("image=weft:1")?, "{first} is not stable");
    ensure!(first != name("image=weft:2")?, "{first} for both images");
    ensure!(name("join=a")? != name("join=b")?, "one for both strings");
    Ok("")
}

fn hook(bed: &Testbed) -> Result<&'static str> {
    has(bed, "join=", "helm.sh/hook:", 0)?;
    has(bed, "uninstallHook=always", "helm.sh/hook: pre-delete", 1)?;
    let by_helm = "cluster=berlin --dry-run=server";
    has(bed, by_helm, "helm.sh/hook: pre-delete", 1)?;
    Ok("")
}

fn closed_namespace(bed: &Testbed) -> Result<&'static str> {
    bed.berlin.kubectl(
        "-n shop create rolebinding weft-withdraw --clusterrole weft-withdraw --serviceaccount weft-system:weft-leave",
    )?;
    let closed = has(bed, "join= --dry-run=server", "--closed=shop", 1);
    // The chart now renders that RoleBinding, and Helm 4 checks the owner of existing objects.
    let listed = "namespaces={shop} --dry-run=server --take-ownership";
    let open = has(bed, listed, "--closed", 0);
    bed.berlin
        .kubectl("-n shop delete rolebinding weft-withdraw")?;
    closed.and(open).map(|()| "")
}

fn pod_security(bed: &Testbed) -> Result<&'static str> {
    let talos = "template weft daemonset/chart --set cluster=x -f daemonset/chart/presets/talos.yaml --dry-run=server";
    bed.berlin.helm(&format!("{talos} -n weft-system"))?;
    refuses(
        bed.berlin.helm(&format!("{talos} -n unlabelled")),
        "pod-security.kubernetes.io/enforce=privileged",
    )
}

fn network(bed: &Testbed) {
    bed.report.step("the chart's network values");
    bed.check("the values of 0.1.0 mean a relay and no proxy", || {
        let all = render(
            bed,
            "proxy=null,leads.relay=null,leads.resources=null,node.relays=null",
        )?;
        for word in ["--no-relay", "--relay", "PROXY"] {
            ensure!(!all.contains(word), "{word} is there");
        }
        Ok("")
    });
    bed.check("addresses, relays and the proxy reach their pods", || {
        for (values, wanted, count) in [
            (
                "leads.addresses={a.example:443,[2001:db8::1]:7}",
                "\"a.example:443,[2001:db8::1]:7\"",
                1,
            ),
            ("leads.relay.enabled=false", "--no-relay", 1),
            ("leads.relay.rate=1Gbps", "--relay-rate=1Gbps", 1),
            ("leads.relay.nodeRate=50Mbps", "--relay-node-rate=50Mbps", 1),
            ("node.relays={r.example:443}", "--relay=r.example:443", 1),
            (PROXY, "u:secret", 1),
            // Both DaemonSets; in a cluster that joins, the agent and the Job too.
            (PROXY, "$(WEFT_LEADS_SERVICE_HOST),10.0.0.0/8", 2),
            (&format!("join=x,{PROXY}"), "name: HTTPS_PROXY", 4),
        ] {
            has(bed, values, wanted, count)?;
        }
        refuses(render(bed, "leads.relay.rate=50MB"), "/leads/relay/rate")?;
        refuses(
            render(bed, "leads.addresses={a.example}"),
            "/leads/addresses/0",
        )
    });
    bed.check("without leads.addresses, an ExternalIP comes first in join strings", || {
        let node = json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": "cloud" }, "status": {
            "conditions": [{ "type": "Ready", "status": "True" }],
            "addresses": [{ "type": "ExternalIP", "address": "2001:db8::1" }],
        }});
        bed.berlin.kubectl_with("create -f -", &node.to_string())?;
        let all = render(bed, "leads.nodePort=30001 --dry-run=server")?;
        says(&all, "\"[2001:db8::1]:30001,$(HOST):30001\"").map(|()| "")
    });
}
