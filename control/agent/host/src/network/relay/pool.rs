//! The addresses behind one port of a forwarder, and their health.
//!
//! The callers' own connections are the evidence. Only an address that is new or has failed is probed, and a probe never
//! completes a handshake: servers count those against the client, and some devices take a single connection.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr},
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use control_model::goal::external::{Sharing, TARGET};
use rustix::net::sockopt::{set_socket_linger, set_tcp_quickack};
use tokio::time::timeout;

use super::{CONNECT_TIMEOUT, tcp_socket};

/// A shorter failure leaves the forwarder ready, such as that of a device between two connections.
const GRACE: Duration = Duration::from_secs(1);
/// After this time a call tries a failed address that is not probed.
const AVOIDANCE: Duration = Duration::from_secs(30);
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct Pool(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    is_probed: bool,
    sharing: Sharing,
    turn: usize,
    /// True once any address has answered. New ones then count as working until they fail.
    has_worked: bool,
    targets: Vec<Target>,
}

#[derive(Debug)]
struct Target {
    address: SocketAddr,
    connections: usize,
    has_answered: bool,
    /// Since when it fails, and how.
    failure: Option<(Instant, String)>,
    /// True if a failure since its last answer was put down to its open connections.
    was_excused: bool,
    next_probe: Option<Instant>,
}

impl State {
    fn target(&mut self, address: SocketAddr) -> Option<&mut Target> {
        self.targets.iter_mut().find(|it| it.address == address)
    }

    fn is_avoided(&self, target: &Target, now: Instant) -> bool {
        let since = target.failure.as_ref().map(|it| it.0);
        since.is_some_and(|since| since <= now && (self.is_probed || now < since + AVOIDANCE))
    }

    /// Lower is better.
    fn rank(&self, target: &Target, now: Instant) -> (bool, bool) {
        let awaits_probe = self.is_probed && !target.has_answered;
        (self.is_avoided(target, now), awaits_probe)
    }

    /// Keeps the beginning of a failure that still counts.
    fn fail(&mut self, address: SocketAddr, since: Instant, problem: String) {
        let is_probed = self.is_probed;
        if let Some(target) = self.target(address) {
            let earlier = target.failure.take().map(|it| it.0);
            let earlier = earlier.filter(|it| is_probed || since < *it + AVOIDANCE);
            target.failure = Some((earlier.unwrap_or(since), problem));
        }
    }
}

/// Counts as an open connection until it is dropped.
#[derive(Debug)]
pub(super) struct Connection<'a>(&'a Pool, SocketAddr);

impl Drop for Connection<'_> {
    fn drop(&mut self) {
        if let Some(target) = self.0.state().target(self.1) {
            target.connections = target.connections.saturating_sub(1);
        }
    }
}

impl Pool {
    /// The pool of a TCP port that decides the forwarder's readiness.
    pub(crate) fn probed() -> Self {
        Self(Mutex::new(State {
            is_probed: true,
            ..State::default()
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Addresses that stay keep their health.
    pub(crate) fn set(&self, addresses: impl Iterator<Item = SocketAddr>, sharing: Sharing) {
        let mut state = self.state();
        let mut before = std::mem::take(&mut state.targets);
        state.sharing = sharing;
        for address in addresses {
            if state.target(address).is_some() {
                continue;
            }
            let known = before.iter().position(|it| it.address == address);
            let new = Target {
                address,
                connections: 0,
                has_answered: false,
                failure: None,
                was_excused: false,
                next_probe: None,
            };
            state
                .targets
                .push(known.map_or(new, |at| before.swap_remove(at)));
        }
    }

    /// All addresses, in the order in which a new flow of this client tries them.
    pub(super) fn choose(&self, client: IpAddr, now: Instant) -> Vec<SocketAddr> {
        let mut state = self.state();
        let mut all = Vec::from_iter(
            state
                .targets
                .iter()
                .map(|it| (state.rank(it, now), it.address)),
        );
        if state.sharing == Sharing::ByCaller {
            // Rendezvous hashing: all forwarders agree, and a change moves few callers.
            all.sort_by_key(|it| {
                BuildHasherDefault::<DefaultHasher>::default().hash_one((client, it.1.ip()))
            });
        }
        all.sort_by_key(|it| it.0);
        let best = all.iter().take_while(|it| it.0 == all[0].0).count();
        if state.sharing == Sharing::InTurn && best > 1 {
            all[..best].rotate_left(state.turn % best);
            state.turn = state.turn.wrapping_add(1);
        }
        all.into_iter().map(|it| it.1).collect()
    }

    /// False if a UDP flow must leave this address: it is gone, or silent while another answers.
    pub(super) fn keeps(&self, address: SocketAddr, now: Instant) -> bool {
        let state = self.state();
        let answers = |it: &Target| it.has_answered && it.failure.is_none();
        let own = state.targets.iter().find(|it| it.address == address);
        own.is_some_and(|it| !state.is_avoided(it, now) || !state.targets.iter().any(answers))
    }

    /// Notes a new UDP flow. Its address is avoided unless it answers soon.
    pub(super) fn await_answer(&self, address: SocketAddr, now: Instant) {
        self.state().fail(address, now + GRACE, String::new());
    }

    pub(super) fn note_answer(&self, address: SocketAddr) {
        let mut state = self.state();
        state.has_worked = true;
        if let Some(it) = state.target(address) {
            (it.has_answered, it.was_excused) = (true, false);
            (it.failure, it.next_probe) = (None, None);
        }
    }

    pub(super) fn note_connection(&self, address: SocketAddr) -> Connection<'_> {
        self.note_answer(address);
        if let Some(target) = self.state().target(address) {
            target.connections += 1;
        }
        Connection(self, address)
    }

    pub(super) fn note_failure(&self, address: SocketAddr, error: &io::Error, now: Instant) {
        let mut state = self.state();
        let Some(target) = state.target(address) else {
            return;
        };
        // A server that refuses beside an open connection is full. Silence may mean the same, or that its machine has died.
        let is_refusal = error.kind() == ErrorKind::ConnectionRefused;
        if target.connections > 0 && (is_refusal || !target.was_excused) {
            (target.failure, target.was_excused) = (None, true);
            return;
        }
        let age = target.failure.as_ref().map(|it| now.duration_since(it.0));
        let pause = age.map(|it| (it / 60).clamp(GRACE / 2, MAX_PROBE_INTERVAL));
        target.next_probe = pause.map(|it| now + it);
        let problem = match error.kind() {
            ErrorKind::ConnectionRefused => "refuses connections".to_owned(),
            ErrorKind::TimedOut => {
                "does not answer: it is off, or a route is missing or a firewall drops".to_owned()
            }
            _ => format!("cannot be reached: {error}"),
        };
        state.fail(address, now, problem);
    }

    /// The addresses to probe now. Each is returned once until its probe has ended.
    pub(crate) fn take_due(&self, now: Instant) -> Vec<SocketAddr> {
        let mut state = self.state();
        let is_probed = state.is_probed;
        let mut due = Vec::new();
        for target in &mut state.targets {
            if is_probed
                && (target.failure.is_some() || !target.has_answered)
                && target.next_probe.is_none_or(|it| it <= now)
            {
                target.next_probe = Some(now + 2 * CONNECT_TIMEOUT);
                due.push(target.address);
            }
        }
        due
    }

    /// Answers the SYN-ACK with a reset, as HAProxy's checks do, so that the server's program sees no connection.
    pub(crate) async fn probe(&self, address: SocketAddr) {
        let half_open = async {
            let socket = tcp_socket(address)?;
            // Linux then holds the last ACK of the handshake back for 200 ms.
            set_tcp_quickack(&socket, false)?;
            set_socket_linger(&socket, Some(Duration::ZERO))?;
            timeout(CONNECT_TIMEOUT, socket.connect(address))
                .await?
                .map(drop)
        };
        match half_open.await {
            Ok(()) => self.note_answer(address),
            Err(error) => self.note_failure(address, &error, Instant::now()),
        }
    }

    /// True if this host fails on a probed port.
    pub(crate) fn is_down(&self, host: IpAddr) -> bool {
        let state = self.state();
        let fails = |it: &Target| it.address.ip() == host && it.failure.is_some();
        state.is_probed && state.targets.iter().any(fails)
    }

    /// The reason why no address of a probed port works.
    pub(crate) fn problem(&self, now: Instant) -> Option<String> {
        let state = self.state();
        let works = |it: &Target| match &it.failure {
            Some((since, _)) => it.has_answered && now < *since + GRACE,
            None => state.has_worked,
        };
        if !state.is_probed || state.targets.iter().any(works) {
            return None;
        }
        let first = state.targets.first()?;
        let problem = first
            .failure
            .as_ref()
            .map_or("has not answered yet", |it| &it.1);
        Some(format!("{TARGET} {} {problem}", first.address))
    }

    /// The failure of each address that has one.
    pub(crate) fn failures(&self) -> Vec<String> {
        let describe = |it: &Target| Some(format!("{} {}", it.address, it.failure.as_ref()?.1));
        self.state().targets.iter().filter_map(describe).collect()
    }
}

#[cfg(test)]
mod tests;
