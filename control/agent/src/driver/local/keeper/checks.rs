//! A keeper's health checks: listening ports and the goal file's probes.

use std::time::{Duration, Instant};

use control_core::goal::Protocol;

use super::Keeper;
use crate::driver::{
    Families,
    health::Check,
    life::Event,
    local::{
        enter,
        listening::{self, PortCheckError},
        probe::{self, RunningProbe, Start},
        process,
    },
};

/// Connect timeout; the connection never leaves the machine.
const CONNECT: Duration = Duration::from_millis(250);

impl Keeper {
    /// Collects the results of finished probes.
    pub(super) fn hear(&mut self) {
        let all = std::mem::take(&mut self.probing);
        let (over, open) = all.into_iter().partition(|(_, probing)| probing.is_over());
        self.probing = open;
        for (check, probing) in over {
            let name = match check {
                Check::Readiness => "readiness",
                Check::Liveness => "liveness",
            };
            let result = probing.result();
            // After the probe, not before it: the server may have opened its sockets while the probe ran.
            if check == Check::Readiness
                && result.is_ok()
                && let Ok(families) = self.listens()
            {
                self.kept.families = families;
            }
            let result = result.map_err(|why| format!("its {name} probe fails: {why}"));
            self.life.on(Event::Probed(check, result), Instant::now());
        }
    }

    /// Runs a check, or starts it in the background.
    pub(super) fn probe(&mut self, check: Check) -> Option<Event> {
        // Outside the pod's namespace, its addresses are unreachable or belong to someone else.
        if !self.inside {
            if let Err(error) = self.pod.enter() {
                let why = format!("its network namespace is out of reach: {error}");
                return Some(Event::Probed(check, Err(why)));
            }
            self.inside = true;
        }
        let runtime = &self.kept.run.runtime;
        let probe = match check {
            Check::Readiness => runtime.readiness.clone(),
            Check::Liveness => runtime.liveness.clone(),
        };
        if check == Check::Readiness {
            if let Err(error) = process::rotate(&self.pod) {
                tracing::debug!(pod = self.pod.name(), %error, "failed to put a log aside");
            }
            if probe.is_none() {
                let listens = self.listens();
                let result = listens.map(|families| self.kept.families = families);
                return Some(Event::Probed(check, result));
            }
        }
        let begun = RunningProbe::begin(&probe?, &self.kept.addresses, self.start_inside());
        match begun {
            Ok(probing) => {
                self.life.began(check);
                self.probing.push((check, probing));
                None
            }
            Err(error) => {
                let why = format!("failed to start its probe: {error}");
                Some(Event::Probed(check, Err(why)))
            }
        }
    }

    /// The families on which all its TCP ports accept connections, or the reason one port accepts none.
    fn listens(&self) -> Result<Families, String> {
        let (ports, addresses) = (&self.kept.run.ports, &self.kept.addresses);
        match listening::listens(ports, addresses) {
            Ok(families) => Ok(families),
            Err(PortCheckError::Unknown(error)) => {
                tracing::debug!(pod = self.pod.name(), %error, "connecting instead: the kernel does not say who listens");
                let tcp = ports.iter().filter(|port| port.protocol == Protocol::Tcp);
                for port in tcp.map(|port| port.target_port) {
                    let deadline = Instant::now() + CONNECT;
                    probe::connect(addresses, port, deadline).map_err(|error| {
                        format!("it takes no connection on TCP port {port}: {error}")
                    })?;
                }
                Ok(Families::BOTH)
            }
            Err(deaf) => Err(deaf.to_string()),
        }
    }

    /// Starts a command as a part of the instance.
    fn start_inside(&self) -> Start {
        let (shared, kept) = (self.shared.clone(), self.kept.clone());
        Box::new(move |command, streams| enter::spawn(&shared, &kept, command, streams))
    }
}
