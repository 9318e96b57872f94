//! Records: an application's goal, addresses and volumes in one piece, of which a few clusters keep a sealed copy.
//!
//! The record with the higher stamp wins. A user's change stamps it with the time, and any other adds one. So the leads' own
//! work on an outdated goal never hides what a user has applied since.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    feature::Feature,
    name::{AppName, Name, Slot},
};
use serde::{Deserialize, Serialize};

use super::Recovery;
use crate::{
    access::Secret,
    applications::{AppState, Applications, ServiceRecord},
    meta::Meta,
    outcome::Applied,
    template::Claims,
    volumes::VolumeRecord,
};

/// The time for which leads and clusters remember every deleted application.
pub const DELETIONS_KEPT_MS: u64 = 90 * 86_400_000;
/// The number of deleted applications whose stamps are kept however old they are.
const MIN_DELETED: usize = 1_000;
/// Old stamps are looked for once in this many new ones, because that reads them all.
const PRUNE_INTERVAL: usize = 128;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppRecord {
    pub name: AppName,
    /// Rises with every change, and is at least the log time of a user's last one.
    pub stamp: u64,
    /// `None` if it is deleted.
    pub(crate) state: Option<Arc<AppState>>,
    /// True if it is made of exported Services, which their clusters declare again.
    pub(crate) is_generated: bool,
    pub(crate) owner: Option<Name>,
    /// True if it has published ports, and its namespace may publish.
    pub(crate) publishes: bool,
    pub(crate) services: BTreeMap<Name, ServiceRecord>,
    pub(crate) claims: Claims,
    pub(crate) volumes: BTreeMap<Slot, Vec<VolumeRecord>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) secrets: BTreeMap<Name, Secret>,
}

impl AppRecord {
    /// JSON in an LZ4 block, which later versions read.
    #[must_use]
    pub fn pack(&self) -> Vec<u8> {
        let json = serde_json::to_vec(self).expect("a record is plain data");
        lz4_flex::compress_prepend_size(&json)
    }

    #[must_use]
    pub fn unpack(packed: &[u8]) -> Option<Self> {
        serde_json::from_slice(&lz4_flex::decompress_size_prepended(packed).ok()?).ok()
    }
}

impl Recovery {
    #[must_use]
    pub fn stamp(&self, app: &AppName) -> u64 {
        let known = self.state.stamps.get(app);
        known.copied().unwrap_or(self.state.oldest_stamp)
    }

    /// Notes a change of an application that no user has made. During a relearning, a cluster may still have the next stamp.
    pub(crate) fn revise(&mut self, meta: &Meta, applications: &Applications, app: &AppName) {
        if !self.is_relearning() && applications.contains_key(app) {
            self.set_stamp(meta, applications, app, self.stamp(app) + 1);
        }
    }

    pub(crate) fn revise_all(&mut self, meta: &Meta, applications: &Applications) {
        for app in Vec::from_iter(applications.keys().cloned()) {
            self.revise(meta, applications, &app);
        }
    }

    /// Notes a user's change of an application, which no earlier record may undo. Such a user waits for no restore.
    pub(crate) fn note_edit(&mut self, meta: &Meta, applications: &Applications, app: &AppName) {
        self.set_awaits_restore(false);
        self.set_stamp(
            meta,
            applications,
            app,
            meta.log_time_ms().max(self.stamp(app) + 1),
        );
    }

    /// Notes a cluster's change of an application. During a relearning it only repeats what it has declared before.
    pub(crate) fn note_declaration(
        &mut self,
        meta: &Meta,
        applications: &Applications,
        app: &AppName,
        applied: &Applied,
    ) {
        if *applied != Applied::Unchanged && !self.is_relearning() {
            self.note_edit(meta, applications, app);
        }
    }

    fn set_stamp(
        &mut self,
        meta: &Meta,
        all_applications: &Applications,
        app: &AppName,
        stamp: u64,
    ) {
        if !meta.supports(Feature::Relearning) {
            return;
        }
        let (recovery, applications) = (&mut self.state, all_applications.applications());
        let is_new = recovery.stamps.insert(app.clone(), stamp).is_none();
        let excess = (recovery.stamps.len()).saturating_sub(applications.len() + MIN_DELETED);
        let (count, before_ms) = match meta.supports(Feature::HistoryLosses) {
            true if is_new && recovery.stamps.len() % PRUNE_INTERVAL == 0 => {
                (excess, meta.log_time_ms().saturating_sub(DELETIONS_KEPT_MS))
            }
            true => (0, 0),
            false => (excess.min(1), u64::MAX),
        };
        if count > 0 {
            let deleted = (recovery.stamps.iter())
                .filter(|it| *it.1 <= before_ms && !applications.contains_key(it.0));
            let oldest = BTreeSet::from_iter(deleted.map(|it| (*it.1, it.0.clone())));
            for (stamp, app) in oldest.into_iter().take(count) {
                recovery.stamps.remove(&app);
                recovery.oldest_stamp = recovery.oldest_stamp.max(stamp);
            }
        }
        self.marks.touch_record(app);
    }

    pub(crate) fn has_stamp(&self, app: &AppName) -> bool {
        self.state.stamps.contains_key(app)
    }

    /// Notes that the leads have what a record with `stamp` says.
    pub(crate) fn note_learned(
        &mut self,
        meta: &Meta,
        applications: &Applications,
        app: &AppName,
        stamp: u64,
    ) {
        self.marks.touch_application(app);
        self.set_stamp(meta, applications, app, stamp.max(self.stamp(app)));
        self.revise(meta, applications, app);
    }
}
