//! The leads' orders about the [copies](crate::copy) of a volume, and the rule by which drivers follow them.
//!
//! The leads name a copy by its stamp in a [`CopyOrder`]. A host or Kubernetes driver starts an instance only where
//! [`CopyOrder::judge`] agrees.

use serde::{Deserialize, Serialize};

use crate::{
    copy::{CopyFacts, Mark, Stamp},
    volume::VolumeId,
};

/// The copy of a volume that an instance must run on.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CopyOrder {
    pub volume: VolumeId,
    /// Goes to the copy's disk before the instance starts.
    pub stamp: Stamp,
    pub expected: Expected,
    /// The last transfer or choice that has made it the slot's data. It names the staged copy, and opens [`Mark`]s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer: Option<u64>,
}

/// The state in which the leads last knew an ordered copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Expected {
    /// It has never held data.
    New,
    /// It holds data, and may have no stamp yet.
    Unstamped,
    /// Its transfer has committed, and it may not be in its place yet.
    Staged,
    /// Its disk has shown this generation.
    Generation(u64),
}

/// The step before an instance starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Create,
    Use,
    /// Set the copy that is there aside, and create a new one.
    Replace,
}

/// The reason why an instance must not start on the copy that is there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    #[error("is missing")]
    Missing,
    #[error("is another copy than the slot's current one")]
    Other,
    #[error("is older than when it last ran, as after a restore of its disk")]
    Outdated,
    #[error("has been replaced by another copy, which may have newer data")]
    Replaced,
}

impl Mismatch {
    /// The end of a sentence about the copy, with the way out. `slot` is as commands take it.
    #[must_use]
    pub fn advice(self, slot: &str) -> String {
        match self {
            Self::Missing => format!(
                "{self}: mount or restore it, or see weft get volumes; weft migrate {slot} --to CLUSTER --abandon-data starts it without its data"
            ),
            _ => format!(
                "{self}: see weft get volumes, and choose with weft volume use {slot} --copy COPY"
            ),
        }
    }
}

impl CopyOrder {
    /// Decides about the copy at the volume's place; `None` if there is none.
    ///
    /// # Errors
    /// If that is not the ordered copy, or is older.
    pub fn judge(&self, found: Option<&CopyFacts>) -> Result<Verdict, Mismatch> {
        let is_new = self.expected == Expected::New;
        let Some(found) = found else {
            return is_new.then_some(Verdict::Create).ok_or(Mismatch::Missing);
        };
        match (&found.stamp, self.expected) {
            (Some(own), Expected::Generation(least))
                if own.id == self.stamp.id && own.generation < least =>
            {
                return Err(Mismatch::Outdated);
            }
            (Some(own), _) if own.id == self.stamp.id => {}
            _ if is_new && self.stamp.covers(&found.stamp_or_default()) => {
                return Ok(Verdict::Replace);
            }
            (None, Expected::New | Expected::Unstamped) => {}
            (None, Expected::Staged) if found.mark == self.transfer.map(Mark::Open) => {}
            _ => return Err(Mismatch::Other),
        }
        match found.mark {
            Some(mark) if mark.bars(self.transfer) => Err(Mismatch::Replaced),
            _ => Ok(Verdict::Use),
        }
    }

    /// The stamp for an accepted copy; `None` if it has that already. An outdated order lowers nothing.
    #[must_use]
    pub fn restamp(&self, own: Option<&Stamp>) -> Option<Stamp> {
        let mut stamp = self.stamp.clone();
        let Some(own) = own.filter(|it| it.id == stamp.id) else {
            return Some(stamp);
        };
        stamp.generation = stamp.generation.max(own.generation);
        let mut merged = own.clone();
        merged.absorb(&stamp);
        let is_raised = stamp.generation > own.generation;
        merged.generation = stamp.generation;
        is_raised.then_some(merged)
    }
}

/// An order for a copy that is not its slot's data.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Retirement {
    /// Gives the copy with this identity a [`Mark::Replaced`], so that leads which have lost their records cannot start it.
    Mark {
        volume: VolumeId,
        id: u64,
        number: u64,
    },
    /// Deletes the staging directory of transfer `number`, which belongs to the slot of `volume`.
    DeleteIncoming {
        volume: VolumeId,
        number: u64,
    },
    DeleteBefore {
        volume: VolumeId,
        number: u64,
    },
}

impl Retirement {
    /// The volume that is to be marked, and its new mark if `found` is that copy and lacks it.
    #[must_use]
    pub fn mark(
        &self,
        found: impl FnOnce(&VolumeId) -> Option<CopyFacts>,
    ) -> Option<(&VolumeId, Mark)> {
        let Self::Mark { volume, id, number } = self else {
            return None;
        };
        let found = found(volume)?;
        let is_due = found.stamp_or_default().id == *id
            && found
                .mark
                .is_none_or(|it| matches!(it, Mark::Open(own) if own < *number));
        is_due.then_some((volume, Mark::Replaced(*number)))
    }
}

#[cfg(test)]
mod tests;
