//! Gives a cluster sealed copies of [records](AppRecord), and takes back those that the leads have lost.
//!
//! The seal hides a record from the cluster, and proves that a lead of this mesh has written it.

use std::{cmp::Reverse, collections::BTreeMap};

use control_api::stream::{MESSAGE_LIMIT, SealedRecord, ToAgent};
use control_model::name::{AppName, Name};
use control_state::{
    apply,
    base::KnowledgeBase,
    command::Command,
    query::relearning,
    recovery::{AppRecord, DELETIONS_KEPT_MS},
};
use tonic::{Code, Status};
use weft_lead_authority::seal;
use weft_lead_leader::Lead;

use super::{Sender, commit, next_round, send};

/// The number of former records that a cluster keeps beyond [`DELETIONS_KEPT_MS`].
const MIN_FORMER: usize = 32;
/// The room for their names in an agent's hello, which must fit into one message.
const MAX_FORMER_BYTES: usize = MESSAGE_LIMIT / 2;
/// An upper bound on the bytes of a stamp in a hello, beside the application's name.
const STAMP_BYTES: usize = 32;

pub(super) type Stamps = BTreeMap<AppName, u64>;

/// The keys that open records, the one that seals first. A lead without TLS has no secret.
fn keys(lead: &Lead) -> Vec<String> {
    let keys = (lead.issuer.get()).map_or(vec![String::new()], |it| seal::backup_keys(&it.dir));
    keys.iter().map(|it| format!("record {it}")).collect()
}

/// Commits a record from which the leads have something to learn.
pub(super) async fn learn(lead: &Lead, cluster: &Name, sealed: &str) -> Result<(), Status> {
    let open = |key: &String| AppRecord::unpack(&seal::open(key, sealed)?);
    let Some(record) = keys(lead).iter().find_map(open) else {
        tracing::warn!(
            %cluster,
            help = "the leads have lost changes of an application: apply its goal file again",
            "ignoring a goal that a cluster has handed back: no backup.key of this lead opens it"
        );
        return Ok(());
    };
    let application = record.name.clone();
    if !lead
        .replica
        .read(|base| apply::recovery::records::would_learn(base, &record))
    {
        return Ok(());
    }
    let command = Command::Learn(Box::new(record));
    match commit(lead, lead.sign(&format!("cluster:{cluster}"), command)).await {
        Err(status) if status.code() == Code::FailedPrecondition => {
            tracing::warn!(
                %cluster,
                %application,
                reason = status.message(),
                help = "the leads have lost changes of this application: apply its goal file again",
                "refused a goal that a cluster has handed back"
            );
            Ok(())
        }
        result => result.map(drop),
    }
}

/// Splits off the former records that a cluster need not keep. Those are of applications that have left it or are deleted, and tell
/// restored leads that its old volumes and orders are outdated.
fn split_off_outdated<'a>(
    former: &mut Vec<(u64, &'a AppName)>,
    now_ms: u64,
) -> Vec<(u64, &'a AppName)> {
    former.sort_by_key(|it| Reverse(it.0));
    let mut bytes = 0;
    let kept = former
        .iter()
        .enumerate()
        .take_while(|(rank, (stamp, app))| {
            bytes += app.to_string().len() + STAMP_BYTES;
            let is_recent = now_ms.saturating_sub(*stamp) < DELETIONS_KEPT_MS;
            (*rank < MIN_FORMER || is_recent) && bytes <= MAX_FORMER_BYTES
        });
    let kept = kept.count();
    former.split_off(kept)
}

/// The records that the cluster lacks, and `None` for those that it is to drop.
pub(super) fn due(
    base: &KnowledgeBase,
    cluster: &Name,
    held: &Stamps,
) -> Vec<(AppName, Option<AppRecord>)> {
    let mut wanted = relearning::kept_by(base, cluster);
    let former = held.keys().filter(|it| !wanted.contains(it));
    let mut former = Vec::from_iter(former.map(|it| (base.recovery().stamp(it), it)));
    let dropped = split_off_outdated(&mut former, base.meta().log_time_ms());
    wanted.extend(former.into_iter().map(|it| it.1.clone()));
    wanted.retain(|it| held.get(it) != Some(&base.recovery().stamp(it)));
    let records = wanted
        .into_iter()
        .map(|it| (relearning::record(base, &it), it));
    // One that the leads have refused or could not open may be the only copy.
    let is_obsolete = |it: &AppName| {
        held.get(it)
            .is_some_and(|own| *own < base.recovery().stamp(it))
    };
    let records = records.filter(|(record, it)| record.is_some() || is_obsolete(it));
    let dropped = dropped.into_iter().map(|it| (it.1.clone(), None));
    (records.map(|(record, it)| (it, record)).chain(dropped)).collect()
}

/// Keeps the cluster's records current. Call it once the cluster has handed back its own.
pub(super) async fn keep(
    lead: &Lead,
    cluster: &Name,
    mut held: Stamps,
    outbound: &Sender,
) -> Result<(), Status> {
    let (mut changes, mut seen) = (lead.changes_for(cluster), None);
    loop {
        changes.mark_unchanged();
        let due = lead.replica.read(|base| {
            let is_held =
                base.recovery().is_relearning() || base.clusters().is_unheard(base.meta(), cluster);
            // No mark points here for an application that has left.
            let is_outdated = |it: (&AppName, &u64)| base.recovery().stamp(it.0) > *it.1;
            let is_new = seen.is_none_or(|it| base.records_changed(cluster, it))
                || held.iter().any(is_outdated);
            (is_new && !is_held).then(|| (base.meta().index(), due(base, cluster, &held)))
        });
        seen = due.as_ref().map(|it| it.0).or(seen);
        let keys = std::sync::LazyLock::new(|| keys(lead));
        for (app, record) in due.into_iter().flat_map(|it| it.1) {
            let record = record.and_then(|it| {
                let sealed = seal::seal(keys.first()?, it.pack()).ok()?;
                let stamp = it.stamp;
                Some(SealedRecord { stamp, sealed })
            });
            let before = match &record {
                Some(it) => held.insert(app.clone(), it.stamp),
                None => held.remove(&app),
            };
            if before.is_some() || record.is_some() {
                send(outbound, ToAgent::Record(app, record)).await?;
            }
        }
        next_round(&mut changes).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_keeps_every_recent_deletion_and_a_few_old_ones() {
        let names = (0..2_000).map(|it| format!("default/app-{it}").parse().unwrap());
        let names: Vec<AppName> = names.collect();
        let dropped = |now_ms| {
            let mut former = Vec::from_iter((1..).zip(&names));
            split_off_outdated(&mut former, now_ms).len()
        };
        assert_eq!(dropped(DELETIONS_KEPT_MS), 0);
        assert_eq!(dropped(DELETIONS_KEPT_MS + 500), 500);
        assert_eq!(dropped(2 * DELETIONS_KEPT_MS), 2_000 - MIN_FORMER);
    }
}
