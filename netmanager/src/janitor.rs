//! Removes idle flows, flows of dead backends, and flows whose client may no longer call the service. Counts the
//! remaining flows per backend and endpoint.
//!
//! The maps are walked a page at a time, so a pass never stalls the daemon. Counts come from the last complete pass.
//! Each flow is evaluated on its own, and the programs never wait for the janitor.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use ebpf_common::layout::{
    ACCOUNT_DATAGRAM, ACCOUNT_INBOUND, ACCOUNT_TCP, Arrival, Backend, CallerKey, FLOW_CALLED,
    FLOW_ESTABLISHED, FLOW_FIN_BACKEND, FLOW_FIN_CLIENT, FLOW_FORWARD, FLOW_HAIRPIN, FLOW_INBOUND,
    FLOW_RST, Flow, FlowKey, PROTO_TCP,
};

use crate::{
    admission::Rules,
    datapath::{DatapathError, FlowSource},
    plan::Permits,
};

/// Idle timeouts of flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Datagram flows. An open connection never expires.
    pub datagram_idle: Duration,
    /// TCP that was closed or reset, never became established, or whose endpoint is gone.
    pub tcp_closed: Duration,
    /// Flows of a dead backend: long enough for the programs to end them actively.
    pub dead: Duration,
    /// UDP, echoes and unanswered SYNs count as flows for this long. They are removed after it if their endpoint is
    /// near its quota.
    pub datagram: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            datagram_idle: Duration::from_hours(6),
            // Linux's TIME-WAIT duration (2 MSL, RFC 9293 section 3.4.1).
            tcp_closed: Duration::from_secs(60),
            dead: Duration::from_secs(30),
            datagram: Duration::from_secs(30),
        }
    }
}

/// The result of one complete pass over all maps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Census {
    /// Flows from local endpoints by the backend's index, live ones only.
    pub by_backend: BTreeMap<u32, u64>,
    /// Entries kept, by map.
    pub kept: BTreeMap<&'static str, u64>,
    pub removed: u64,
    /// Flows by the endpoint's number and the kind of its account, those only that were there when the pass began.
    pub found: BTreeMap<(u32, usize), u64>,
}

/// The inputs that decide whether a flow is kept.
#[derive(Clone, Copy, Debug)]
pub struct Facts<'a> {
    /// The kernel's array.
    pub backends: &'a BTreeMap<u32, Backend>,
    /// The links and grants.
    pub permits: &'a dyn Permits,
    /// The peers' calls that the node admits; `None` is all.
    pub admission: Option<&'a Rules>,
    /// The numbers of the node's endpoints.
    pub endpoints: &'a BTreeSet<u32>,
    /// Endpoints that are near their quota, by number.
    pub pressed: &'a BTreeSet<u32>,
    /// Whether connections of dead backends are being reset. Their entries must stay until that is done.
    pub is_ending: bool,
    /// Kernel monotonic time.
    pub now: Duration,
}

pub struct Janitor<S> {
    sources: Vec<S>,
    limits: Limits,
    /// Index of the current source.
    at: usize,
    /// Start of the pass; `None` before its first page.
    since: Option<Duration>,
    counting: Census,
    /// Accounted flows removed since the last `take_removed`, keyed like [`Census::found`].
    removed: BTreeMap<(u32, usize), u64>,
    denied: Vec<(FlowKey, Flow)>,
}

impl<S: FlowSource> Janitor<S> {
    #[must_use]
    pub fn new(sources: Vec<S>, limits: Limits) -> Self {
        Self {
            sources,
            limits,
            at: 0,
            since: None,
            counting: Census::default(),
            removed: BTreeMap::new(),
            denied: Vec::new(),
        }
    }

    /// Whether the next page is a pass's first.
    #[must_use]
    pub const fn is_at_start(&self) -> bool {
        self.since.is_none()
    }

    /// The counted flows that were removed since the last call, by endpoint and kind.
    pub fn take_removed(&mut self) -> BTreeMap<(u32, usize), u64> {
        std::mem::take(&mut self.removed)
    }

    /// The flows that were removed since the last call because their client may no longer call the service or backend.
    pub fn take_denied(&mut self) -> Vec<(FlowKey, Flow)> {
        std::mem::take(&mut self.denied)
    }

    /// Sweeps one page. Returns the census if that completes a pass.
    ///
    /// # Errors
    /// When a map cannot be read; the pass starts over.
    pub fn step(&mut self, facts: Facts<'_>) -> Result<Option<Census>, DatapathError> {
        let since = *self.since.get_or_insert(facts.now);
        let Some(source) = self.sources.get_mut(self.at) else {
            return Ok(None);
        };
        let page = match source.next_page() {
            Ok(page) => page,
            Err(error) => {
                self.restart();
                return Err(error);
            }
        };
        let mut kept = 0;
        for (key, flow) in &page.flows {
            let account = account_of(key, flow);
            if is_garbage(key, flow, &self.limits, facts) {
                if source.remove(page.map, key, flow)?
                    && let Some(account) = account
                {
                    *self.removed.entry(account).or_default() += 1;
                }
                if is_open(key, flow) && is_denied(key, flow, facts) {
                    self.denied.push((*key, *flow));
                }
                self.counting.removed += 1;
                continue;
            }
            kept += 1;
            if let Some(account) = account.filter(|_| u64::from(flow.born_s) <= since.as_secs()) {
                *self.counting.found.entry(account).or_default() += 1;
            }
            if is_open(key, flow)
                && (flow.flags & FLOW_ESTABLISHED != 0
                    || idle(flow, facts.now) < self.limits.datagram)
                && has_live_backend(flow, facts.backends)
            {
                *self.counting.by_backend.entry(flow.backend).or_default() += 1;
            }
        }
        *self.counting.kept.entry(page.map).or_default() += kept;
        if !page.is_last {
            return Ok(None);
        }
        self.at += 1;
        if self.at < self.sources.len() {
            return Ok(None);
        }
        Ok(Some(self.begin()))
    }

    /// Discards the partial counts and begins a new pass.
    pub fn restart(&mut self) {
        for source in &mut self.sources {
            source.rewind();
        }
        self.begin();
    }

    fn begin(&mut self) -> Census {
        self.at = 0;
        self.since = None;
        std::mem::take(&mut self.counting)
    }
}

/// Whether the flow's backend is the one that it was made for, and alive.
pub(crate) fn has_live_backend(flow: &Flow, backends: &BTreeMap<u32, Backend>) -> bool {
    backends
        .get(&flow.backend)
        .is_some_and(|backend| backend.flags != 0 && backend.generation == flow.generation)
}

pub(crate) fn idle(flow: &Flow, now: Duration) -> Duration {
    now.saturating_sub(Duration::from_nanos(flow.last_seen_ns))
}

fn is_denied(key: &FlowKey, flow: &Flow, facts: Facts<'_>) -> bool {
    // The answers to a hairpin have the node endpoint's number.
    let has_client = key.direction == FLOW_FORWARD || flow.flags & FLOW_HAIRPIN == 0;
    let caller = CallerKey {
        endpoint: key.endpoint,
        service: flow.service,
    };
    let port_be = match key.direction {
        FLOW_FORWARD => key.dport_be,
        _ => flow.port_be,
    };
    has_client
        && !facts
            .permits
            .may_call(caller, flow.backend, key.proto, port_be)
}

/// Whether an inbound flow is from a peer that may no longer call its port.
fn is_unadmitted(key: &FlowKey, facts: Facts<'_>) -> bool {
    facts.admission.is_some_and(|rules| {
        rules.site(&key.src).is_some_and(|site| {
            !rules.admits(&Arrival {
                site,
                endpoint: key.endpoint,
                port_be: key.dport_be,
                proto: key.proto,
                pad: 0,
            })
        })
    })
}

fn is_garbage(key: &FlowKey, flow: &Flow, limits: &Limits, facts: Facts<'_>) -> bool {
    let idle = idle(flow, facts.now);
    let datagram = if facts.pressed.contains(&key.endpoint) {
        limits.datagram
    } else {
        limits.datagram_idle
    };
    if key.direction == FLOW_INBOUND {
        return idle >= datagram || flow.flags & FLOW_CALLED == 0 && is_unadmitted(key, facts);
    }
    if !has_live_backend(flow, facts.backends) {
        return idle >= limits.dead && !facts.is_ending;
    }
    if is_denied(key, flow, facts) {
        return true;
    }
    if key.proto != PROTO_TCP {
        return idle >= datagram;
    }
    // TCP sends nothing while it is idle, so age alone is no sign of an end. The reaper asks the client.
    let has_ended = flow.flags & FLOW_ESTABLISHED == 0
        || is_over(flow)
        || !facts.endpoints.contains(&key.endpoint);
    has_ended && idle >= limits.tcp_closed
}

/// The account that a flow is counted in, by this entry of it: the endpoint's number and the kind.
pub(crate) fn account_of(key: &FlowKey, flow: &Flow) -> Option<(u32, usize)> {
    let kind = match (key.direction, key.proto) {
        (FLOW_FORWARD, PROTO_TCP) if is_over(flow) => return None,
        (FLOW_FORWARD, PROTO_TCP) => ACCOUNT_TCP,
        (FLOW_FORWARD, _) => ACCOUNT_DATAGRAM,
        (FLOW_INBOUND, _) => ACCOUNT_INBOUND,
        _ => return None,
    };
    Some((key.endpoint, kind))
}

/// Whether this is the forward entry of an open or half-closed flow.
fn is_open(key: &FlowKey, flow: &Flow) -> bool {
    key.direction == FLOW_FORWARD && !is_over(flow)
}

/// Whether both sides ended, or one reset the connection.
pub(crate) fn is_over(flow: &Flow) -> bool {
    const BOTH: u32 = FLOW_FIN_CLIENT | FLOW_FIN_BACKEND;
    flow.flags & FLOW_RST != 0 || flow.flags & BOTH == BOTH
}

#[cfg(test)]
mod tests {
    use ebpf_common::layout::{BACKEND_LIVE, FLOW_REVERSE, PROTO_UDP};

    use super::*;
    use crate::datapath::Page;

    const NOW: Duration = Duration::from_secs(100_000);

    /// One endpoint may call nothing.
    #[derive(Debug)]
    struct Refused(u32);

    impl Permits for Refused {
        fn may_call(&self, caller: CallerKey, _: u32, _: u8, _: u16) -> bool {
            caller.endpoint != self.0
        }
    }

    struct FakeFlows {
        map: &'static str,
        flows: BTreeMap<FlowKey, Flow>,
        page: usize,
        at: usize,
    }

    impl FlowSource for FakeFlows {
        fn next_page(&mut self) -> Result<Page, DatapathError> {
            let flows: Vec<_> = self
                .flows
                .iter()
                .skip(self.at)
                .take(self.page)
                .map(|(k, f)| (*k, *f))
                .collect();
            self.at += flows.len();
            let is_last = self.at >= self.flows.len();
            if is_last {
                self.at = 0;
            }
            Ok(Page {
                flows,
                map: self.map,
                is_last,
            })
        }

        fn remove(
            &mut self,
            _: &'static str,
            key: &FlowKey,
            _: &Flow,
        ) -> Result<bool, DatapathError> {
            let was_there = self.flows.remove(key).is_some();
            self.at = self.at.saturating_sub(1);
            Ok(was_there)
        }

        fn rewind(&mut self) {
            self.at = 0;
        }
    }

    fn key(sport: u16, proto: u8, direction: u8) -> FlowKey {
        FlowKey {
            sport_be: sport,
            proto,
            direction,
            ..FlowKey::default()
        }
    }

    fn flow(idle: Duration, flags: u32) -> Flow {
        Flow {
            last_seen_ns: (NOW - idle).as_nanos() as u64,
            backend: 1,
            generation: 4,
            flags,
            ..Flow::default()
        }
    }

    fn backends(flags: u32, generation: u32) -> BTreeMap<u32, Backend> {
        BTreeMap::from([(
            1,
            Backend {
                flags,
                generation,
                ..Backend::default()
            },
        )])
    }

    #[test]
    fn flows_are_collected_by_protocol_state_and_the_life_of_their_backend() {
        let live = backends(BACKEND_LIVE, 4);
        let limits = Limits::default();
        let second = Duration::from_secs(1);
        let closed = FLOW_FIN_CLIENT | FLOW_FIN_BACKEND;
        let tcp = key(1, PROTO_TCP, FLOW_FORWARD);
        let cases = [
            (
                "idle for a day",
                tcp,
                flow(4 * limits.datagram_idle, FLOW_ESTABLISHED),
                &live,
                false,
            ),
            (
                "idle, and its endpoint is gone",
                FlowKey { endpoint: 8, ..tcp },
                flow(limits.tcp_closed, FLOW_ESTABLISHED),
                &live,
                true,
            ),
            (
                "half closed",
                tcp,
                flow(limits.datagram_idle, FLOW_ESTABLISHED | FLOW_FIN_CLIENT),
                &live,
                false,
            ),
            ("closed", tcp, flow(limits.tcp_closed, closed), &live, true),
            ("opening", tcp, flow(second, 0), &live, false),
            ("never opened", tcp, flow(limits.tcp_closed, 0), &live, true),
            ("reset", tcp, flow(limits.tcp_closed, FLOW_RST), &live, true),
            ("just reset", tcp, flow(second, FLOW_RST), &live, false),
            (
                "backend just died",
                tcp,
                flow(second, 0),
                &backends(0, 4),
                false,
            ),
            (
                "backend dead",
                tcp,
                flow(limits.dead, 0),
                &backends(0, 4),
                true,
            ),
            (
                "index is another's",
                tcp,
                flow(limits.dead, 0),
                &backends(BACKEND_LIVE, 5),
                true,
            ),
            (
                "without a link",
                FlowKey { endpoint: 9, ..tcp },
                flow(Duration::ZERO, FLOW_ESTABLISHED),
                &live,
                true,
            ),
            (
                "a pod that calls itself is answered at the node endpoint",
                FlowKey {
                    endpoint: 9,
                    direction: FLOW_REVERSE,
                    ..tcp
                },
                flow(Duration::ZERO, FLOW_ESTABLISHED | FLOW_HAIRPIN),
                &live,
                false,
            ),
            (
                "no backend at all",
                key(1, PROTO_UDP, FLOW_INBOUND),
                flow(limits.dead, 0),
                &live,
                false,
            ),
        ];
        for (name, key, flow, backends, want) in cases {
            let facts = Facts {
                backends,
                endpoints: &BTreeSet::from([0]),
                permits: &Refused(9),
                pressed: &BTreeSet::new(),
                is_ending: false,
                now: NOW,
                admission: None,
            };
            assert_eq!(is_garbage(&key, &flow, &limits, facts), want, "{name}");
            if !has_live_backend(&flow, backends) && key.direction != FLOW_INBOUND {
                let facts = Facts {
                    is_ending: true,
                    ..facts
                };
                assert!(!is_garbage(&key, &flow, &limits, facts), "{name}");
            }
        }
    }

    #[test]
    fn datagrams_are_kept_for_hours_unless_their_endpoint_is_near_its_quota() {
        let (live, limits) = (backends(BACKEND_LIVE, 4), Limits::default());
        for direction in [FLOW_FORWARD, FLOW_REVERSE, FLOW_INBOUND] {
            for (pressed, idle, want) in [
                (
                    BTreeSet::new(),
                    limits.datagram_idle - Duration::from_secs(1),
                    false,
                ),
                (BTreeSet::new(), limits.datagram_idle, true),
                (BTreeSet::from([0]), limits.datagram, true),
                (BTreeSet::from([0]), Duration::from_secs(1), false),
                (BTreeSet::from([1]), limits.datagram, false),
            ] {
                let facts = Facts {
                    backends: &live,
                    endpoints: &BTreeSet::from([0]),
                    permits: &Refused(9),
                    pressed: &pressed,
                    is_ending: false,
                    now: NOW,
                    admission: None,
                };
                let key = key(1, PROTO_UDP, direction);
                assert_eq!(is_garbage(&key, &flow(idle, 0), &limits, facts), want);
            }
        }
    }

    #[test]
    fn a_pass_counts_open_forward_flows_by_backend() {
        let recent = flow(Duration::from_secs(1), FLOW_ESTABLISHED);
        let flows = BTreeMap::from([
            (key(1, PROTO_TCP, FLOW_FORWARD), recent),
            (
                key(2, PROTO_TCP, FLOW_FORWARD),
                flow(Duration::from_hours(1), FLOW_ESTABLISHED),
            ),
            (key(1, PROTO_TCP, FLOW_REVERSE), recent),
            (
                key(3, PROTO_TCP, FLOW_FORWARD),
                flow(Duration::ZERO, FLOW_ESTABLISHED | FLOW_FIN_CLIENT),
            ),
            (
                key(4, PROTO_TCP, FLOW_FORWARD),
                flow(Duration::ZERO, FLOW_FIN_CLIENT | FLOW_FIN_BACKEND),
            ),
            (
                key(6, PROTO_TCP, FLOW_FORWARD),
                flow(Duration::from_hours(7), 0),
            ),
        ]);
        let lru = FakeFlows {
            map: "FLOWS_LRU",
            flows: BTreeMap::from([
                (
                    key(5, PROTO_UDP, FLOW_FORWARD),
                    flow(Duration::from_secs(29), 0),
                ),
                (
                    key(7, PROTO_TCP, FLOW_FORWARD),
                    flow(Duration::from_secs(1), 0),
                ),
                (
                    key(8, PROTO_TCP, FLOW_FORWARD),
                    flow(Duration::from_secs(31), 0),
                ),
            ]),
            page: 2,
            at: 0,
        };
        let mut janitor = Janitor::new(
            vec![
                FakeFlows {
                    map: "FLOWS",
                    flows,
                    page: 2,
                    at: 0,
                },
                lru,
            ],
            Limits::default(),
        );
        let live = backends(BACKEND_LIVE, 4);
        let mut census = None;
        for _ in 0..10 {
            let facts = Facts {
                backends: &live,
                endpoints: &BTreeSet::from([0]),
                permits: &Refused(9),
                pressed: &BTreeSet::new(),
                is_ending: false,
                now: NOW,
                admission: None,
            };
            census = census.or(janitor.step(facts).unwrap());
        }
        let census = census.unwrap();
        assert_eq!(
            census.by_backend,
            BTreeMap::from([(1, 5)]),
            "1, 2 and 3 here, 5 and 7 there"
        );
        assert_eq!(census.removed, 1);
        assert_eq!(
            census.kept,
            BTreeMap::from([("FLOWS", 5), ("FLOWS_LRU", 3)])
        );
        assert_eq!(
            census.found,
            BTreeMap::from([((0, ACCOUNT_TCP), 5), ((0, ACCOUNT_DATAGRAM), 1)])
        );
        let removed = BTreeMap::from([((0, ACCOUNT_TCP), 1)]);
        assert_eq!(janitor.take_removed(), removed);
        assert_eq!(janitor.take_removed(), BTreeMap::new());
    }
}
