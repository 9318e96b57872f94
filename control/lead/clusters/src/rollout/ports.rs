//! The published ports that hold up a rollout.

use control_api::rollout::SlotState;
use control_model::name::ServiceName;
use control_state::{base::KnowledgeBase, publish::port_states};

use super::{LinkReport, callers::slots};

impl LinkReport {
    /// Holds the service's ready slots until each of its ports is open on every ready node.
    pub(super) fn add_ports(&mut self, base: &KnowledgeBase, service: &ServiceName) {
        let mut states = port_states(base, service);
        if states.is_empty() {
            return;
        }
        let live = slots(base, service).filter_map(|slot| Some((slot, base.live(slot)?.1)));
        let ready: Vec<_> = live.filter(|(_, it)| base.is_ready(it)).collect();
        // A port that follows the service does not matter where it only starts or stops.
        states.retain(|state| {
            !state.port.clusters.is_empty()
                || ready.iter().any(|(_, it)| it.cluster == state.cluster)
        });
        let problem = states.iter().find_map(|it| it.problems().next());
        let (state, reason) = match (problem, states.iter().find(|it| it.is_pending)) {
            (Some(problem), _) => (SlotState::NotReady, problem),
            (None, Some(it)) => {
                let reason = format!("port {} is being opened in {}", it.port.label(), it.cluster);
                (SlotState::Starting, reason)
            }
            (None, None) => return,
        };
        for (slot, _) in ready {
            let is_stuck = state == SlotState::NotReady;
            self.hold(base, slot.clone(), (state, &reason), is_stuck);
        }
        self.block([service], reason);
    }
}
