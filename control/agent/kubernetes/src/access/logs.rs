//! `weft logs` for pods: the log of the service's container, read through the API server.

use std::{pin::Pin, time::Duration};

use bytes::Bytes;
use control_api::call::{CHUNK, Frame, LogsQuery};
use control_model::name::InstanceId;
use futures::{AsyncRead, AsyncReadExt};
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client, Error, api::LogParams};
use netmanager_api::causes::chain;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep, timeout, timeout_at},
};
use weft_agent_driver::{State, Statuses};

use crate::cluster::instance_pods::{InstancePod, InstancePods};

#[cfg(test)]
mod tests;

/// Below the 10 s for which a lead waits for a call's first frame.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(8);
/// The time in which a pod's status shows that its container has ended, with a wide margin.
const STATUS_TIMEOUT: Duration = Duration::from_secs(15);
/// The pause before the next request for the log of a container that has not started.
const RETRY_DELAY: Duration = Duration::from_secs(1);

type Log = Pin<Box<dyn AsyncRead + Send>>;

enum OpenError {
    /// The container has not started, or its pod has gone.
    NoContainer(String),
    Failed(String),
}

#[derive(Clone)]
pub(crate) struct PodLogs {
    pub(crate) client: Client,
    pub(crate) pods: watch::Receiver<InstancePods>,
    pub(crate) statuses: watch::Receiver<Statuses>,
}

impl PodLogs {
    /// Sends the log. With `follow`, the logs of the instance's later containers and pods come after it.
    pub(crate) async fn stream(
        mut self,
        id: InstanceId,
        query: LogsQuery,
        to: mpsc::Sender<Frame>,
    ) -> Result<i32, String> {
        let pod = self.pods.borrow().get(&id).cloned();
        let mut pod = pod.ok_or("it has no pod, and Kubernetes keeps no log of a deleted one")?;
        let follow = query.follow && !query.previous;
        let params = LogParams {
            follow,
            previous: query.previous,
            tail_lines: query.tail.map(|it| i64::try_from(it).unwrap_or(i64::MAX)),
            ..LogParams::default()
        };
        let mut log = match open(&self.client, &pod, params).await {
            Ok(log) => log,
            Err(OpenError::NoContainer(why) | OpenError::Failed(why)) => return Err(why),
        };
        if to.send(Frame::Taken).await.is_err() {
            return Ok(0);
        }
        let mut chunk = vec![0; CHUNK];
        loop {
            let read = log.read(&mut chunk).await;
            let length = read.map_err(|error| failed(&pod, &chain(&error)))?;
            if length > 0 {
                let text = Bytes::copy_from_slice(&chunk[..length]);
                if to.send(Frame::Output(text)).await.is_err() {
                    return Ok(0);
                }
            } else if follow && let Some(next) = self.next_log(&id, &pod).await? {
                (pod, log) = next;
            } else {
                return Ok(0);
            }
        }
    }

    /// Waits for the container after that of `last`; `None` once the instance has ended.
    async fn next_log(
        &mut self,
        id: &InstanceId,
        last: &InstancePod,
    ) -> Result<Option<(InstancePod, Log)>, String> {
        let mut deadline = Instant::now() + STATUS_TIMEOUT;
        loop {
            let state = self.statuses.borrow_and_update().get(id).map(|it| it.state);
            let pod = self.pods.borrow_and_update().get(id).cloned();
            if matches!(
                state,
                None | Some(State::Gone | State::Refused | State::Completed(_))
            ) {
                return Ok(None);
            }
            let is_last = |it: &InstancePod| it.name == last.name && it.restarts == last.restarts;
            let still_serves = state == Some(State::Serving)
                && pod.as_ref().is_some_and(|it| is_last(it) && !it.leaves);
            if let Some(pod) = pod.filter(|it| !is_last(it)) {
                let params = LogParams {
                    follow: true,
                    ..LogParams::default()
                };
                match open(&self.client, &pod, params).await {
                    Ok(log) => return Ok(Some((pod, log))),
                    Err(OpenError::Failed(why)) => return Err(why),
                    Err(OpenError::NoContainer(_)) => sleep(RETRY_DELAY).await,
                }
                continue;
            }
            let changed = async {
                tokio::select! {
                    changed = self.pods.changed() => changed,
                    changed = self.statuses.changed() => changed,
                }
            };
            let changed = match still_serves {
                true => timeout_at(deadline, changed).await.map_err(|_| {
                    failed(
                        last,
                        "the stream ended although the container runs: ask again",
                    )
                })?,
                false => changed.await,
            };
            changed.map_err(|_| "the agent is stopping".to_owned())?;
            if !still_serves {
                deadline = Instant::now() + STATUS_TIMEOUT;
            }
        }
    }
}

async fn open(client: &Client, pod: &InstancePod, params: LogParams) -> Result<Log, OpenError> {
    let api: Api<Pod> = Api::namespaced(client.clone(), &pod.namespace);
    let params = LogParams {
        container: Some(pod.container.clone()),
        ..params
    };
    match timeout(OPEN_TIMEOUT, api.log_stream(&pod.name, &params)).await {
        Ok(Ok(log)) => Ok(Box::pin(log)),
        Ok(Err(Error::Api(status))) => {
            let why = failed(pod, &status.message);
            Err(match status.code {
                400 | 404 => OpenError::NoContainer(why),
                _ => OpenError::Failed(why),
            })
        }
        Ok(Err(error)) => Err(OpenError::Failed(failed(pod, &chain(&error)))),
        Err(_) => {
            let why = format!("no answer within {OPEN_TIMEOUT:?}");
            Err(OpenError::Failed(failed(pod, &why)))
        }
    }
}

fn failed(pod: &InstancePod, why: &str) -> String {
    format!(
        "failed to read the log of pod {}/{}: {why}",
        pod.namespace, pod.name
    )
}
