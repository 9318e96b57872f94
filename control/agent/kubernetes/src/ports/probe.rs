//! Connects to a node port, to learn whether the cluster's Service implementation leads into the mesh.

use std::{
    io::ErrorKind,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use tokio::{
    net::TcpStream,
    time::{Instant, sleep, timeout},
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// By then the Service is programmed, so a refusal is the answer of a service that does not listen yet.
const SETTLE: Duration = Duration::from_secs(10);
/// Longer than a node holds a connection in a planned gap.
const GIVE_UP: Duration = Duration::from_secs(40);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Probe {
    pub(super) node_port: u16,
    pub(super) is_forwarded: bool,
}

impl Probe {
    /// Tries the nodes in turn until one answers. The error is the port's status.
    pub(super) async fn run(self, nodes: Vec<IpAddr>) -> (Self, Result<(), String>) {
        let (start, mut nodes) = (Instant::now(), nodes.into_iter().cycle());
        while start.elapsed() < GIVE_UP {
            if let Some(node) = nodes.next() {
                match timeout(
                    CONNECT_TIMEOUT,
                    TcpStream::connect(SocketAddr::new(node, self.node_port)),
                )
                .await
                {
                    Ok(Ok(_)) => return (self, Ok(())),
                    Ok(Err(error))
                        if error.kind() == ErrorKind::ConnectionRefused
                            && start.elapsed() >= SETTLE =>
                    {
                        return (self, Ok(()));
                    }
                    _ => {}
                }
            }
            sleep(RETRY_DELAY).await;
        }
        let remedy = match self.is_forwarded {
            true => "the nodes must admit each other to the ports from 61000 up",
            false => "without kube-proxy, set the chart's node.portForwarder=true",
        };
        (
            self,
            Err(format!(
                "the agent's probe of node port {} gets no answer: {remedy}; firewalls and NetworkPolicies must let the probe pass",
                self.node_port
            )),
        )
    }
}
