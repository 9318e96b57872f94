//! A supervisor's health checks: listening ports and the goal file's probes.

use std::time::{Duration, Instant};

use control_model::goal::Protocol;
use weft_agent_driver::{
    Families, State,
    health::{Check, Plan},
    lifecycle::Event,
};

use super::Supervisor;
use crate::{
    instance::output,
    launcher::enter::{self, RunError},
    linux::listening::{self, PortCheckError},
    supervisor::probe::{self, CommandStarter, RunningProbe},
};

/// Connect timeout; the connection never leaves the machine.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);

/// The event of a probe's result. A liveness probe that the agent could not run says nothing about the instance.
fn outcome(check: Check, result: Result<(), RunError>) -> Event {
    let result = result.or_else(|error| match (check, error) {
        (Check::Readiness, error) => Err(format!("its readiness probe fails: {error}")),
        (Check::Liveness, RunError::Agent(_)) => Ok(()),
        (Check::Liveness, error) => Err(format!("its liveness probe fails: {error}")),
    });
    Event::Probed(check, result)
}

impl Supervisor {
    /// Makes the image's `HEALTHCHECK` the readiness probe, if the goal file asks for that. The record keeps it for the next agent.
    pub(super) fn take_image_healthcheck(&mut self) {
        let of_image = self
            .record
            .image()
            .and_then(|it| it.config.healthcheck.clone());
        let runtime = &mut self.record.run.runtime;
        if runtime.options().image_healthcheck && runtime.readiness.is_none() {
            runtime.readiness = of_image;
            self.lifecycle.set_probes(Plan::of(runtime));
        }
    }

    /// Collects the results of finished probes.
    pub(super) fn collect_probes(&mut self) {
        let all = std::mem::take(&mut self.probes);
        let (finished, running) = all.into_iter().partition(|(_, probe)| probe.is_finished());
        self.probes = running;
        let is_excused = self.has_frozen_probes;
        self.has_frozen_probes &= !self.probes.is_empty();
        for (check, probe) in finished {
            let result = if is_excused { Ok(()) } else { probe.result() };
            // After the probe, not before it: the server may have opened its sockets while the probe ran.
            if check == Check::Readiness
                && result.is_ok()
                && let Ok(families) = self.listening_families()
            {
                self.record.families = families;
            }
            self.lifecycle.on(outcome(check, result), Instant::now());
        }
    }

    /// Runs a check, or starts it in the background.
    pub(super) fn probe(&mut self, check: Check) -> Option<Event> {
        if check == Check::Readiness && self.next_post_start().is_some() {
            let reason = "its postStart hook has not ended; make it end, or raise startupSeconds if it is slow";
            return Some(Event::Probed(check, Err(reason.to_owned())));
        }
        // Outside the pod's namespace, its addresses are unreachable or belong to someone else.
        if !self.is_in_netns {
            if let Err(error) = self.pod.enter() {
                return Some(outcome(check, Err(enter::not_entered(error))));
            }
            self.is_in_netns = true;
        }
        let runtime = &self.record.run.runtime;
        let probe = match check {
            Check::Readiness => runtime.readiness.clone(),
            Check::Liveness => runtime.liveness.clone(),
        };
        if check == Check::Readiness {
            if let Err(error) = output::rotate(&self.pod) {
                tracing::debug!(pod = self.pod.name(), %error, "failed to rotate a log");
            }
            if probe.is_none() {
                let families = self
                    .await_listener()
                    .and_then(|()| self.listening_families());
                let result = families.map(|families| self.record.families = families);
                return Some(Event::Probed(check, result));
            }
        }
        let started = RunningProbe::begin(&probe?, &self.record.addresses, self.command_starter());
        match started {
            Ok(probe) => {
                self.lifecycle.probe_started(check);
                self.probes.push((check, probe));
                None
            }
            Err(error) => {
                let reason = format!("failed to start its probe: {error}");
                Some(outcome(check, Err(RunError::Agent(reason))))
            }
        }
    }

    /// Notes whether an instance without probes listens. Fails while it must, and has not been ready yet.
    fn await_listener(&mut self) -> Result<(), String> {
        let run = &self.record.run;
        if self.is_listening || !run.runtime.lacks_probes(&run.ports) {
            return Ok(());
        }
        let Ok(is_open) = listening::is_any_open(&run.ports, &self.record.addresses) else {
            return Ok(());
        };
        self.is_listening = is_open;
        match !is_open && run.must_listen && self.lifecycle.state() == State::Starting {
            true => Err("it listens on none of its ports, unlike the instance before it: if that is intended, remove them or add a readiness probe".to_owned()),
            false => Ok(()),
        }
    }

    /// The families on which all its TCP ports accept connections, or the reason one port accepts none.
    fn listening_families(&self) -> Result<Families, String> {
        let (ports, addresses) = (&self.record.run.ports, &self.record.addresses);
        let unprobed = &self.record.run.runtime.unprobed_ports;
        match listening::listening_families(ports, unprobed, addresses) {
            Ok(families) => Ok(families),
            // A forwarder would pass the connection on to its target.
            Err(PortCheckError::Unknown(_)) if self.record.run.runtime.external.is_some() => {
                Ok(Families::BOTH)
            }
            Err(PortCheckError::Unknown(error)) => {
                tracing::debug!(pod = self.pod.name(), %error, "sock_diag failed: checking ports by TCP connect instead");
                let tcp = ports.iter().filter(|port| port.protocol == Protocol::Tcp);
                let tcp = tcp.filter(|port| !unprobed.contains(&port.target_port));
                for port in tcp.map(|port| port.target_port) {
                    let deadline = Instant::now() + CONNECT_TIMEOUT;
                    probe::connect(addresses, port, deadline).map_err(|error| {
                        format!("the instance takes no connection on TCP port {port}: {error}")
                    })?;
                }
                Ok(Families::BOTH)
            }
            Err(closed) => Err(closed.to_string()),
        }
    }

    /// Starts a command as a part of the instance.
    fn command_starter(&self) -> CommandStarter {
        let (shared, record) = (self.shared.clone(), self.record.clone());
        Box::new(move |command, streams| {
            let mut command = command.to_vec();
            if record.run.runtime.external.is_some() {
                command[0] = shared.weft.to_string_lossy().into_owned();
            }
            enter::spawn(&shared, &record, &command, streams)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_that_could_not_run_restarts_nothing() {
        let not_entered = || enter::not_entered("too many open files");
        for (check, error, fails) in [
            (Check::Liveness, not_entered(), false),
            (Check::Liveness, RunError::Agent(String::new()), false),
            (
                Check::Liveness,
                RunError::Instance(not_entered().into()),
                true,
            ),
            (Check::Readiness, not_entered(), true),
        ] {
            let case = format!("{error:?}");
            let event = outcome(check, Err(error));
            assert_eq!(matches!(event, Event::Probed(_, Err(_))), fails, "{case}");
        }
    }
}
