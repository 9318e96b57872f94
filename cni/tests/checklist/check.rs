//! CHECK.

use netmanager_api::cni::Resident;
use serde_json::{Value, json};

use crate::{
    attach::host_and_pod,
    plugin::Plugin,
    server::{FakeCniServer, InjectedFault},
};

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn check_names_what_is_gone() {
    for (harm, word) in [
        ("link del net1", "net1 is gone"),
        ("link set net1 down", "net1 is down"),
        (
            "link set net1 address 02:00:00:00:00:77",
            "02:00:00:00:00:77",
        ),
        ("link set net1 group 5", "not the interface"),
        ("addr del 10.16.0.34/32 dev net1", "10.16.0.34"),
        ("addr del fd00:1:2::7:0:2/128 dev net1", "fd00:1:2::7:0:2"),
        (
            "route del 10.16.0.0/12 metric 10",
            "route to the mesh via 10.16.0.33",
        ),
        (
            "-6 route del fd00:1:2::/48 metric 10",
            "route to the mesh via fd00:1:2::7:0:1",
        ),
        (
            "-6 route del fd00:1:2::/48 metric 4294967295",
            "unreachable",
        ),
        (
            "neigh del 10.16.0.33 dev net1",
            "permanent neighbour 10.16.0.33",
        ),
    ] {
        let (host, pod) = host_and_pod();
        let server = FakeCniServer::open();
        let add = Plugin::new("ADD", &server).on(&host, &pod);
        let check = add
            .clone()
            .command("CHECK")
            .set("prevResult", add.succeed());
        check.succeed();
        pod.ip(harm);
        let (code, message) = check.fail();
        assert_eq!(code, 101, "{harm}: {message}");
        assert!(message.contains(word), "{harm}: {message}");
        add.command("DEL").succeed();
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn check_fails_without_registration_or_result_but_not_without_a_netmanager() {
    let (host, pod) = host_and_pod();
    let server = FakeCniServer::open();
    let add = Plugin::new("ADD", &server).on(&host, &pod);
    let check = add
        .clone()
        .command("CHECK")
        .set("prevResult", add.succeed());
    let (code, message) = check.clone().set("prevResult", Value::Null).fail();
    assert_eq!(code, 7, "{message}");
    let (code, message) = check
        .clone()
        .set("prevResult", json!({"interfaces": []}))
        .fail();
    assert_eq!(code, 101, "{message}");
    check
        .clone()
        .set("socket", "/run/weft-cni-nowhere/cni.sock")
        .succeed();
    server.mood("check", InjectedFault::Refuse(100, "not published"));
    let (code, message) = check.fail();
    assert_eq!((code, &*message), (101, "not published"));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn the_clusters_chain_keeps_its_addresses_and_routes_and_passes_check() {
    let (host, pod) = host_and_pod();
    let server = FakeCniServer::open();
    let prev = json!({
        "cniVersion": "1.1.0",
        "interfaces": [{"name": "eth0", "sandbox": pod.path()}],
        "ips": [{"address": "10.244.0.7/24", "gateway": "10.244.0.1", "interface": 0}],
        "routes": [{"dst": "0.0.0.0/0"}],
    });
    let annotations = json!({"io.kubernetes.cri.pod-annotations": {"weft.dev/attach": "true"}});
    let add = Plugin::new("ADD", &server)
        .on(&host, &pod)
        .env("CNI_IFNAME", "eth0")
        .set("attach", "annotated")
        .set("runtimeConfig", annotations)
        .set("prevResult", prev.clone());
    let result = add.succeed();
    assert_eq!(result["ips"], prev["ips"]);
    assert_eq!(result["routes"], prev["routes"]);
    assert_eq!(result["interfaces"][2]["name"], "weft0");
    let check = add.command("CHECK").set("prevResult", result);
    check.succeed();
    pod.ip("route del 10.16.0.0/12 metric 10");
    pod.ip("-6 route del fd00:1:2::/48 metric 10");
    let (code, message) = check.fail();
    assert_eq!(code, 101, "{message}");
    assert!(message.contains("routes to the mesh"), "{message}");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_runtime_that_passes_only_the_pods_name_attaches_those_that_ask() {
    for (listed, wanted) in [
        (Some((true, false)), json!("net1")),
        (Some((true, true)), json!("weft0")),
        (Some((false, false)), Value::Null),
        (None, Value::Null),
    ] {
        let ((host, pod), server) = (host_and_pod(), FakeCniServer::open());
        if let Some((is_attached, has_networks)) = listed {
            let uid = "u".to_owned();
            server.list(
                "shop/web",
                Resident {
                    egress_bandwidth: None,
                    blocks_metadata: false,
                    uid,
                    is_attached,
                    names_weft: !has_networks,
                    has_networks,
                },
            );
        }
        let prev = json!({ "interfaces": [{ "name": "eth0", "sandbox": pod.path() }] });
        // As cri-dockerd passes them.
        let args =
            "IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web;K8S_POD_INFRA_CONTAINER_ID=c";
        let add = Plugin::new("ADD", &server)
            .on(&host, &pod)
            .env("CNI_IFNAME", "eth0")
            .env("CNI_ARGS", args)
            .set("attach", "annotated")
            .set("ifname", "net1")
            .set("prevResult", prev);
        add.clone()
            .set("socket", "/run/weft-cni-nowhere/cni.sock")
            .succeed();
        let result = add.succeed();
        assert_eq!(result["interfaces"][2]["name"], wanted);
        add.clone()
            .command("CHECK")
            .set("prevResult", result)
            .succeed();
        add.command("DEL").succeed();
        assert_eq!(server.reservations(), []);
    }
}
