//! Polls free disk space: each lead its own, and the leader that of all members.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use control_raft::{DiskReserve, Roster, Space, Storage, rounded};
use netmanager_api::beat;
use tokio::{sync::oneshot, time::Instant};

use super::{Verdict, verdict};
use crate::lead::Lead;

/// Polling interval. The reserve exceeds what a fast disk writes in this time.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Back-off after a failed leadership transfer, since each attempt stalls clients.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Log interval while waiting for space.
const SAY: Duration = Duration::from_secs(60);

async fn space(storage: &Arc<dyn Storage>) -> Option<Space> {
    let (sender, receiver) = oneshot::channel();
    let asked = storage.clone();
    let work = move || {
        let _ = sender.send(asked.space());
    };
    storage.run(Box::new(work)).await;
    match receiver.await.ok()? {
        Ok(space) => Some(space),
        Err(error) => {
            tracing::debug!(%error, %storage, "failed to read the free disk space");
            None
        }
    }
}

/// Returns once there is room to start.
pub(crate) async fn await_room(storage: &Arc<dyn Storage>, wanted: Option<u64>) {
    let mut warned_at: Option<Instant> = None;
    // Storage that cannot report its space is tried anyway.
    while let Some(space) = space(storage).await {
        let room = DiskReserve::look(None, space, wanted);
        if room.can_start() {
            return;
        }
        if warned_at.is_none_or(|at| at.elapsed() >= SAY) {
            warned_at = Some(Instant::now());
            let (free, least) = (rounded(room.free), rounded(room.least()));
            tracing::error!(
                %storage, %free, %least,
                "not enough disk space to start the lead: waiting until space is freed on its data directory's file system"
            );
        }
        beat::sleep(POLL_INTERVAL).await;
    }
}

/// Keeps [`Lead::rooms`] up to date.
pub(crate) async fn run(lead: Arc<Lead>, storage: Arc<dyn Storage>, wanted: Option<u64>) {
    let mut in_vain = None;
    loop {
        if let Some(space) = space(&storage).await {
            look(&lead, space, wanted);
        }
        let closed = match lead.leads() {
            true => judge(&lead, &mut in_vain).await,
            false => None,
        };
        lead.rooms.send_if_modified(|rooms| {
            let is_new = rooms.closed.is_some() != closed.is_some();
            match &closed {
                Some(why) if is_new => {
                    tracing::error!(
                        why,
                        help = "free space on the leads' hosts; deleting applications frees none; see operations/leads.md",
                        "refusing writes: too few leads have enough free disk space"
                    )
                }
                None if is_new => {
                    tracing::info!("accepting writes again: enough disk space is free")
                }
                _ => {}
            }
            rooms.closed = closed;
            is_new
        });
        beat::sleep(POLL_INTERVAL).await;
    }
}

fn look(lead: &Lead, space: Space, wanted: Option<u64>) {
    lead.rooms.send_modify(|rooms| {
        let was_short = rooms.own.is_some_and(|it| it.is_short);
        let room = DiskReserve::look(rooms.own, space, wanted);
        let (free, reserve) = (rounded(room.free), rounded(room.reserve));
        match (was_short, room.is_short) {
            (false, true) => tracing::warn!(
                %free,
                %reserve,
                help = "free space on the file system of its data directory; deleting applications frees none",
                "this lead is low on disk space"
            ),
            (true, false) => {
                tracing::info!(%free, %reserve, "this lead has enough disk space again")
            }
            _ => {}
        }
        rooms.own = Some(room);
    });
}

/// Returns the reason to refuse changes, if any. Transfers the leadership where that helps.
async fn judge(lead: &Lead, in_vain: &mut Option<Instant>) -> Option<String> {
    let roll = Roster::of(&lead.group);
    let own = lead.rooms.borrow().own.map(|it| (lead.id, it));
    let mut rooms = BTreeMap::from_iter(own);
    if roll.nodes.len() > 1 {
        let abouts = lead.abouts(&roll).await.into_iter();
        rooms.extend(abouts.filter_map(|(id, about)| Some((id, about?.room?))));
    }
    match verdict(lead.id, &roll.configs, &rooms) {
        Verdict::Open => {
            *in_vain = None;
            return None;
        }
        Verdict::Closed => {}
        Verdict::GiveWay => {
            if in_vain.is_none_or(|at| at.elapsed() >= RETRY_DELAY) {
                tracing::warn!(
                    help = "free space on the file system of its data directory",
                    "transferring leadership: this lead is low on disk space"
                );
                *in_vain = match lead.hand_over(None).await {
                    Ok(_) => None,
                    Err(error) => {
                        tracing::warn!(
                            %error,
                            help = "free space here, and check in weft lead list that another lead is caught up",
                            "failed to transfer leadership away from this lead, which is low on disk space"
                        );
                        Some(Instant::now())
                    }
                };
            }
            (*in_vain)?;
        }
    }
    let short = rooms.iter().filter(|(_, room)| room.is_short);
    let short = short.filter_map(|(id, room)| {
        let name = &roll.nodes.get(id)?.name;
        Some(format!("{name} has {room}"))
    });
    Some(short.collect::<Vec<_>>().join(", "))
}
