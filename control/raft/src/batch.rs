//! A reference-counted batch, shared by the log cache, the messages to each peer and the state machine. It serializes
//! as a plain [`Batch`].

use std::{ops::Deref, sync::Arc};

use control_state::command::{Batch, Command};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SharedBatch(Arc<Batch>);

impl From<Batch> for SharedBatch {
    fn from(batch: Batch) -> Self {
        Self(Arc::new(batch))
    }
}

impl SharedBatch {
    /// Unpacks any packed commands, so that they are ready to apply.
    pub(crate) fn unpacked(self) -> Self {
        if !self.commands.iter().any(Command::is_packed) {
            return self;
        }
        let mut batch = Arc::unwrap_or_clone(self.0);
        let commands = batch.commands.into_iter();
        batch.commands = commands.map(Command::unpacked).collect();
        batch.into()
    }
}

impl Deref for SharedBatch {
    type Target = Batch;

    fn deref(&self) -> &Batch {
        &self.0
    }
}

impl Serialize for SharedBatch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for SharedBatch {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Batch::deserialize(deserializer).map(Self::from)
    }
}
