//! Per-caller rate and concurrency limits.
//!
//! | bound | of | beyond it |
//! |---|---|---|
//! | requests in a second ([`Limits::new`]), twice as many at once | a user, a token, an agent | 429, with the time to wait |
//! | tokens that do not count in a second ([`MISTAKES`]), twice as many at once | an address | 429, and no line in the log |
//! | connections at once ([`CONNECTIONS`]) | an identity | the connection is closed |
//! | connections at once that showed no certificate ([`STRANGERS`], [`STRANGERS_BY_TOKEN`]) | an address | the connection is closed |
//! | watches at once ([`WATCHES`]) | a user, a token | 429 |
//! | calls to instances at once ([`CALLS`]) | a user, a token | 429 |
//! | messages in a second ([`MESSAGES`]), and reports for the log ([`REPORTS`]), four times as many at once | an agent | the next one waits |
//! | time of one request ([`REQUEST_TIMEOUT`], and what its body takes on a slow line) | everybody, at the control API; a watch, once it is answered, goes on | 408 |
//!
//! Each lead counts separately. Requests between leads are not limited, since the group depends on them.

use std::{net::IpAddr, num::NonZeroU32, sync::Arc, time::Duration};

use axum::response::{IntoResponse, Response};
use control_api::{
    line::change_time,
    permits::{KeyedPermit, KeyedSemaphore, host},
    rates::Rates,
};
use control_model::name::Name;
use control_state::base::KnowledgeBase;
use weft_identity::{Identity, Role};

use crate::{
    problem::Refusal,
    shares::{Share, SharedNamespaces},
};

/// Default requests per second and caller. Several times a lead's throughput, so it stops only runaway clients.
pub const REQUESTS: NonZeroU32 = NonZeroU32::new(5_000).unwrap();
/// Invalid tokens per second and address.
const MISTAKES: NonZeroU32 = NonZeroU32::new(5).unwrap();
/// Connections per identity.
const CONNECTIONS: u32 = 512;
/// Connections per address that have not presented a certificate yet. A thousand agents
/// behind one address that reconnect within five seconds need a few dozen.
pub const STRANGERS: u32 = 256;
/// Connections per address on the token listener, where no client presents a certificate: a quarter of the listener's.
pub const STRANGERS_BY_TOKEN: u32 = 64;
/// Messages read per second and agent, far above the normal rate.
const MESSAGES: NonZeroU32 = NonZeroU32::new(100).unwrap();
/// Reports committed per second and agent. Only the newest waits, so the added delay is at most 200 ms.
const REPORTS: NonZeroU32 = NonZeroU32::new(5).unwrap();
/// Watches per caller: every kind for ten programs.
const WATCHES: u32 = 64;
/// Calls to instances per caller: enough for the logs of a large service.
const CALLS: u32 = 64;
/// Request timeout of the control API, excluding the body's transfer time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// The largest backup that is restored, bytes: as large as a message between leads.
pub const BACKUP: usize = 48 << 20;
const TWICE: NonZeroU32 = NonZeroU32::new(2).unwrap();
const FOUR_TIMES: NonZeroU32 = NonZeroU32::new(4).unwrap();

#[derive(Debug)]
pub struct Limits {
    requests: Rates<String>,
    mistakes: Rates<IpAddr>,
    connections: Arc<KeyedSemaphore<String>>,
    watches: Arc<KeyedSemaphore<String>>,
    calls: Arc<KeyedSemaphore<String>>,
    messages: Rates<Name>,
    reports: Rates<Name>,
    shares: Vec<Share>,
}

impl Limits {
    /// `requests` is per caller and second.
    pub fn new(requests: NonZeroU32) -> Self {
        Self {
            requests: Rates::new(requests, TWICE),
            mistakes: Rates::new(MISTAKES, TWICE),
            connections: KeyedSemaphore::new(CONNECTIONS),
            watches: KeyedSemaphore::new(WATCHES),
            calls: KeyedSemaphore::new(CALLS),
            messages: Rates::new(MESSAGES, FOUR_TIMES),
            reports: Rates::new(REPORTS, FOUR_TIMES),
            shares: Vec::new(),
        }
    }

    /// Opens namespaces to the declarations of clusters.
    pub fn sharing(self, shares: Vec<Share>) -> Self {
        Self { shares, ..self }
    }

    /// The namespaces in which a cluster may declare objects: by the shares in the log, or else by this lead's own.
    pub fn shared_with(&self, base: &KnowledgeBase, cluster: &Name) -> SharedNamespaces {
        let stated = base
            .clusters()
            .stated()
            .get(cluster)
            .and_then(|it| it.share.as_ref());
        let Some(logged) = &base.access().security().shares else {
            return SharedNamespaces::of(&self.shares, cluster, stated);
        };
        let shares = Vec::from_iter(logged.iter().filter_map(|it| it.parse().ok()));
        SharedNamespaces::of(&shares, cluster, stated)
    }

    /// Counts a request; refused where there were too many.
    pub fn ask(&self, caller: &str) -> Result<(), Refusal> {
        let counted = self.requests.count(&caller.to_owned());
        counted.map_err(|wait| Refusal::too_many(caller, wait))
    }

    /// Counts a request that is authenticated by a certificate.
    pub fn ask_as(&self, identity: &Identity) -> Result<(), Refusal> {
        match identity.role {
            Role::Lead { .. } => Ok(()),
            _ => self.ask(&identity.to_string()),
        }
    }

    /// Counts an invalid token.
    pub(crate) fn mistake(&self, address: IpAddr) -> Result<(), Refusal> {
        let address = host(address);
        let counted = self.mistakes.count(&address);
        counted.map_err(|wait| Refusal::too_many(&address.to_string(), wait))
    }

    pub fn connect(&self, identity: &Identity) -> Option<KeyedPermit<String>> {
        self.connections.take(identity.to_string())
    }

    pub fn watch(&self, caller: &str) -> Result<KeyedPermit<String>, Refusal> {
        let place = self.watches.take(caller.to_owned());
        place.ok_or_else(|| Refusal::too_many_watches(caller, WATCHES))
    }

    pub fn call(&self, caller: &str) -> Result<KeyedPermit<String>, Refusal> {
        let place = self.calls.take(caller.to_owned());
        place.ok_or_else(|| Refusal::too_many_calls(caller, CALLS))
    }

    /// Waits until another message of a cluster's agent may be read.
    pub async fn hear(&self, cluster: &Name) {
        self.messages.wait(cluster).await;
    }

    /// Waits until another report of a cluster's agent may go into the log.
    pub async fn log(&self, cluster: &Name) {
        self.reports.wait(cluster).await;
    }
}

/// Applies the timeout for a request body of `size` bytes.
pub(super) async fn in_time(size: u64, answer: impl Future<Output = Response>) -> Response {
    let size = usize::try_from(size).unwrap_or(usize::MAX).min(BACKUP);
    let limit = REQUEST_TIMEOUT + change_time(size);
    let answer = tokio::time::timeout(limit, answer).await;
    answer.unwrap_or_else(|_| Refusal::late(limit).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(requests: u32) -> Arc<Limits> {
        Arc::new(Limits::new(NonZeroU32::new(requests).unwrap()))
    }

    fn identity(text: &str) -> Identity {
        text.parse().unwrap()
    }

    #[test]
    fn a_caller_that_asks_too_often_waits_and_the_others_do_not() {
        let limits = limits(1);
        let ann = identity("weft://demo/user/ann");
        assert_eq!(limits.ask_as(&ann), Ok(()));
        assert_eq!(limits.ask_as(&ann), Ok(()));
        assert!(limits.ask_as(&ann).is_err());
        assert_eq!(limits.ask_as(&identity("weft://demo/user/bob")), Ok(()));
        assert_eq!(limits.ask("token:ci"), Ok(()));
        let lead = identity("weft://demo/lead/a");
        for _ in 0..100 {
            assert_eq!(limits.ask_as(&lead), Ok(()));
        }
    }

    #[test]
    fn an_address_that_guesses_is_not_heard_and_its_neighbours_in_a_64_are_the_same() {
        let limits = limits(1);
        let of = |text: &str| text.parse().unwrap();
        let burst = 2 * MISTAKES.get();
        for i in 0..burst {
            assert_eq!(limits.mistake(of(&format!("2001:db8::{i}"))), Ok(()));
        }
        assert!(limits.mistake(of("2001:db8::ffff")).is_err());
        assert_eq!(limits.mistake(of("2001:db8:0:1::1")), Ok(()));
        for _ in 0..burst {
            assert_eq!(limits.mistake(of("::ffff:192.0.2.1")), Ok(()));
        }
        assert!(limits.mistake(of("192.0.2.1")).is_err());
        assert_eq!(limits.mistake(of("192.0.2.2")), Ok(()));
    }

    #[test]
    fn an_identity_has_so_many_connections_and_another_when_one_has_ended() {
        let limits = limits(1);
        let [ann, bob] = ["ann", "bob"].map(|it| identity(&format!("weft://demo/user/{it}")));
        let mut places: Vec<_> = (0..CONNECTIONS)
            .map(|_| limits.connect(&ann).unwrap())
            .collect();
        assert!(limits.connect(&ann).is_none());
        assert!(limits.connect(&bob).is_some());
        places.pop();
        let last = limits.connect(&ann);
        assert!(last.is_some() && limits.connect(&ann).is_none());
        drop((places, last));
        assert!(limits.connections.is_empty());
    }

    #[tokio::test]
    async fn an_agent_waits_after_400_messages_and_after_20_logged_reports() {
        use futures::FutureExt;
        let limits = limits(1);
        let [edge, fog]: [Name; 2] = ["edge", "fog"].map(|it| it.parse().unwrap());
        // The limits run on the real clock, so a slow machine gets more than the burst.
        let heard = (0..10_000).position(|_| limits.hear(&edge).now_or_never().is_none());
        let logged = (0..10_000).position(|_| limits.log(&edge).now_or_never().is_none());
        assert!(
            heard >= Some(400) && logged >= Some(20),
            "{heard:?} {logged:?}"
        );
        assert!(limits.hear(&fog).now_or_never().is_some());
    }
}
