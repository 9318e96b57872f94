//! Calls to pods. Logs and commands go through the API server, and forwarded ports over the cluster's own network.

use std::{fmt, io};

use control_api::call::{ExecQuery, LogsQuery, PortForwardQuery};
use control_model::name::InstanceId;
use tokio::{net::TcpStream, time::timeout};
use weft_agent_driver::{
    CallChannels, CallFuture, InstanceAccess,
    port_forward::{CONNECT_TIMEOUT, bridge, connect_error},
};

use self::logs::PodLogs;
use crate::cluster::instance_pods::InstancePod;

mod exec;
pub(crate) mod logs;

pub(crate) struct PodAccess(pub(crate) PodLogs);

impl fmt::Debug for PodAccess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PodAccess").finish_non_exhaustive()
    }
}

impl PodAccess {
    fn pod(&self, id: &InstanceId) -> Result<InstancePod, String> {
        let pod = self.0.pods.borrow().get(id).cloned();
        pod.filter(|it| !it.leaves)
            .ok_or_else(|| "it has no pod".to_owned())
    }
}

impl InstanceAccess for PodAccess {
    fn logs(&self, id: &InstanceId, query: LogsQuery, ends: CallChannels) -> CallFuture {
        Box::pin(self.0.clone().stream(id.clone(), query, ends.to))
    }

    fn exec(&self, id: &InstanceId, query: ExecQuery, ends: CallChannels) -> CallFuture {
        let (client, pod) = (self.0.client.clone(), self.pod(id));
        Box::pin(async move { exec::run(client, pod?, query, ends).await })
    }

    fn port_forward(
        &self,
        id: &InstanceId,
        query: PortForwardQuery,
        ends: CallChannels,
    ) -> CallFuture {
        let (pod, port) = (self.pod(id), query.port);
        Box::pin(async move {
            let mut error = io::Error::other("its pod has no address");
            for address in pod?.addresses {
                let attempt = timeout(CONNECT_TIMEOUT, TcpStream::connect((address, port)));
                error = match attempt.await {
                    Ok(Ok(stream)) => return bridge(stream, ends).await,
                    Ok(Err(error)) => error,
                    Err(_) => {
                        io::Error::other("no answer: let NetworkPolicies admit the pod weft-agent")
                    }
                };
            }
            Err(connect_error(port, &error))
        })
    }
}
