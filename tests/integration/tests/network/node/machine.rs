//! A node by itself, and the one service of its table.

use std::{
    net::{Ipv4Addr, Ipv6Addr},
    time::Duration,
};

use ebpf_common::addr::Policy;
use netmanager_api::table::{Backend, Service, Table, Vip};
use weft_tests::{
    Netns,
    mesh::{Node, service},
};

/// A daemon that starts loads programs; a debug build on a busy machine takes a second.
pub(crate) const SOON: Duration = Duration::from_secs(60);

pub(crate) const VIP4: Ipv4Addr = Ipv4Addr::new(10, 24, 0, 5);
pub(crate) const UNLINKED4: Ipv4Addr = Ipv4Addr::new(10, 24, 0, 6);

pub(crate) fn vip6() -> Ipv6Addr {
    "fd12:3456:789a:1000:0:5::".parse().unwrap()
}

pub(crate) fn unlinked6() -> Ipv6Addr {
    "fd12:3456:789a:1000:0:6::".parse().unwrap()
}

/// The table of node 1 with one service, TCP 80 -> 8080 and UDP 53 -> 5353.
pub(crate) fn table(index: u64, backends: Vec<Backend>) -> Table {
    table_of(1, index, backends)
}

/// The [`table`] of node `number`.
pub(crate) fn table_of(number: u32, index: u64, backends: Vec<Backend>) -> Table {
    let web = Service {
        name: "default/shop/web".into(),
        vips: vec![
            vip(Policy::Balanced, None),
            vip(Policy::Closest, None),
            vip(Policy::Instance, Some(1)),
        ],
        ..service::service(5, backends)
    };
    service::table(number, index, Vec::new(), vec![web])
}

/// A VIP of the service, as the leads number it.
pub(crate) fn vip(policy: Policy, instance: Option<u32>) -> Vip {
    let mut vip = service::vip(policy, 5, instance);
    if instance.is_some() {
        vip.addr4 = service::vip(policy, 9, None).addr4;
    }
    vip
}

/// A node without a daemon or a table.
pub(crate) fn prepare(label: &str, args: &[&str]) -> Node {
    Node::prepare(Netns::new(label).unwrap(), 1, args)
}

/// Gives a node its first table, and waits until its daemon is ready.
pub(crate) fn run_first(node: &mut Node) {
    node.write_table(&table_of(node.number, 1, Vec::new()));
    node.run_ready();
}

/// A node whose daemon answers.
pub(crate) fn start(label: &str, args: &[&str]) -> Node {
    let mut node = prepare(label, args);
    run_first(&mut node);
    node
}
