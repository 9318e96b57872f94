//! CHECK.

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
        let door = FakeCniServer::open();
        let add = Plugin::new("ADD", &door).on(&host, &pod);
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
fn check_fails_without_registration_result_or_netmanager() {
    let (host, pod) = host_and_pod();
    let door = FakeCniServer::open();
    let add = Plugin::new("ADD", &door).on(&host, &pod);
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
    let (code, _) = check
        .clone()
        .set("socket", "/run/weft-cni-nowhere/cni.sock")
        .fail();
    assert_eq!(code, 11);
    door.mood("check", InjectedFault::Refuse(100, "not published"));
    let (code, message) = check.fail();
    assert_eq!((code, &*message), (101, "not published"));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn the_clusters_chain_keeps_its_addresses_and_routes_and_passes_check() {
    let (host, pod) = host_and_pod();
    let door = FakeCniServer::open();
    let prev = json!({
        "cniVersion": "1.1.0",
        "interfaces": [{"name": "eth0", "sandbox": pod.path()}],
        "ips": [{"address": "10.244.0.7/24", "gateway": "10.244.0.1", "interface": 0}],
        "routes": [{"dst": "0.0.0.0/0"}],
    });
    let annotations = json!({"io.kubernetes.cri.pod-annotations": {"weft.dev/attach": "true"}});
    let add = Plugin::new("ADD", &door)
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
