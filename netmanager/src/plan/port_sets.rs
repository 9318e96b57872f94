//! The port sets of one service in `CALLERS`, or of one class in `ADMITS`.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
};

use ebpf_common::layout::{CallerKey, PROTO_TCP, PROTO_UDP};
use netmanager_api::table::{Protocol, ingress::Ports};

#[derive(Debug, Default)]
pub struct PortSets(BTreeMap<u32, BTreeSet<(Protocol, u16)>>);

impl PortSets {
    /// The value that admits `ports`, whose members it adds to `entries`; `None` if all numbers are taken.
    pub fn add(&mut self, ports: &Ports, entries: &mut BTreeMap<u32, u32>) -> Option<u32> {
        let Some(ports) = ports else {
            return Some(CallerKey::ALL_PORTS);
        };
        // By its hash, a set keeps its number while others come and go.
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(ports) as u32;
        let mut numbers =
            (0..CallerKey::PORT_SETS).map(|it| CallerKey::port_set(hash.wrapping_add(it)));
        let set = numbers.find(|it| self.0.entry(*it).or_insert_with(|| ports.clone()) == ports)?;
        for (protocol, port) in ports {
            let proto = match protocol {
                Protocol::Tcp => PROTO_TCP,
                Protocol::Udp => PROTO_UDP,
            };
            entries.insert(
                CallerKey::member(set, proto, port.to_be()),
                CallerKey::MEMBER,
            );
        }
        Some(set)
    }
}
