//! Counts the records that this thread goes through, for the tests of what a change costs.
//!
//! These methods take the place of the large maps' own. Each counts the whole map, also if its caller stops early.

use std::{
    cell::Cell,
    collections::{
        BTreeMap,
        btree_map::{Iter, Keys, Values},
    },
    sync::Arc,
};

use control_model::name::{AppName, Slot};

use crate::{
    applications::{AppState, Applications},
    bindings::{Bindings, SlotBindings},
    tagged::{Tagged, TaggedMap},
};

thread_local!(static VISITS: Cell<usize> = const { Cell::new(0) });

/// The count since the last call.
pub fn take() -> usize {
    VISITS.take()
}

fn counted<K, V>(map: &BTreeMap<K, V>) -> &BTreeMap<K, V> {
    VISITS.set(VISITS.get().saturating_add(map.len()));
    map
}

macro_rules! counted {
    ($key:ty, $value:ty) => {
        pub fn iter(&self) -> Iter<'_, $key, $value> {
            counted(self).iter()
        }

        pub fn keys(&self) -> Keys<'_, $key, $value> {
            counted(self).keys()
        }

        pub fn values(&self) -> Values<'_, $key, $value> {
            counted(self).values()
        }
    };
}

impl<K, V: Tagged> TaggedMap<K, V> {
    counted!(K, V);
}

impl Applications {
    counted!(AppName, Arc<AppState>);
}

impl Bindings {
    counted!(Slot, SlotBindings);
}
