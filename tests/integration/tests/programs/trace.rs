//! A trace predicts what the program does.

use std::{cell::RefCell, collections::BTreeMap, net::IpAddr};

use ebpf_common::{
    addr::Policy,
    layout::{
        Addr, BACKEND_DRAINING, BACKEND_LIVE, BACKEND_TARGETS, Backend, Config, Endpoint, Flow,
        FlowKey, PROTO_TCP, Vip, VipKey,
    },
};
use netmanager_api::observe::{BackendRoute, Outcome, Trace, TraceRequest};
use proptest::prelude::*;
use weft_netmanager::{
    datapath::{AddressInfo, Maps, Word},
    observe::{
        Names,
        trace::{self, TraceContext},
    },
};
use weft_tests::program::{
    REDIRECTED,
    packet::{ACK, Packet, SYN},
    stage::{
        CLIENT, Family, NODE, PORT, REMOTE_BACKEND, Stage, endpoint_address, receiver, vip_address,
    },
};

/// Every backend of the stage: two local ones, the client itself, and the remote one.
const BACKENDS: [u32; 4] = [13, 14, 10 + CLIENT, REMOTE_BACKEND];

/// The maps of a load, read as a NetManager reads its own.
struct StageMaps<'a>(RefCell<&'a mut Stage>);

impl Maps for StageMaps<'_> {
    fn vip(&self, key: &VipKey) -> Option<Vip> {
        self.0.borrow_mut().node.entry::<20, 20, _>("VIPS", key)
    }
    fn word(&self, of: Word) -> Option<u32> {
        let node = &mut self.0.borrow_mut().node;
        match of {
            Word::Caller(key) => node.entry::<8, 4, _>("CALLERS", &key),
            Word::Slot(index) => node.element::<4, _>("SLOTS", index),
            Word::Target(key) => node.entry::<12, 4, _>("TARGETS", &key),
        }
    }
    fn backend(&self, index: u32) -> Option<Backend> {
        let mut stage = self.0.borrow_mut();
        stage.node.element::<48, _>("BACKENDS", index)
    }
    fn place(&self, address: &Addr) -> AddressInfo {
        let node = &mut self.0.borrow_mut().node;
        let endpoint: Option<Endpoint> = node.entry::<16, 64, _>("LOCAL", address);
        AddressInfo {
            endpoint: endpoint.map(|endpoint| endpoint.number),
            path_mtu: None,
        }
    }
    fn flow(&self, key: &FlowKey) -> Option<Flow> {
        let node = &mut self.0.borrow_mut().node;
        let connection = (key.proto == PROTO_TCP)
            .then(|| node.flow("FLOWS", key))
            .flatten();
        connection.or_else(|| node.flow("FLOWS_LRU", key))
    }
}

fn ask(stage: &mut Stage, request: &TraceRequest) -> Trace {
    let config: Config = stage.node.element::<96, _>("CONFIG", 0).expect("it is set");
    let names = Names::default();
    let endpoint = Stage::endpoint(CLIENT);
    let asker = TraceContext {
        config: &config,
        endpoint: &endpoint,
        names: &names,
    };
    trace::trace(&StageMaps(RefCell::new(stage)), asker, request).expect("a right request")
}

/// One packet that a client may send.
#[derive(Clone, Copy, Debug)]
struct TraceCase {
    family: Family,
    policy: Policy,
    service: u16,
    /// TCP, UDP or an echo.
    protocol: u8,
    port: u16,
    sport: u16,
}

fn shots() -> impl Strategy<Value = TraceCase> {
    let policies = [Policy::Balanced, Policy::Closest, Policy::Sticky];
    (
        prop::bool::ANY,
        prop::sample::select(policies.to_vec()),
        5..9u16,
        0..3u8,
        prop::sample::select(vec![PORT, PORT, PORT, 81]),
        1..u16::MAX,
    )
        .prop_map(
            |(is_v4, policy, service, protocol, port, sport)| TraceCase {
                family: if is_v4 { Family::V4 } else { Family::V6 },
                policy,
                service,
                protocol,
                port,
                sport,
            },
        )
}

impl TraceCase {
    fn to(&self) -> IpAddr {
        vip_address(self.family, self.policy, self.service)
    }

    fn packet(&self) -> Packet {
        let from = endpoint_address(self.family, NODE, CLIENT);
        match self.protocol {
            0 => Packet::tcp((from, self.sport), (self.to(), self.port), SYN, 7, 0),
            1 => Packet::udp((from, self.sport), (self.to(), self.port), b"?"),
            _ => Packet::echo(from, self.to(), self.sport),
        }
    }

    fn request(&self) -> TraceRequest {
        TraceRequest {
            from: "client".into(),
            to: self.to(),
            port: (self.protocol < 2).then_some(self.port),
            protocol: ["tcp", "udp", "icmp"][usize::from(self.protocol)].into(),
            sport: Some(self.sport),
            probe: false,
        }
    }
}

/// The program's result: the reason, or the receiving endpoint (0 is the tunnel) and port.
fn did(stage: &mut Stage, shot: &TraceCase) -> Result<(u32, IpAddr, u16), String> {
    let before: BTreeMap<_, _> = stage.node.counts().into_iter().collect();
    let packet = shot.packet();
    let outcome = stage.send(CLIENT, &packet);
    let counts = stage.node.counts().into_iter();
    if let Some((reason, _)) = counts
        .into_iter()
        .find(|(name, count)| before.get(name) != Some(count))
    {
        return Err(reason.to_owned());
    }
    assert_eq!(outcome.action, REDIRECTED);
    let seen = Packet::parse(&outcome.bytes[14..]).expect("a right packet");
    let number = receiver(&outcome.bytes);
    // An unanswered SYN would try another backend the next time.
    if shot.protocol == 0 {
        let accept = seen.reply(SYN | ACK, 9, 0);
        match number {
            0 => stage.arrive(&accept),
            _ => stage.deliver(number, &accept),
        };
    }
    Ok((number, seen.dst, seen.dport))
}

/// The trace's prediction, in the same form.
fn says(trace: &Trace) -> Result<(u32, IpAddr, u16), String> {
    let backend = match &trace.outcome {
        Outcome::Refused { reason, .. } => return Err(reason.clone()),
        Outcome::Opens { backend, .. } => backend,
        // The SYNs repeat their sequence number, so they belong to the existing flow.
        Outcome::Existing { backend, .. } => backend,
        Outcome::Depends { .. } | Outcome::Admitted => panic!("the port was given: {trace}"),
    };
    let endpoint = match backend.way {
        BackendRoute::Local { endpoint } => endpoint,
        BackendRoute::Tunnel { .. } => 0,
        BackendRoute::Nowhere => panic!("{trace}"),
    };
    Ok((endpoint, backend.address.ip(), backend.address.port()))
}

/// Services 5 to 7: all may call the first, the client the second too, another the third.
fn stage(slots: &[Vec<usize>]) -> Stage {
    let mut stage = Stage::default();
    for ((service, callers), slots) in [(5, None), (6, Some(CLIENT)), (7, Some(3))]
        .into_iter()
        .zip(slots)
    {
        for policy in [Policy::Balanced, Policy::Closest, Policy::Sticky] {
            let backends: Vec<u32> = slots.iter().map(|&slot| BACKENDS[slot]).collect();
            match callers {
                Some(caller) => stage.service_for(&[caller], policy, service, &backends),
                None => stage.service(policy, service, &backends),
            }
            if service == 6 {
                stage.narrow(3, policy, service, &backends[..backends.len() / 2]);
            }
        }
    }
    let (index, service) = (BACKENDS[0], 5);
    stage.retarget(index, service, 9090);
    let backend = Stage::backend_with(3, BACKEND_LIVE | BACKEND_TARGETS);
    stage.node.backend(index, &backend);
    stage
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    #[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
    fn a_trace_names_the_backend_that_the_program_picks(
        slots in prop::collection::vec(prop::collection::vec(0..BACKENDS.len(), 0..9), 3),
        gone in prop::collection::vec((0..BACKENDS.len(), prop::bool::ANY), 0..3),
        shots in prop::collection::vec(shots(), 300),
    ) {
        let mut stage = stage(&slots);
        for shot in &shots[..100] {
            let traced = says(&ask(&mut stage, &shot.request()));
            prop_assert_eq!(traced, did(&mut stage, shot), "{:?}", shot);
        }
        // Some die and some drain, under the flows that are there.
        for (number, drains) in gone {
            let index = BACKENDS[number];
            let mut backend: Backend = stage.node.element::<48, _>("BACKENDS", index).expect("it is there");
            backend.flags = if drains { BACKEND_DRAINING } else { 0 };
            stage.node.backend(index, &backend);
        }
        for shot in &shots {
            let traced = says(&ask(&mut stage, &shot.request()));
            prop_assert_eq!(traced, did(&mut stage, shot), "{:?}", shot);
        }
    }
}
