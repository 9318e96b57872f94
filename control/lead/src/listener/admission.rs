//! Admits agents only as fast as a lead can serve them. Otherwise the handshakes of returning sites would delay Raft and the
//! other sites' renewals, which would then reconnect too.
//!
//! Agents name themselves by ALPN, so users and other leads never wait. An agent that is turned away dials again later.

use std::{sync::Arc, time::Duration};

use control_api::line::AGENT_ALPN;
use rustls::server::ClientHello;
use tokio::{
    runtime::Handle,
    sync::{Mutex, Notify, Semaphore},
    time::{Instant, sleep, sleep_until, timeout},
};
use weft_lead_leader::Lead;

/// A lead with fewer connections admits every agent at once.
pub(super) const MANY_CONNECTIONS: usize = 256;
/// A lead is busy if a timer is this late, or this many tasks wait for any thread.
const BUSY_LAG: Duration = Duration::from_millis(15);
const BUSY_TASKS: usize = 64;
/// A busy lead still admits one agent in this time.
const MAX_PAUSE: Duration = Duration::from_millis(50);
/// The agents that may wait, and their time. It is well below their timeout, so that no handshake is in vain.
const WAITING: usize = 64;
const MAX_WAIT: Duration = Duration::from_secs(1);
/// The leader is told this often that agents are being turned away.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn is_agent(hello: &ClientHello<'_>) -> bool {
    (hello.alpn()).is_some_and(|mut names| names.any(|name| name == AGENT_ALPN))
}

#[derive(Debug)]
pub(crate) struct Admission {
    places: Semaphore,
    turn: Mutex<()>,
    turned_away: Notify,
}

impl Default for Admission {
    fn default() -> Self {
        Self {
            places: Semaphore::new(WAITING),
            turn: Mutex::default(),
            turned_away: Notify::new(),
        }
    }
}

impl Admission {
    /// Waits for an agent's turn; false if it is turned away.
    pub(super) async fn admit(&self) -> bool {
        if let Ok(_place) = self.places.try_acquire()
            && let Ok(_turn) = timeout(MAX_WAIT, self.turn.lock()).await
        {
            let _ = timeout(MAX_PAUSE, until_idle()).await;
            return true;
        }
        self.turned_away.notify_one();
        false
    }

    /// Tells the leader while agents are turned away, so that it does not take their silence for a loss.
    pub(crate) async fn report(self: Arc<Self>, lead: Arc<Lead>) {
        loop {
            self.turned_away.notified().await;
            lead.report_crowd().await;
            sleep(REPORT_INTERVAL).await;
        }
    }
}

async fn until_idle() {
    loop {
        let due = Instant::now() + Duration::from_millis(1);
        sleep_until(due).await;
        let waiting = Handle::current().metrics().global_queue_depth();
        if due.elapsed() < BUSY_LAG && waiting < BUSY_TASKS {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, future::join_all};
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_idle_lead_admits_all_that_may_wait() {
        let admission = Admission::default();
        let admitted = join_all((0..WAITING).map(|_| admission.admit())).await;
        assert_eq!(admitted, [true; WAITING]);
        assert_eq!(admission.turned_away.notified().now_or_never(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_lead_admits_a_few_and_turns_the_others_away_in_time() {
        let (admission, started) = (Admission::default(), Instant::now());
        let busy = async {
            loop {
                advance(2 * BUSY_LAG).await;
            }
        };
        let admitted = tokio::select! {
            admitted = join_all((0..1_000).map(|_| admission.admit())) => admitted,
            never = busy => never,
        };
        let count = admitted.into_iter().filter(|it| *it).count();
        assert!((8..=21).contains(&count), "{count}");
        assert!(started.elapsed() < 2 * MAX_WAIT);
        assert_eq!(admission.turned_away.notified().now_or_never(), Some(()));
    }
}
