//! `failOpen`: a readiness probe chooses among a service's instances, but never takes the last one out.

use control_model::{goal, name::ServiceName, report::Phase, table::BindingState};

use super::{Binding, KnowledgeBase};

impl KnowledgeBase {
    /// True if the service's unready instances get calls now.
    pub(crate) fn publishes_unready(&self, name: &ServiceName) -> bool {
        let Some(goal) = self.goal(name) else {
            return false;
        };
        let slots = self.slots.range(name.slots());
        let mut bindings = slots.flat_map(|(_, bindings)| bindings.values());
        goal.publishes_unready
            || goal.fails_open
                && !bindings.any(|it| it.state == BindingState::Active && it.phase == Phase::Ready)
                && (!self.has_gap(name) || self.has_peers(name, goal))
    }

    /// True if it may be a member of a quorum, which gets ready only once the others reach it. Other callers do better
    /// to wait for the end of a gap.
    fn has_peers(&self, name: &ServiceName, goal: &goal::Service) -> bool {
        let mut others = self.siblings(name).filter(|it| it != name);
        others.any(|it| (self.goal(&it)).is_some_and(|it| it.fails_open && it.image == goal.image))
    }

    /// True for an unready instance that is left running, however long it stays so.
    #[must_use]
    pub fn runs_unready(&self, name: &ServiceName, binding: &Binding) -> bool {
        self.goal(name).is_some_and(|it| it.fails_open)
            && self.is_in_touch(binding)
            && binding.endpoint.is_some()
    }
}
