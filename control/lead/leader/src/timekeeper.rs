//! Keeps log time near the clock while the log is quiet, and sets it back after a clock that was far ahead.

use std::{sync::Arc, time::Duration};

use control_state::{command::Command, mode::Mode, query::fencing};
use netmanager_api::beat;
use tokio::time::Instant;
use weft_identity::CertificateInfo;

use crate::{Lead, ask::Ask};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds of the pause between ticks. It grows with the time since the last change, as the waits that are still open do.
const PAUSE: [Duration; 2] = [Duration::from_secs(8), Duration::from_secs(300)];
/// Log time absorbs a smaller offset by running slower. A clock in the wrong time zone is off by an hour or more.
const REWIND_MS: u64 = 50 * 60_000;

/// Runs until the task is dropped.
pub(crate) async fn run(lead: Arc<Lead>) {
    let (mut seen, mut changed, mut written) = (0, Instant::now(), Instant::now());
    loop {
        beat::sleep(CHECK_INTERVAL).await;
        if std::mem::replace(&mut seen, lead.replica.applied()) != seen {
            (changed, written) = (Instant::now(), Instant::now());
        }
        if !lead.leads() || !lead.has_majority() || lead.mode() == Mode::BelowFloor {
            continue;
        }
        rewind(&lead).await;
        let is_quiet = lead.replica.read(|base| !base.clusters().is_empty());
        if is_quiet && written.elapsed() >= (written - changed).clamp(PAUSE[0], PAUSE[1]) {
            // The next tick follows a failed one.
            let _ = lead.answer(Ask::Propose(vec![Command::Tick])).await;
            (seen, written) = (lead.replica.applied(), Instant::now());
        }
    }
}

async fn rewind(lead: &Lead) {
    let is_due = || {
        let (wall_ms, log_ms) = (lead.clocks.latest_ms(), lead.log_now_ms());
        wall_ms + REWIND_MS < log_ms
            && lead.clocks.is_confirmed()
            && lead.replica.read(|base| fencing::fenced_ms(base) <= log_ms)
    };
    // A machine without a hardware clock starts in the past.
    let is_plausible = || {
        let own = lead
            .issuer
            .get()
            .and_then(|it| CertificateInfo::of_file(&it.dir.join("tls.crt")).ok());
        own.is_none_or(|it| it.issued_ms <= lead.time_of_day.now_ms())
    };
    if !is_due() || !is_plausible() || lead.rooms.borrow().closed.is_some() {
        return;
    }
    // An entry that is stamped before this one is applied would bring the old time back.
    let _alone = lead.proposing.write().await;
    let (to_ms, from_ms) = (lead.time_of_day.now_ms(), lead.log_now_ms());
    if is_due()
        && lead
            .proposer
            .propose(vec![
                lead.sign(&format!("lead:{}", lead.name), Command::Rewind { to_ms }),
            ])
            .await
            .is_ok()
    {
        let seconds = from_ms.saturating_sub(to_ms) / 1_000;
        tracing::warn!(
            seconds,
            help = "keep the leads' clocks synchronised",
            "set the log's time back: a lead's clock was ahead, and has been corrected"
        );
    }
}
