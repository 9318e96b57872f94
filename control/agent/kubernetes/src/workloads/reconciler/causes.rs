//! Names the cause of a pod that does not serve, from its node and its events, as `kubectl describe` shows them.

use control_model::{report::NodeWait, text::listed};
use weft_agent_driver::{NODE_NOT_READY, State, Status};

use super::ObjectCache;
use crate::{
    cluster::{
        observed::CachedPod,
        pod_events::{Topic, latest},
    },
    manifest::UNATTACHABLE,
};

impl ObjectCache {
    /// `None` while the node is ready.
    pub(super) fn outage(&self, node: &str) -> Option<String> {
        let why = self.nodes.known.get(node)?.facts.outage.as_ref()?;
        Some(format!("{NODE_NOT_READY} ({node}: {why})"))
    }

    /// Completes the status of an instance whose pod has this UID.
    pub(super) fn add_cause(&self, (uid, pod): (&str, &CachedPod), status: &mut Status) {
        let event = |topics| latest(&self.pod_events, uid, topics);
        if !matches!(
            status.state,
            State::Starting | State::Silent | State::Restarting
        ) {
            return;
        }
        if let Some(outage) = self.outage(&pod.node) {
            status.reason = outage;
        } else if pod.is_unschedulable {
            let verdict = event(&[Topic::ScaleUp, Topic::NoScaleUp]);
            status.node_wait = Some(match verdict.map(|it| it.topic) {
                Some(Topic::ScaleUp) => NodeWait::Provisioning,
                _ => NodeWait::Unschedulable,
            });
            let mut causes = vec![format!(
                "Unschedulable: {}",
                status.reason.trim_end_matches('.')
            )];
            let closed = self
                .nodes
                .known
                .iter()
                .filter(|(_, it)| it.facts.marks.has_label && it.facts.outage.is_none());
            let closed = Vec::from_iter(closed.map(|(name, _)| name.as_str()));
            if !closed.is_empty() {
                causes.push(format!(
                    "no NetManager is ready on {} (label {UNATTACHABLE})",
                    listed(closed.into_iter())
                ));
            }
            causes.extend(verdict.map(|it| it.text.clone()));
            status.reason = causes.join("; ");
        } else if pod.is_being_created && event(&[Topic::Pull]).is_some() {
            status.image.is_pulling = true;
            "the kubelet pulls its image".clone_into(&mut status.reason);
        } else if let Some(warning) = event(&[Topic::Warning]).filter(|_| pod.is_being_created) {
            status.reason.clone_from(&warning.text);
        } else if let Some(probe) = event(&[Topic::Target]) {
            probe.text.trim_end().clone_into(&mut status.reason);
        }
    }
}
