//! The planner against the kernel's maps. Its own model of them has neither overlapping slots nor size limits.

#![expect(
    clippy::unwrap_used,
    reason = "a step of a test that fails, fails the test, here as in its body"
)]

use std::{sync::Arc, time::Duration};

use netmanager_api::table::Table;
use serde_json::json;
use weft_netmanager::{
    datapath::Datapath,
    plan::{Inputs, NodeEndpoint, Planner, RUN_REST, Shortage},
    policy::NetworkView,
};
use weft_tests::pinned::DatapathFixture;

struct Node {
    maps: DatapathFixture,
    planner: Planner,
    now: Duration,
}

impl Node {
    fn new() -> Self {
        let mut maps = DatapathFixture::open();
        let (datapath, now) = (maps.datapath(), Duration::ZERO);
        let planner = Planner::adopt(datapath.capacity().unwrap(), datapath.state().unwrap(), now);
        Self { maps, planner, now }
    }

    /// Plans and writes a table, then checks that the kernel holds what the planner believes.
    fn load(&mut self, table: Table) -> Result<(), Shortage> {
        let inputs = Inputs {
            table: &Arc::new(table),
            node: &NodeEndpoint {
                ifindex: 2,
                mac: [2, 0, 0, 0, 0, 1],
                host_mac: [2, 0, 0, 0, 0, 2],
                addr6: "fd77:6566:7400::1:0:1".parse().unwrap(),
                addr4: None,
            },
            pods: &[],
            sight: &NetworkView::default(),
            tunnel: None,
            quota: 0,
        };
        let planned = self.planner.plan(&inputs, self.now);
        let writes = self.planner.writes();
        self.maps.datapath().apply(&writes).unwrap();
        self.planner.wrote(&writes);

        let mut expected = self.planner.have().clone();
        let vips = || expected.vips.values().filter(|vip| vip.slot_count > 0);
        let is_used = |base: &u32| vips().any(|vip| vip.slot_base == *base);
        expected.runs.retain(|base, _| is_used(base));
        assert_eq!(self.maps.datapath().state().unwrap(), expected);
        planned
    }
}

/// A table of services, each given as its number and its count of backends. A service takes two entries of `VIPS`.
fn table(services: impl IntoIterator<Item = (u32, u32)>) -> Table {
    let service = |(number, backends)| {
        let backend = |instance| {
            let addr6 = format!("fd77:6566:7400::2:{number}:{instance}");
            json!({ "instance": instance, "epoch": 1, "node": 2, "addr6": addr6, "state": "ready" })
        };
        json!({
            "name": format!("default/shop/s{number}"),
            "number": number,
            "ports": [{ "protocol": "TCP", "port": 80, "target_port": 8080 }],
            "vips": [{ "policy": "balanced", "addr6": format!("fd77:6566:7400:1000:0:{number:x}::") }],
            "backends": (0..backends).map(backend).collect::<Vec<_>>(),
        })
    };
    serde_json::from_value(json!({
        "revision": { "incarnation": 1, "index": 1 },
        "mesh": { "prefix6": "fd77:6566:7400::/48", "seed": 7 },
        "node": { "number": 1, "blocks4": [] },
        "peers": [],
        "services": services.into_iter().map(service).collect::<Vec<_>>(),
    }))
    .unwrap()
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn slots_that_are_freed_and_reused_in_one_plan_hold_the_new_backends() {
    let mut node = Node::new();
    node.load(table([(1, 1), (2, 1)])).unwrap();
    node.load(table([])).unwrap();
    node.now += RUN_REST;
    node.load(table([(3, 2)])).unwrap();
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_service_replaces_another_in_a_full_map() {
    let mut node = Node::new();
    let eight = |first: u32| table((first..first + 8).map(|number| (number, 1)));
    node.load(eight(1)).unwrap();
    node.load(eight(2)).unwrap();
}
