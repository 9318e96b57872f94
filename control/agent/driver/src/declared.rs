//! The channels between a cluster's own objects and the stream to the leads; the protocol is in [`control_api::declared`].

use control_api::{
    declared::{Addresses, Exports, GoalStates, Goals, Imports, Names},
    stream::FromAgent,
};
use tokio::sync::watch;

/// The stream's end of the channels. A value is `None` while it is not known.
#[derive(Clone, Debug)]
pub struct Declarations {
    pub exports: watch::Receiver<Option<Exports>>,
    pub goals: watch::Receiver<Option<Goals>>,
    /// The answers of the present stream.
    pub answers: watch::Sender<Answers>,
}

/// A lead's answers; empty without a stream.
#[derive(Clone, Debug, Default)]
pub struct Answers {
    pub addresses: Addresses,
    pub goals: GoalStates,
    /// `None` until a lead has sent them.
    pub imports: Option<Imports>,
    /// `None` until a lead has sent them.
    pub names: Option<Names>,
    /// The time of a later election than this agent's.
    pub elected_ms: Option<i64>,
}

impl Declarations {
    /// Resets after a stream ends, so that the next stream receives everything.
    pub fn reset(&mut self) {
        self.exports.mark_changed();
        self.goals.mark_changed();
        self.answers.send_replace(Answers::default());
    }
}

/// Waits for the next message to the leads; cancel safe.
pub async fn next(declarations: Option<&mut Declarations>) -> Option<FromAgent> {
    let Declarations { exports, goals, .. } = declarations?;
    loop {
        let message = tokio::select! {
            Ok(()) = exports.changed() => exports.borrow_and_update().clone().map(FromAgent::Exports),
            Ok(()) = goals.changed() => goals.borrow_and_update().clone().map(FromAgent::Goals),
            else => return None,
        };
        if message.is_some() {
            return message;
        }
    }
}
