//! A goal's pod and a mock of the metadata service, which is a namespace that refuses every connection.

use netmanager_api::cni::{METADATA_SERVICES, REACHES_METADATA, Resident, TEMPLATE_VERSION};
use serde_json::json;

use crate::{attach::host_and_pod, netns::Netns, plugin::Plugin, server::FakeCniServer};

/// Puts the mock behind the pod's default routes.
fn cloud(pod: &Netns) -> Netns {
    let cloud = Netns::new("cloud");
    pod.ip(&format!("link set other netns {}", cloud.path().display()));
    cloud.ip("link set lo up");
    cloud.ip("link set other up");
    cloud.ip("addr add 10.244.0.1/24 dev other");
    cloud.ip("addr add fd99::1/64 dev other nodad");
    for address in METADATA_SERVICES {
        cloud.ip(&format!("addr add {address} dev lo"));
    }
    pod.ip("addr add fd99::7/64 dev eth0 nodad");
    pod.ip("-6 route add default via fd99::1");
    cloud
}

fn reaches(pod: &Netns, address: &str, port: u16) -> bool {
    let script = format!("exec 2>&1; (: </dev/tcp/{address}/{port}); true");
    let output = pod.exec(&["env", "LC_ALL=C", "timeout", "30", "bash", "-c", &script]);
    let is_reached = output.contains("Connection refused");
    assert!(
        is_reached || output.contains("Permission denied"),
        "{output}"
    );
    is_reached
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_goals_pod_reaches_only_the_name_server_of_a_metadata_service() {
    for (annotations, is_listed_as_blocked, is_open) in [
        (json!({ TEMPLATE_VERSION: "1" }), false, false),
        (
            json!({ TEMPLATE_VERSION: "1", REACHES_METADATA: "true" }),
            false,
            true,
        ),
        (json!({ "a-users": "pod" }), false, true),
        // Multus passes no annotations.
        (json!({}), true, false),
    ] {
        let ((host, pod), server) = (host_and_pod(), FakeCniServer::open());
        let _cloud = cloud(&pod);
        let resident = Resident {
            uid: "u".to_owned(),
            is_attached: true,
            names_weft: true,
            has_networks: false,
            egress_bandwidth: None,
            blocks_metadata: is_listed_as_blocked,
        };
        server.list("shop/web", resident);
        let add = Plugin::new("ADD", &server)
            .on(&host, &pod)
            .env("CNI_ARGS", "K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web")
            .set(
                "runtimeConfig",
                json!({ "io.kubernetes.cri.pod-annotations": annotations }),
            );
        // A runtime may try again in the same namespace.
        for command in ["ADD", "DEL", "ADD"] {
            add.clone().command(command).succeed();
        }
        for address in METADATA_SERVICES.map(|it| it.to_string()) {
            let reached = [22, 53, 80].map(|port| reaches(&pod, &address, port));
            assert_eq!(
                reached,
                [is_open, true, is_open],
                "{address}: {annotations}"
            );
        }
        assert!(reaches(&pod, "10.244.0.1", 80));
    }
}
