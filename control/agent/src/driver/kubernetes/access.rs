//! Calls to pods. The agent forwards ports over the cluster's own network, and leaves logs and exec to kubectl.

use std::{collections::BTreeMap, io, net::IpAddr};

use control_api::call::{ExecQuery, LogsQuery, PortForwardQuery};
use control_core::report::InstanceId;
use tokio::{net::TcpStream, sync::watch, time::timeout};

use super::observed::{CachedPod, Mirror};
use crate::driver::{
    CallChannels, CallFuture, InstanceAccess,
    port_forward::{CONNECT_TIMEOUT, bridge, connect_error},
};

/// The pod of each instance that has one.
pub(super) type InstancePods = BTreeMap<InstanceId, InstancePod>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct InstancePod {
    namespace: String,
    name: String,
    addresses: Vec<IpAddr>,
}

pub(super) fn instance_pods(pods: &Mirror<CachedPod>) -> InstancePods {
    let of = |cached: &CachedPod| {
        let (service, pod) = cached.own.as_ref().filter(|(_, it)| !it.leaves)?;
        let (instance, epoch) = pod.instance?;
        let pod = InstancePod {
            namespace: service.namespace.to_string(),
            name: pod.name.clone(),
            addresses: cached.addresses.clone(),
        };
        Some((service.slot(instance).at(epoch), pod))
    };
    pods.known.values().filter_map(of).collect()
}

#[derive(Debug)]
pub(super) struct PodAccess(pub(super) watch::Receiver<InstancePods>);

impl PodAccess {
    fn pod(&self, id: &InstanceId) -> Result<InstancePod, String> {
        let pod = self.0.borrow().get(id).cloned();
        pod.ok_or_else(|| "it has no pod".to_owned())
    }

    fn refer_to_kubectl(&self, id: &InstanceId, verb: &'static str) -> CallFuture {
        let pod = self.pod(id);
        Box::pin(async move {
            let InstancePod {
                namespace, name, ..
            } = pod?;
            Err(format!(
                "it is a pod on Kubernetes: use kubectl -n {namespace} {verb} {name}"
            ))
        })
    }
}

impl InstanceAccess for PodAccess {
    fn has_logs_and_exec(&self) -> bool {
        false
    }

    fn logs(&self, id: &InstanceId, _: LogsQuery, _: CallChannels) -> CallFuture {
        self.refer_to_kubectl(id, "logs")
    }

    fn exec(&self, id: &InstanceId, _: ExecQuery, _: CallChannels) -> CallFuture {
        self.refer_to_kubectl(id, "exec")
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
