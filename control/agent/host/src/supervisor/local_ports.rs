//! Tells the node at which ports the instance can take visitors directly, for published ports with `local`.

use std::time::{Duration, Instant};

use weft_agent_driver::State;

use super::Supervisor;
use crate::{linux::listening, network::Server};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct LocalPorts {
    /// The last offer; `None` before the first.
    offered: Option<Server>,
    checked: Option<(Instant, State)>,
}

impl Supervisor {
    pub(super) fn offer_local_ports(&mut self) {
        let (id, run, state) = (&self.record.id, &self.record.run, self.lifecycle.state());
        let network = self.shared.networks.get(&self.record.node);
        let Some(network) = network.filter(|it| self.is_in_netns && it.has_local_port(&id.service))
        else {
            return;
        };
        let is_recent = |(at, was): (Instant, State)| was == state && at.elapsed() < CHECK_INTERVAL;
        if self.local_ports.checked.is_some_and(is_recent) {
            return;
        }
        self.local_ports.checked = Some((Instant::now(), state));
        let ports = run
            .ports
            .iter()
            .filter(|it| state == State::Serving && !listening::is_bound_elsewhere(it));
        let server = Server {
            service: id.service.clone(),
            epoch: id.epoch,
            ports: ports.cloned().collect(),
        };
        if self.local_ports.offered.as_ref() != Some(&server) {
            network.serve(self.pod.name(), server.clone());
            self.local_ports.offered = Some(server);
        }
    }
}
