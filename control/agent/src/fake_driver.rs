//! A driver for unit tests: an instance serves as soon as it is run, and ends when the test says so.

use std::time::Duration;

use control_model::{assignment::Run, name::InstanceId};
use tokio::sync::watch;
use weft_agent_driver::{Driver, State, Status, Statuses, Subscription};

#[derive(Debug, Default)]
pub(crate) struct InstantDriver(watch::Sender<Statuses>);

impl InstantDriver {
    pub(crate) fn state(&self, id: &InstanceId) -> Option<State> {
        self.0.borrow().get(id).map(|it| it.state)
    }

    pub(crate) fn set(&self, id: &InstanceId, state: State) {
        self.0.send_modify(|statuses| {
            let status = statuses.entry(id.clone());
            status.or_insert(Status::new("", state, "")).state = state;
        });
    }
}

impl Driver for InstantDriver {
    fn run(&self, id: &InstanceId, node: &str, _: &Run) {
        if self.0.borrow().get(id).is_none_or(Status::is_over) {
            let mut status = Status::new(node, State::Serving, "");
            status.life = 1;
            self.0.send_modify(|it| _ = it.insert(id.clone(), status));
        }
    }

    fn stop(&self, id: &InstanceId, _: Duration) {
        self.set(id, self.state(id).map_or(State::Gone, |_| State::Stopping));
    }

    fn forget(&self, id: &InstanceId) {
        self.0.send_modify(|it| _ = it.remove(id));
    }

    fn subscribe(&self) -> Subscription {
        Subscription::new(self.statuses())
    }

    fn statuses(&self) -> watch::Receiver<Statuses> {
        self.0.subscribe()
    }
}
