//! Delays the end of a Kubernetes pod's ADD until the table has its callees, so that its first call is not refused.
//! A lookup waits in the same way, because the kubelet may hear of a pod before the agent does.

use std::time::Duration;

use netmanager_api::cni::{PodRef, Reply, Request};
use tokio::{sync::oneshot, time::Instant};

use super::node::Node;
use crate::socket::CniCall;

/// A pod also starts without an agent or a lead. The plugin gives an ADD 10 s in all.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// The longest wait for a lookup, which delays every pod of the node while its agent is away.
const MAX_LOOKUP_WAIT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct PendingStarts {
    starts: Vec<Start>,
    /// Each with its deadline.
    lookups: Vec<(PodRef, Instant, oneshot::Sender<Reply>)>,
}

#[derive(Debug)]
struct Start {
    uid: String,
    deadline: Instant,
    reply: oneshot::Sender<Reply>,
}

impl PendingStarts {
    /// Handles a request. Its client may be gone: the result stays, and a retry finds it by its key.
    pub(super) async fn answer(&mut self, node: &mut Node, (request, reply): CniCall) {
        let deadline = Instant::now() + MAX_WAIT;
        let uid = match &request {
            Request::Activate { key, .. } => {
                node.attachments.get(key).ok().map(|it| it.pod.uid.clone())
            }
            Request::Lookup { pod } if node.is_on_kubernetes() => {
                return self
                    .lookups
                    .push((pod.clone(), Instant::now() + MAX_LOOKUP_WAIT, reply));
            }
            _ => None,
        };
        match (node.answer(request).await, uid) {
            (Reply::Done, Some(uid)) if !uid.is_empty() => self.starts.push(Start {
                uid,
                deadline,
                reply,
            }),
            (answer, _) => _ = reply.send(answer),
        }
    }

    /// Lets the pods go on that the agent has admitted, or whose time is up. Admissions count only once the tables that came
    /// before them are applied.
    pub(super) fn release(&mut self, node: &Node, queued_tables: usize) {
        for (pod, _, reply) in self.lookups.extract_if(.., |(pod, deadline, _)| {
            node.resident(pod).is_some() || Instant::now() >= *deadline
        }) {
            let pod = node.resident(&pod).cloned();
            let _ = reply.send(Reply::Found { pod });
        }
        let is_admitted = |start: &Start| match &node.pods {
            Some(pods) => {
                queued_tables == 0
                    && !node.new_callees.is_waiting()
                    && pods.admitted.contains(&start.uid)
            }
            None => node.parts.settings.enrolment.is_none(),
        };
        for start in self
            .starts
            .extract_if(.., |it| is_admitted(it) || Instant::now() >= it.deadline)
        {
            if !is_admitted(&start) {
                tracing::warn!(
                    pod = start.uid,
                    help = "harmless if rare and the pod retries; else read the agent's log, since it, the Kubernetes API or the leads are slow",
                    "a pod starts before the agent has confirmed its table: its first calls may be refused"
                );
            }
            let _ = start.reply.send(Reply::Done);
        }
    }
}
