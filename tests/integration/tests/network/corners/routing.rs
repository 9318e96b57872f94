//! Other programs that manage the host's rules and routes.

use std::time::Duration;

use weft_tests::{Netns, mesh::service::balanced, wait_for};

use super::host::TwoNodes;

const FAMILIES: [&str; 2] = ["-4", "-6"];
/// Shorter than the daemon's full resync interval.
const AT_ONCE: Duration = Duration::from_secs(10);

/// The host's routes to a VIP of each family; `None` where it is unreachable.
fn routes(host: &Netns) -> [Option<String>; 2] {
    balanced(6).map(|vip| host.ip(&format!("route get {vip}")).ok())
}

fn wait_routed(host: &Netns) {
    let is_ours =
        |route: &Option<String>| route.as_ref().is_some_and(|it| it.contains("weft-node"));
    wait_for("the host reaches the mesh", AT_ONCE, || {
        routes(host).iter().all(is_ours).then_some(())
    });
}

fn both(host: &Netns, command: &str) -> [String; 2] {
    FAMILIES.map(|family| host.ip(&format!("{family} {command}")).unwrap())
}

/// The commands of wg-quick for `AllowedIPs = 0.0.0.0/0, ::/0`.
fn vpn(host: &Netns, verb: &str) {
    both(host, &format!("rule {verb} not fwmark 51820 table 51820"));
    both(
        host,
        &format!("rule {verb} table main suppress_prefixlength 0"),
    );
    both(host, &format!("route {verb} default dev vpn table 51820"));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn removed_routes_and_rules_come_back_and_without_the_daemon_nothing_leaves() {
    let mut two = TwoNodes::start("networkd", |_| {});
    let host = &two.mesh.node(1).netns;
    let before = both(host, "rule");
    // Repeat enough to outlast the new links' own events, which would also trigger a repair.
    for removal in ["route flush table 22342", "rule delete priority 5747"].repeat(10) {
        both(host, removal);
        wait_routed(host);
        wait_for("the rules are back", AT_ONCE, || {
            (both(host, "rule") == before).then_some(())
        });
    }
    two.exchange();
    // systemd-networkd removes all that is not of protocol kernel.
    two.mesh.node_mut(1).kill();
    let host = &two.mesh.node(1).netns;
    let rules = both(host, "-details rule").concat();
    assert!(
        rules.lines().all(|rule| rule.contains("proto kernel")),
        "{rules}"
    );
    both(host, "route flush table all proto 157");
    assert_eq!(routes(host), [None, None]);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_vpn_that_takes_all_traffic_gets_none_of_the_mesh() {
    let mut two = TwoNodes::start("vpn", |host| {
        host.ip("link add vpn up type veth peer name vpn-far")
            .unwrap();
        host.ip("link set vpn-far up").unwrap();
    });
    let host = &two.mesh.node(1).netns;
    let before = both(host, "rule");
    vpn(host, "add");
    wait_routed(host);
    vpn(host, "delete");
    wait_for("the rules are where they were", AT_ONCE, || {
        (both(host, "rule") == before).then_some(())
    });
    two.exchange();
    two.mesh.node_mut(1).kill();
    let host = &two.mesh.node(1).netns;
    vpn(host, "add");
    assert_eq!(routes(host), [None, None]);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn the_rules_of_the_first_release_are_replaced_and_those_of_others_stay() {
    let two = TwoNodes::start("release", |host| {
        host.ip("rule add to 203.0.113.0/24 unreachable protocol kernel")
            .unwrap();
        for rule in [
            "5746 iif lo lookup 22342",
            "5747 from 10.16.0.0/12 blackhole",
            "5748 lookup 22342",
        ] {
            host.ip(&format!("rule add to 10.16.0.0/12 priority {rule}"))
                .unwrap();
        }
    });
    assert!(
        two.mesh
            .node(1)
            .netns
            .ip("rule")
            .unwrap()
            .contains("203.0.113.0/24")
    );
    let rules = two
        .mesh
        .node(1)
        .netns
        .ip("-details rule list to 10.16.0.0/12")
        .unwrap();
    assert_eq!(
        (rules.lines().count(), rules.matches("proto kernel").count()),
        (4, 4),
        "{rules}"
    );
}
