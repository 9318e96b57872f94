//! The kernel programs without a network: bytes in, verdict and bytes out (`BPF_PROG_TEST_RUN`).
//!
//! A [`Node`] is one load of the committed object with its own small maps. A test run has only the loopback device, so
//! the `ENDPOINTS` entry at loopback's index selects the sender, and the MAC addresses that the program wrote identify
//! the receiver. `WEFT_TEST_PRIMITIVES` selects the other build, and `WEFT_BPF_OBJECT` another file of it.

pub mod bytes;
pub mod flows;
pub mod odd;
pub mod packet;
mod pins;
pub mod stage;
pub mod talk;
pub mod wire;

use std::{env, fs, net::IpAddr};

use aya::{
    Ebpf, EbpfLoader, TestRun, TestRunOptions,
    maps::{
        Array, HashMap, MapData, MapError, PerCpuArray, PerCpuHashMap, PerCpuValues, ProgramArray,
        RingBuf,
    },
    programs::SchedClassifier,
    util::nr_cpus,
};
use ebpf_common::{
    layout::{
        Account, Addr, Backend, CONFIG_ADMISSION, CONFIG_HOLD_NEW, CallerKey, Config, Count,
        DIRECT_FLOWS, DIRECT_PLACES, ENDPOINT_PLAIN_REDIRECT, Endpoint, Event, Exchange, LogConfig,
        LogState, PROGRAM_POD, PROGRAM_TUNNEL, Peer, RefusedKey, Settled, TargetKey, Traffic,
        TrafficKey, Vip, VipKey, direct_link,
    },
    reason::Reason,
};
use weft_netmanager::{
    admission::Rules,
    datapath::{Primitives, lift_memlock},
};

use self::{bytes::Bytes, pins::Pins};

/// Drop (`TC_ACT_SHOT`, linux/pkt_cls.h).
pub const DROPPED: u32 = 2;
/// On its way to a device (`TC_ACT_REDIRECT`).
pub const REDIRECTED: u32 = 7;
/// The device of a test run: loopback's index in every network namespace.
const DEVICE: u32 = 1;
/// Byte offset of `ifindex` in `struct __sk_buff` (linux/bpf.h).
const IFINDEX: usize = 40;

const EXCHANGE: &str = "weft_exchange";

/// A program, and the dispatcher that calls it through a slot of `PROGRAMS`.
#[derive(Clone, Copy)]
struct Hook {
    dispatcher: &'static str,
    program: &'static str,
    slot: u32,
}

const POD: Hook = Hook {
    dispatcher: "weft_dispatch_pod",
    program: "weft_pod",
    slot: PROGRAM_POD,
};
const TUNNEL: Hook = Hook {
    dispatcher: "weft_dispatch_tunnel",
    program: "weft_tunnel",
    slot: PROGRAM_TUNNEL,
};

/// A program's result for one packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The TC action.
    pub action: u32,
    /// The packet as the program left it.
    pub bytes: Vec<u8>,
}

/// The maps in which a node stores its endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndpointMaps {
    /// Hash and direct-mapped, as the daemon writes them.
    Both,
    /// Only by hash (`ENDPOINTS`, `LOCAL`).
    ByHash,
    /// Only direct-mapped (`ENDPOINTS_DIRECT`, `LOCAL_DIRECT`).
    ByPlace,
}

/// Capacities of the maps that a test may fill, and the build that has them.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// Entries of `FLOWS`.
    pub flows: u32,
    /// Entries of `FLOWS_LRU`.
    pub recent: u32,
    /// Connections in `AGEING`.
    pub ageing: u32,
    /// Slots of `FLOWS_DIRECT`, at least 1.
    pub places: u32,
    pub primitives: Primitives,
}

impl Default for Sizes {
    fn default() -> Self {
        Self {
            flows: 1024,
            recent: 4096,
            ageing: 512,
            places: DIRECT_FLOWS,
            primitives: Primitives::chosen(),
        }
    }
}

/// One load of the programs, with maps of its own.
pub struct Node {
    ebpf: Ebpf,
    /// The kernel empties a program array when the last descriptor of it is closed.
    programs: ProgramArray<MapData>,
    known: EndpointMaps,
    primitives: Primitives,
    is_holding: bool,
    pins: Option<Pins>,
}

impl Node {
    /// Creates the object's maps.
    #[must_use]
    pub fn load(sizes: Sizes) -> Self {
        lift_memlock().expect("root may lock memory");
        let other =
            env::var_os("WEFT_BPF_OBJECT").filter(|_| sizes.primitives == Primitives::chosen());
        let other = other.map(|it| fs::read(it).expect("WEFT_BPF_OBJECT names a file"));
        let object = other.as_deref().unwrap_or(sizes.primitives.object());
        let mut loader = EbpfLoader::new();
        loader
            .map_max_entries("FLOWS", sizes.flows)
            .map_max_entries("FLOWS_LRU", sizes.recent)
            .map_max_entries("AGEING", sizes.ageing)
            .map_max_entries("FLOWS_DIRECT", sizes.places)
            .map_max_entries("SLOTS", 65_536);
        let pins = Pins::take(sizes);
        let loaded = match &pins {
            Some(pins) => pins.load(loader, object),
            None => loader.load(object),
        };
        let mut ebpf = loaded.unwrap_or_else(|error| panic!("the object does not load: {error:?}"));
        let programs = ebpf
            .take_map("PROGRAMS")
            .expect("the object has PROGRAMS")
            .try_into()
            .expect("PROGRAMS is a program array");
        Self {
            ebpf,
            programs,
            known: EndpointMaps::Both,
            primitives: sizes.primitives,
            is_holding: false,
            pins,
        }
    }

    /// Loads a program and its dispatcher on first use, since the verifier takes most of a test's time.
    fn provide(&mut self, hook: Hook) {
        if classifier(&mut self.ebpf, hook.dispatcher).fd().is_ok() {
            return;
        }
        load(&mut self.ebpf, hook.dispatcher);
        let pin = self.pins.as_ref().map(|it| it.program(hook.program));
        if pin.as_ref().is_some_and(|it| it.exists()) {
            return;
        }
        let program = load(&mut self.ebpf, hook.program);
        self.programs
            .set(hook.slot, program.fd().expect("just loaded"), 0)
            .expect("a slot of PROGRAMS");
        if let Some(pin) = pin {
            program.pin(pin).expect("the folder is in a bpffs");
        }
    }

    /// Instructions that the verifier processed, per program of a new node. Linux tells them since 5.16.
    #[must_use]
    pub fn verified(&mut self) -> Vec<(&str, Option<u32>)> {
        for hook in [POD, TUNNEL] {
            load(&mut self.ebpf, hook.dispatcher);
            load(&mut self.ebpf, hook.program);
        }
        self.ebpf
            .programs()
            .filter_map(|(name, program)| {
                let info = program.info().ok()?;
                Some((name, info.verified_instruction_count()))
            })
            .collect()
    }

    /// Writes the mesh and node configuration.
    pub fn configure(&mut self, config: &Config) {
        self.is_holding = config.flags & CONFIG_HOLD_NEW != 0;
        self.array::<96>("CONFIG")
            .set(0, config.to_array(), 0)
            .expect("CONFIG has one element");
    }

    /// Makes an endpoint local.
    pub fn attach(&mut self, endpoint: &Endpoint) {
        let value = endpoint.to_array::<64>();
        for address in [endpoint.addr4, endpoint.addr6] {
            if address == Addr::default() {
                continue;
            }
            if self.known != EndpointMaps::ByPlace {
                self.hash::<16, 64>("LOCAL")
                    .insert(address.to_array::<16>(), value, 0)
                    .expect("LOCAL has room");
            }
            if self.known != EndpointMaps::ByHash {
                self.array::<64>("LOCAL_DIRECT")
                    .set(address.direct(), value, 0)
                    .expect("every address has a place");
            }
        }
    }

    /// Clears the local endpoints and selects the maps for those attached later.
    pub fn know(&mut self, known: EndpointMaps) {
        self.known = known;
        for (hash, places) in [("ENDPOINTS", "ENDPOINTS_DIRECT"), ("LOCAL", "LOCAL_DIRECT")] {
            for place in 0..DIRECT_PLACES {
                self.array::<64>(places)
                    .set(place, [0; 64], 0)
                    .expect("a place");
            }
            if hash == "LOCAL" {
                clear(&mut self.hash::<16, 64>(hash));
            } else {
                clear(&mut self.hash::<4, 64>(hash));
            }
        }
    }

    /// Declares a port of a VIP.
    pub fn declare(&mut self, key: &VipKey, vip: &Vip) {
        self.hash::<20, 20>("VIPS")
            .insert(key.to_array::<20>(), vip.to_array::<20>(), 0)
            .expect("VIPS has room");
    }

    /// Lets an endpoint call a service whose VIPs have `VIP_CALLERS`.
    pub fn admit(&mut self, caller: &CallerKey) {
        self.admit_to_view(caller, 0);
    }

    pub fn admit_to_view(&mut self, caller: &CallerKey, view: u8) {
        let value = CallerKey::with_view(CallerKey::ALL_PORTS, view);
        self.hash::<8, 4>("CALLERS")
            .insert(caller.to_array::<8>(), value.to_ne_bytes(), 0)
            .expect("CALLERS has room");
    }

    /// Puts the rules for new flows from the tunnel in force.
    pub fn enforce(&mut self, rules: &Rules) {
        for (prefix, site) in &rules.sites {
            self.hash::<16, 4>("SITES")
                .insert(prefix.to_array::<16>(), site.to_ne_bytes(), 0)
                .expect("SITES has room");
        }
        clear(&mut self.hash::<8, 4>("ADMITS"));
        for (key, value) in &rules.admits {
            self.hash::<8, 4>("ADMITS")
                .insert(key.to_array::<8>(), value.to_ne_bytes(), 0)
                .expect("ADMITS has room");
        }
        let config = self.element::<96, Config>("CONFIG", 0);
        let mut config = config.expect("CONFIG has one element");
        config.flags |= CONFIG_ADMISSION;
        self.configure(&config);
    }

    /// Undoes [`Node::admit`].
    pub fn dismiss(&mut self, caller: &CallerKey) {
        self.hash::<8, 4>("CALLERS")
            .remove(&caller.to_array::<8>())
            .expect("it was admitted");
    }

    /// Sets the target port of a backend with `BACKEND_TARGETS` for a declared port.
    pub fn target(&mut self, key: &TargetKey, port: u16) {
        let value = u32::from(port.to_be()).to_ne_bytes();
        self.hash::<12, 4>("TARGETS")
            .insert(key.to_array::<12>(), value, 0)
            .expect("TARGETS has room");
    }

    /// Writes a run of slots.
    pub fn slots(&mut self, base: u32, backends: &[u32]) {
        let mut slots = self.array::<4>("SLOTS");
        for (offset, backend) in (0..).zip(backends) {
            slots
                .set(base + offset, backend.to_ne_bytes(), 0)
                .expect("SLOTS has room");
        }
    }

    /// Sets the path MTU to the node of an endpoint address.
    pub fn peer(&mut self, address: IpAddr, node: u32, mtu: u32) {
        self.hash::<16, 8>("PEERS")
            .insert(
                addr(address).of_peer().to_array::<16>(),
                Peer { node, mtu }.to_array::<8>(),
                0,
            )
            .expect("PEERS has room");
    }

    pub fn backend(&mut self, index: u32, backend: &Backend) {
        self.array::<48>("BACKENDS")
            .set(index, backend.to_array(), 0)
            .expect("BACKENDS has room");
    }

    /// An Ethernet frame that `sender` sends, through the dispatcher.
    pub fn from_pod(&mut self, sender: &Endpoint, frame: &[u8]) -> Outcome {
        self.link(DEVICE, sender);
        self.from_link(DEVICE, frame)
    }

    /// Makes an endpoint the one that sends by the device with this index.
    pub fn link(&mut self, device: u32, sender: &Endpoint) {
        self.provide(POD);
        let value = sender.to_array::<64>();
        if self.known != EndpointMaps::ByPlace {
            self.hash::<4, 64>("ENDPOINTS")
                .insert(device.to_ne_bytes(), value, 0)
                .expect("ENDPOINTS has room");
        }
        if self.known != EndpointMaps::ByHash {
            self.array::<64>("ENDPOINTS_DIRECT")
                .set(direct_link(device), value, 0)
                .expect("every link has a place");
        }
    }

    /// Runs a frame as received on a device of this network namespace. Safe to call concurrently.
    #[must_use]
    pub fn from_link(&self, device: u32, frame: &[u8]) -> Outcome {
        loop {
            let outcome = self.run(POD.dispatcher, Some(device), frame);
            // A test run delivers nothing, so a packet that starts over through its link's queue is run again here.
            let starts_over = outcome.action == REDIRECTED && outcome.bytes == frame;
            if !starts_over || self.primitives == Primitives::Native || self.is_holding {
                return outcome;
            }
        }
    }

    /// Loads the portable object's program for [`Node::exchange`].
    pub fn provide_exchange(&mut self) {
        load(&mut self.ebpf, EXCHANGE);
    }

    /// User space's compare-and-swap; true on success. Safe to call concurrently.
    #[must_use]
    pub fn exchange(&self, request: &Exchange) -> bool {
        self.run(EXCHANGE, None, &request.to_array::<40>()).action == 1
    }

    /// An IP packet that comes out of the tunnel, through the dispatcher.
    pub fn from_tunnel(&mut self, packet: &[u8]) -> Outcome {
        self.provide(TUNNEL);
        self.run(TUNNEL.dispatcher, None, packet)
    }

    /// A reason's packet count, summed over CPUs.
    pub fn count(&mut self, reason: Reason) -> u64 {
        let reasons: PerCpuArray<&mut MapData, u64> = self
            .ebpf
            .map_mut("REASONS")
            .expect("the object has REASONS")
            .try_into()
            .expect("a per-CPU array");
        reasons
            .get(&(reason as u32), 0)
            .expect("a counter per reason")
            .iter()
            .sum()
    }

    /// An element of `VIP_COUNTS` or `BACKEND_COUNTS`, summed over CPUs.
    pub fn counted(&mut self, map: &str, index: u32) -> Count {
        let counts: PerCpuArray<&mut MapData, [u8; 40]> = self.map(map, PerCpuArray::try_from);
        let each = counts.get(&index, 0).expect("an element");
        each.iter().map(|bytes| Count::from_slice(bytes)).fold(
            Count::default(),
            |mut sum, count| {
                for direction in 0..2 {
                    sum.packets[direction] += count.packets[direction];
                    sum.bytes[direction] += count.bytes[direction];
                }
                sum.flows += count.flows;
                sum
            },
        )
    }

    /// Samples one flow in `sample_every` into the log, at most `per_second` events on a CPU.
    pub fn sample(&mut self, sample_every: u32, per_second: u32) {
        let config = LogConfig {
            sample_every,
            per_second,
        };
        self.array::<8>("LOG_CONFIG")
            .set(0, config.to_array(), 0)
            .expect("LOG_CONFIG has one element");
    }

    /// Takes every event out of the log.
    pub fn events(&mut self) -> Vec<Event> {
        let mut ring: RingBuf<&mut MapData> = self.map("LOG", RingBuf::try_from);
        let mut events = Vec::new();
        while let Some(item) = ring.next() {
            events.push(Event::from_slice(&item));
        }
        events
    }

    /// Events written, rate-limited, and lost to a full ring, summed over CPUs.
    pub fn logged(&mut self) -> [u64; 3] {
        let states: PerCpuArray<&mut MapData, [u8; 40]> =
            self.map("LOG_STATE", PerCpuArray::try_from);
        let each = states.get(&0, 0).expect("one element");
        each.iter().map(|bytes| LogState::from_slice(bytes)).fold(
            [0; 3],
            |[written, limited, lost], state| {
                [
                    written + state.written,
                    limited + state.limited,
                    lost + state.lost,
                ]
            },
        )
    }

    /// An entry of a hash map, where there is one.
    pub fn entry<const K: usize, const V: usize, T: Bytes>(
        &mut self,
        map: &str,
        key: &impl Bytes,
    ) -> Option<T> {
        let value = self.hash::<K, V>(map).get(&key.to_array(), 0).ok();
        value.map(|value| T::from_slice(&value))
    }

    /// An element of an array, where there is one.
    pub fn element<const N: usize, T: Bytes>(&mut self, map: &str, index: u32) -> Option<T> {
        let value = self.array::<N>(map).get(&index, 0).ok();
        value.map(|value| T::from_slice(&value))
    }

    /// Every element of `REFUSED`, on all CPUs: the VIP's counter, the reason's code, the count.
    pub fn refused(&mut self) -> Vec<(u32, u32, u64)> {
        let refused: PerCpuHashMap<&mut MapData, [u8; 8], u64> =
            self.map("REFUSED", PerCpuHashMap::try_from);
        let mut all: Vec<_> = refused
            .iter()
            .map(|entry| entry.expect("an element"))
            .map(|(key, counts)| (RefusedKey::from_slice(&key), counts.iter().sum()))
            .map(|(key, count)| (key.counter, key.reason, count))
            .collect();
        all.sort_unstable();
        all
    }

    /// Every entry of `TRAFFIC`, summed over CPUs: the caller, the VIP's counter, the counts.
    pub fn traffic(&mut self) -> Vec<(u32, u32, Traffic)> {
        let traffic: PerCpuHashMap<&mut MapData, [u8; 8], [u8; 16]> =
            self.map("TRAFFIC", PerCpuHashMap::try_from);
        let mut all = Vec::new();
        for entry in traffic.iter() {
            let (key, each) = entry.expect("an element");
            let (key, mut sum) = (TrafficKey::from_slice(&key), Traffic::default());
            for one in each.iter().map(|bytes| Traffic::from_slice(bytes)) {
                sum.calls += one.calls;
                sum.bytes += one.bytes;
            }
            all.push((key.endpoint, key.counter, sum));
        }
        all.sort_unstable_by_key(|&(endpoint, counter, _)| (endpoint, counter));
        all
    }

    /// Every reason that was counted, with its count.
    pub fn counts(&mut self) -> Vec<(&'static str, u64)> {
        Reason::ALL
            .iter()
            .map(|&reason| (reason.name(), self.count(reason)))
            .filter(|&(_, count)| count > 0)
            .collect()
    }

    /// Returns [`Node::counts`] and resets them.
    pub fn take_counts(&mut self) -> Vec<(&'static str, u64)> {
        let counts = self.counts();
        let cpus = nr_cpus().expect("the number of CPUs");
        let mut reasons: PerCpuArray<&mut MapData, u64> =
            self.map("REASONS", PerCpuArray::try_from);
        let is_counted = |reason: &&Reason| counts.iter().any(|(name, _)| *name == reason.name());
        for &reason in Reason::ALL.iter().filter(is_counted) {
            let zeros = PerCpuValues::try_from(vec![0; cpus]).expect("one per CPU");
            reasons
                .set(reason as u32, zeros, 0)
                .expect("a counter per reason");
        }
        counts
    }

    /// An endpoint's flow counters; zero if it has none.
    pub fn account(&mut self, endpoint: u32) -> Account {
        self.hash::<4, 64>("ACCOUNTS")
            .get(&endpoint.to_ne_bytes(), 0)
            .map(|value| Account::from_slice(&value))
            .unwrap_or_default()
    }

    /// Corrects the count as user space does.
    pub fn settle(&mut self, endpoint: u32, settled: &Settled) {
        self.hash::<4, 32>("SETTLED")
            .insert(endpoint.to_ne_bytes(), settled.to_array::<32>(), 0)
            .expect("SETTLED has room");
    }

    /// Exhausts the rate limit on answers to an endpoint for a long time.
    pub fn owe_answers(&mut self, endpoint: u32) {
        let full = (u64::MAX / 2).to_ne_bytes();
        self.hash::<4, 8>("ANSWERS")
            .insert(endpoint.to_ne_bytes(), full, 0)
            .expect("ANSWERS gives way");
    }

    fn run(&self, name: &str, device: Option<u32>, packet: &[u8]) -> Outcome {
        let program: &SchedClassifier = self
            .ebpf
            .program(name)
            .expect("a dispatcher")
            .try_into()
            .expect("a classifier");
        let mut out = vec![0_u8; packet.len() + 256];
        // All other fields are zero.
        let context = device.map(|device| {
            let mut context = [0; IFINDEX + 4];
            context[IFINDEX..].copy_from_slice(&device.to_ne_bytes());
            context
        });
        let result = program
            .test_run(TestRunOptions {
                data_in: Some(packet),
                data_out: Some(&mut out),
                ctx_in: context.as_ref().map(|context| context.as_slice()),
                ..TestRunOptions::default()
            })
            .unwrap_or_else(|error| panic!("{name} does not run: {error}"));
        out.truncate(result.data_size_out as usize);
        Outcome {
            action: result.return_value,
            bytes: out,
        }
    }

    fn array<const N: usize>(&mut self, name: &str) -> Array<&mut MapData, [u8; N]> {
        self.map(name, Array::try_from)
    }

    fn hash<const K: usize, const V: usize>(
        &mut self,
        name: &str,
    ) -> HashMap<&mut MapData, [u8; K], [u8; V]> {
        self.map(name, HashMap::try_from)
    }

    fn map<'a, M>(
        &'a mut self,
        name: &str,
        convert: impl FnOnce(&'a mut aya::maps::Map) -> Result<M, MapError>,
    ) -> M {
        let map = self
            .ebpf
            .map_mut(name)
            .unwrap_or_else(|| panic!("the object has no map {name}"));
        convert(map).unwrap_or_else(|error| panic!("{name}: {error}"))
    }
}

fn classifier<'a>(ebpf: &'a mut Ebpf, name: &str) -> &'a mut SchedClassifier {
    let program = ebpf.program_mut(name);
    let program = program.unwrap_or_else(|| panic!("the object has no {name}"));
    program.try_into().expect("a classifier")
}

/// Panics with the verifier's log if the kernel rejects the program.
fn load<'a>(ebpf: &'a mut Ebpf, name: &str) -> &'a mut SchedClassifier {
    let program = classifier(ebpf, name);
    let loaded = program.load();
    loaded.unwrap_or_else(|error| panic!("{name} is refused: {error}"));
    program
}

fn clear<K: aya::Pod, V: aya::Pod>(map: &mut HashMap<&mut MapData, K, V>) {
    let keys: Vec<_> = map.keys().filter_map(Result::ok).collect();
    for key in keys {
        map.remove(&key).expect("the key is there");
    }
}

/// An address as maps hold it.
#[must_use]
pub fn addr(address: IpAddr) -> Addr {
    match address {
        IpAddr::V4(v4) => Addr::from_v4(v4.to_bits()),
        IpAddr::V6(v6) => Addr::from_v6(v6.to_bits()),
    }
}

/// A pod's endpoint by its number, with MAC addresses that tell it from every other.
#[must_use]
pub fn endpoint(number: u32, v4: IpAddr, v6: IpAddr) -> Endpoint {
    let [.., high, low] = number.to_be_bytes();
    Endpoint {
        addr6: addr(v6),
        addr4: addr(v4),
        number,
        ifindex: DEVICE,
        flags: if number == ebpf_common::addr::NODE_ENDPOINT {
            ENDPOINT_PLAIN_REDIRECT
        } else {
            0
        },
        quota: 0,
        mac: [2, 0, 0, 1, high, low],
        host_mac: [2, 0, 0, 2, high, low],
        pad: 0,
    }
}
