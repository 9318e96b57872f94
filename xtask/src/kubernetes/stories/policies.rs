//! NetworkPolicies in paris hold on `net1`, for callers in both clusters.

use std::thread;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{
    annotated,
    chart::is_in_mesh,
    load::{self, Load},
    pods, refuses, says,
};
use crate::kubernetes::{
    cluster::wait,
    testbed::{PATIENCE, Testbed},
};

/// Names, which are also labels, and namespaces.
const CALLERS: [(&str, &str); 3] = [("front", "shop"), ("other", "shop"), ("front", "default")];
const UPGRADE: &str = "upgrade weft daemonset/chart -n weft-system --reuse-values --wait --set";

pub(super) fn policy(ingress: &Value) -> Value {
    json!({ "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": { "name": "guard", "namespace": "shop" }, "spec": { "podSelector": {}, "ingress": ingress } })
}

/// Needs the manual's nginx and goal, and the pod `client`.
pub(super) fn default_deny(bed: &Testbed) -> Result<()> {
    pods::with(&[(&bed.paris, &[policy(&json!([]))])], || {
        bed.soon(
            "a default deny in paris leaves berlin's callers with berlin's pod",
            || {
                let answers = pods::answers(&bed.berlin, "client", "nginx-balanced")?;
                ensure!(
                    answers == pods::ready(&bed.berlin, "app=nginx", 1)?,
                    "{answers:?} answer"
                );
                Ok(())
            },
        )?;
        pods::with(&[(&bed.berlin, &[policy(&json!([]))])], || {
            bed.soon("one in berlin too closes the Service and the goal", || {
                for host in ["nginx-balanced", &load::address(bed, load::SITE)?] {
                    refuses(pods::answers(&bed.berlin, "client", host), "refused")?;
                }
                Ok(())
            })
        })
    })?;
    bed.soon("they get through without it", || {
        annotated::both_answer(bed)
    })
}

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report.step("NetworkPolicies");
    let (berlin, paris) = (&bed.berlin, &bed.paris);
    for name in ["berlin", "paris"] {
        berlin.weft(&format!("cluster set {name} --share shop,default"), "")?;
    }
    let callers = CALLERS.map(|(name, namespace)| {
        let mut pod = pods::attached(name, "n1");
        pod["metadata"]["namespace"] = json!(namespace);
        pod
    });
    let mut service = pods::web_service("guarded");
    service["metadata"]["annotations"]["weft.dev/allow-namespaces"] = json!("default");
    let servers = [pods::web("guarded", "n1"), service, policy(&json!([{}]))];
    let seen = pods::with(
        &[(berlin, &callers), (paris, &callers), (paris, &servers)],
        || tell(bed),
    );
    berlin.weft("cluster set berlin --unset share", "")?;
    berlin.weft("cluster set paris --share shop", "")?;
    bed.soon("the mesh is as before", || is_in_mesh(bed, paris))
        .and(seen)
}

/// Fails unless each of [`CALLERS`] reaches these ports, in both clusters.
fn reach(bed: &Testbed, vip: &str, wanted: [&str; 3]) -> Result<()> {
    let script = &format!(
        "echo $(for port in 80 81; do echo 'GET /' | nc -w 2 {vip} $port | grep -q guarded && echo $port; done)"
    );
    thread::scope(|scope| {
        let calls = bed.clusters().map(|cluster| {
            CALLERS.map(|(name, namespace)| {
                scope.spawn(move || cluster.exec(&format!("{name} -n {namespace}"), script))
            })
        });
        let seen = calls
            .into_iter()
            .flatten()
            .map(|it| it.join().expect("the thread returns its errors"));
        let seen = seen.collect::<Result<Vec<_>>>()?;
        ensure!(
            seen.iter().map(|it| it.trim()).eq(wanted.repeat(2)),
            "{seen:?}"
        );
        Ok(())
    })
}

/// Limits `front` in both clusters. Its callee is a pod of its own cluster in paris, and a remote one in berlin.
fn limit_egress(bed: &Testbed, vip: &str) -> Result<()> {
    let to = |name: &str| json!([{ "podSelector": { "matchLabels": { "run": name } } }]);
    let block = |cidr: &str| json!([{ "to": [{ "ipBlock": { "cidr": cidr } }] }]);
    let all = "80 81";
    for (claim, egress, ports) in [
        (
            "a pod that is denied all egress calls no VIP",
            json!([]),
            "",
        ),
        (
            "an egress rule by label and port holds",
            json!([{ "to": to("guarded"), "ports": [{ "port": 8080 }] }]),
            "80",
        ),
        (
            "one for other pods opens nothing",
            json!([{ "to": to("other") }]),
            "",
        ),
        (
            "an ipBlock around the mesh opens it",
            block("0.0.0.0/0"),
            all,
        ),
        ("one beside the mesh does not", block("192.0.2.0/24"), ""),
    ] {
        let policy = [
            json!({ "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": { "name": "leash", "namespace": "shop" },
            "spec": { "podSelector": to("front")[0]["podSelector"], "policyTypes": ["Egress"], "egress": egress } }),
        ];
        pods::with(&[(&bed.berlin, &policy), (&bed.paris, &policy)], || {
            bed.soon(claim, || reach(bed, vip, [ports, all, all]))
        })?;
    }
    Ok(())
}

fn tell(bed: &Testbed) -> Result<()> {
    let (berlin, paris, all) = (&bed.berlin, &bed.paris, "80 81");
    let vip = wait(PATIENCE, || load::address(bed, "shop/kubernetes/guarded"))?
        .0
        .replace(":80", "");
    limit_egress(bed, &vip)?;
    let front = json!({ "podSelector": { "matchLabels": { "run": "front" } } });
    let default = json!({ "namespaceSelector": { "matchLabels": { "kubernetes.io/metadata.name": "default" } } });
    for (claim, ingress, wanted) in [
        ("all callers get through at first", json!([{}]), [all; 3]),
        ("default deny holds", json!([]), [""; 3]),
        (
            "a rule by label holds",
            json!([{ "from": [front] }]),
            [all, "", ""],
        ),
        (
            "a rule by namespace holds",
            json!([{ "from": [default] }]),
            ["", "", all],
        ),
        (
            "rules by port hold",
            json!([{ "from": [front], "ports": [{ "port": 8080 }] }, { "from": [default], "ports": [{ "port": "admin" }] }]),
            ["80", "", "81"],
        ),
    ] {
        paris.apply(&policy(&ingress).to_string())?;
        bed.soon(claim, || reach(bed, &vip, wanted))?;
    }
    for cluster in bed.clusters() {
        cluster.kubectl("-n shop label --overwrite pod other run=front")?;
    }
    bed.soon("a caller's new label counts", || {
        reach(bed, &vip, ["80", "80", "81"])
    })?;
    let is_reported = |text: &str| {
        pods::event(paris, "guarded", text)?;
        says(
            &berlin
                .weft("diagnose", "")
                .unwrap_or_else(|it| format!("{it:#}")),
            text,
        )
    };
    bed.soon("an event and diagnose say who can call", || {
        is_reported("shop with run=front on port 80/TCP")
    })?;
    let mut fresh = pods::attached("front", "n2");
    fresh["metadata"]["name"] = json!("fresh");
    fresh["spec"]["restartPolicy"] = json!("Never");
    fresh["spec"]["containers"][0]["command"] =
        json!(["sh", "-c", format!("echo 'GET /' | nc {vip} 80")]);
    pods::with(&[(berlin, &[fresh])], || {
        bed.soon("a new pod's first call is admitted", || {
            says(&berlin.kubectl("-n shop logs fresh")?, "guarded")
        })
    })?;
    let load = Load::start(
        berlin,
        "front",
        "slow",
        &format!("--answers text --rate 5 --within 30 http://{vip}/slow"),
    )?;
    pods::restart(berlin, "deployment/weft-agent")?;
    pods::restart(berlin, "daemonset/weft-netmanager")?;
    bed.check("the rules outlast restarts of Weft", || {
        reach(bed, &vip, ["80", "80", "81"]).map(|()| "")
    });
    paris.helm(&format!("{UPGRADE} networkPolicies=warn"))?;
    let seen = bed.soon("warn admits all, and says so", || {
        reach(bed, &vip, [all; 3])?;
        is_reported("NetworkPolicy guard does not apply")
    });
    paris.helm("rollback weft -n weft-system --wait")?;
    load.stop()?;
    bed.check("an admitted caller noticed none of this", || {
        load.none_failed()
    });
    seen
}
