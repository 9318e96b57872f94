//! Records the operations of the leads' clients and checks them for linearizability.
//!
//! A register is an application with one service, which is named by the value; its generation counts the writes. The
//! simulation and the run of real leads under faults fill a [`History`], and [`is_linearizable`] judges each register.
#![forbid(unsafe_code)]

mod linear;

use std::sync::{Arc, Mutex, PoisonError};

pub use self::linear::{MOST, Operation, RegisterOp, RegisterState, is_linearizable};

#[derive(Debug, Default)]
struct Inner {
    moment: u64,
    last_value: u64,
    operations: Vec<(u64, Operation)>,
}

/// The operations of all clients.
#[derive(Clone, Debug, Default)]
pub struct History(Arc<Mutex<Inner>>);

impl History {
    fn with<R>(&self, change: impl FnOnce(&mut Inner) -> R) -> R {
        change(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// The operations on one register.
    #[must_use]
    pub fn of(&self, register: u64) -> Vec<Operation> {
        self.with(|inner| {
            let own = inner.operations.iter().filter(|(of, _)| *of == register);
            own.map(|(_, operation)| *operation).collect()
        })
    }

    /// Records an invocation and returns its index.
    #[must_use]
    pub fn begin(&self, register: u64, deed: RegisterOp) -> usize {
        self.with(|inner| {
            inner.moment += 1;
            let operation = Operation {
                deed,
                began: inner.moment,
                ended: None,
            };
            inner.operations.push((register, operation));
            inner.operations.len() - 1
        })
    }

    /// Records the result of the operation at index `at`.
    ///
    /// # Panics
    /// If `at` is out of range.
    pub fn end(&self, at: usize, deed: RegisterOp) {
        self.with(|inner| {
            inner.moment += 1;
            inner.operations[at].1.deed = deed;
            inner.operations[at].1.ended = Some(inner.moment);
        });
    }

    /// A value that nobody has written.
    #[must_use]
    pub fn value(&self) -> u64 {
        self.with(|inner| {
            inner.last_value += 1;
            inner.last_value
        })
    }
}
