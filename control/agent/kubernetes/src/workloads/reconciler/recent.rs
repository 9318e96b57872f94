//! Keeps a round from repeating the writes that the watches have not shown yet.

use std::time::Duration;

use tokio::time::Instant;

use crate::pod_plan::Step;

/// The longest lag of a watch. A write that is still wanted after it has been undone by someone.
const WATCH_LAG: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct RecentWrite<T> {
    pub(super) steps: T,
    pub(super) expiry: Instant,
}

impl<T> RecentWrite<T> {
    pub(super) fn new(steps: T) -> Self {
        Self {
            steps,
            expiry: Instant::now() + WATCH_LAG,
        }
    }

    pub(super) fn is_fresh(&self) -> bool {
        Instant::now() < self.expiry
    }
}

/// The steps that `last` has not done. An assignment stands alone, while the others depend on each other.
pub(super) fn unwritten(planned: &[Step], last: Option<&RecentWrite<Vec<Step>>>) -> Vec<Step> {
    let done = last.map_or(&[][..], |it| &it.steps);
    let is_change = |it: &&Step| !matches!(it, Step::Assign { .. } | Step::Retarget { .. });
    let are_changes_done = planned
        .iter()
        .filter(is_change)
        .eq(done.iter().filter(is_change));
    let is_done = |it: &&Step| {
        if is_change(it) {
            are_changes_done
        } else {
            done.contains(it)
        }
    };
    planned.iter().filter(|it| !is_done(it)).cloned().collect()
}
