//! The time that a command may wait. A limit that the user gave is strict; the default does not count image pulls.

use std::{cell::Cell, pin::pin, time::Duration};

use tokio::time::{Instant, timeout};

const DEFAULT_LIMIT: Duration = Duration::from_secs(300);
const STEP: Duration = Duration::from_secs(1);
/// The time for which a pull counts as running without news from the leads; a watch has heartbeats far more often.
const PULL_NEWS_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    given: Option<Duration>,
    spent: Duration,
}

impl Budget {
    pub(crate) fn new(given: Option<Duration>) -> Self {
        Self {
            given,
            spent: Duration::ZERO,
        }
    }

    pub(crate) fn limit(&self) -> Duration {
        self.given.unwrap_or(DEFAULT_LIMIT)
    }

    pub(crate) fn has_free_pulls(&self) -> bool {
        self.given.is_none()
    }

    pub(crate) fn spend(&mut self, time: Duration) {
        self.spent += time;
    }

    pub(crate) fn is_spent(&self) -> bool {
        self.spent >= self.limit()
    }

    /// Runs `work` until the budget is spent. `pulling` holds the time at which a running pull was last seen.
    pub(super) async fn run<T>(
        mut self,
        work: impl Future<Output = T>,
        pulling: &Cell<Option<Instant>>,
    ) -> Option<T> {
        let mut work = pin!(work);
        loop {
            let step = self.limit().saturating_sub(self.spent).min(STEP);
            if let Ok(done) = timeout(step, &mut work).await {
                return Some(done);
            }
            let is_pulling = pulling
                .get()
                .is_some_and(|seen| seen.elapsed() < PULL_NEWS_TIMEOUT);
            if !is_pulling || !self.has_free_pulls() {
                self.spend(step);
            }
            if self.is_spent() {
                return None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_default_limit_waits_out_a_pull_that_the_leads_confirm() {
        for (given, is_confirmed, is_done) in [
            (None, true, true),
            (None, false, false),
            (Some(DEFAULT_LIMIT), true, false),
        ] {
            let pulling = Cell::new(Some(Instant::now()));
            let pull = async {
                for _ in 0..100 {
                    sleep(Duration::from_secs(10)).await;
                    if is_confirmed {
                        pulling.set(Some(Instant::now()));
                    }
                }
            };
            let done = Budget::new(given).run(pull, &pulling).await;
            assert_eq!(done.is_some(), is_done, "{given:?} {is_confirmed}");
        }
    }
}
