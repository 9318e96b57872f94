//! Sets log time back after a clock that was far ahead has been corrected.
//!
//! Every recorded log time that lies after the corrected one moves back by the same amount, so ages and remaining waits stay
//! as they are. [`LogTimes`] says which fields those are; the state's property test fails if it overlooks one.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use control_model::table::BindingState;

/// A step of log time back.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rewind {
    pub(crate) from_ms: u64,
    pub(crate) to_ms: u64,
}

impl Rewind {
    pub(crate) fn apply(self, ms: u64) -> u64 {
        match ms > self.to_ms {
            true => ms.saturating_sub(self.from_ms - self.to_ms).max(1),
            false => ms,
        }
    }
}

/// A log time, or something that holds some.
pub(crate) trait LogTimes {
    fn shift(&mut self, by: Rewind);
}

/// Implements [`LogTimes`] for structs by listing their fields that hold log times.
macro_rules! log_times {
    ($($type:ty: $($field:tt),+;)+) => {$(
        impl $crate::log_time::LogTimes for $type {
            fn shift(&mut self, by: $crate::log_time::Rewind) {
                $($crate::log_time::LogTimes::shift(&mut self.$field, by);)+
            }
        }
    )+};
}
pub(crate) use log_times;

impl LogTimes for u64 {
    fn shift(&mut self, by: Rewind) {
        *self = by.apply(*self);
    }
}

impl LogTimes for BindingState {
    fn shift(&mut self, by: Rewind) {
        if let Self::Draining { deadline_ms } = self {
            deadline_ms.shift(by);
        }
    }
}

impl<T: LogTimes> LogTimes for Option<T> {
    fn shift(&mut self, by: Rewind) {
        self.iter_mut().for_each(|it| it.shift(by));
    }
}

impl<T: LogTimes> LogTimes for Box<T> {
    fn shift(&mut self, by: Rewind) {
        (**self).shift(by);
    }
}

impl<T: LogTimes + Clone> LogTimes for Arc<T> {
    fn shift(&mut self, by: Rewind) {
        Self::make_mut(self).shift(by);
    }
}

impl<K, T: LogTimes> LogTimes for (K, T) {
    fn shift(&mut self, by: Rewind) {
        self.1.shift(by);
    }
}

impl<T: LogTimes> LogTimes for Vec<T> {
    fn shift(&mut self, by: Rewind) {
        self.iter_mut().for_each(|it| it.shift(by));
    }
}

impl<T: LogTimes> LogTimes for VecDeque<T> {
    fn shift(&mut self, by: Rewind) {
        self.iter_mut().for_each(|it| it.shift(by));
    }
}

impl<K, T: LogTimes> LogTimes for BTreeMap<K, T> {
    fn shift(&mut self, by: Rewind) {
        self.values_mut().for_each(|it| it.shift(by));
    }
}
