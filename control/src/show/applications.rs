//! The tables of applications, services, bindings and migrations.

use control_api::http::{Application, Binding, Migration, Service};

use super::table::{Rows, or_dash};
use crate::admin::publish;

/// Ready instances of those that should run, and completed jobs.
fn readiness(ready: u32, completed: u32, wanted: u32) -> String {
    let running = format!("{ready}/{}", wanted.saturating_sub(completed));
    match completed {
        0 => running,
        _ => format!("{running}, {completed} completed"),
    }
}

impl Rows for Application {
    const HEADER: &'static [&'static str] = &["APPLICATION", "READY", "SERVICES", "GENERATION"];
    const IS_NAMESPACED: bool = true;

    fn row(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            readiness(self.ready, self.completed, self.wanted),
            self.services.len().to_string(),
            self.generation.to_string(),
        ]
    }

    fn notes(&self) -> Vec<String> {
        self.updates.clone()
    }
}

impl Rows for Service {
    const HEADER: &'static [&'static str] = &["SERVICE", "READY", "CLUSTERS", "PORTS", "VIPS"];
    const IS_NAMESPACED: bool = true;

    fn row(&self) -> Vec<String> {
        let ports = self
            .ports
            .iter()
            .map(|port| format!("{}/{}", port.port, port.protocol));
        let vips = self.vips.iter().map(|vip| {
            let instance = vip.instance.map(|n| format!("#{n}")).unwrap_or_default();
            let addr4 = vip.addr4.map(|addr| format!("{addr} ")).unwrap_or_default();
            format!("{}{instance} {addr4}{}", vip.policy, vip.addr6)
        });
        vec![
            self.name.clone(),
            readiness(self.ready, self.completed, self.wanted),
            self.clusters.join(" "),
            [ports.collect::<Vec<_>>().join(" ")]
                .into_iter()
                .chain(self.published.iter().flat_map(publish::address_lines))
                .collect::<Vec<_>>()
                .join("\n"),
            vips.collect::<Vec<_>>().join("\n"),
        ]
    }

    fn notes(&self) -> Vec<String> {
        let ports = self.published.iter();
        let errors = ports.flat_map(|port| publish::error_lines(&self.name, port));
        self.notes.iter().cloned().chain(errors).collect()
    }
}

impl Rows for Binding {
    const HEADER: &'static [&'static str] = &[
        "SLOT", "EPOCH", "CLUSTER", "NODE", "STATE", "PHASE", "ADDRESS", "REASON",
    ];
    const IS_NAMESPACED: bool = true;

    fn row(&self) -> Vec<String> {
        vec![
            self.slot.clone(),
            self.epoch.to_string(),
            self.cluster.clone(),
            self.node.clone(),
            self.state.clone(),
            self.phase.clone(),
            self.addr4
                .map(|addr| addr.to_string())
                .unwrap_or_else(|| or_dash(self.addr6)),
            self.reason.clone(),
        ]
    }

    const WIDE_HEADER: &'static [&'static str] = &["IMAGE", "DIGEST"];

    fn wide_row(&self) -> Vec<String> {
        vec![or_dash(self.image.as_ref()), or_dash(self.digest.as_ref())]
    }
}

impl Rows for Migration {
    const HEADER: &'static [&'static str] = &["SLOT", "FROM", "TO", "STATE", "REASON"];
    const IS_NAMESPACED: bool = true;

    fn row(&self) -> Vec<String> {
        vec![
            self.slot.clone(),
            format!("{} ({})", self.from, self.source),
            format!("{} ({})", self.to, self.target),
            self.state.clone(),
            self.reason.clone(),
        ]
    }

    fn notes(&self) -> Vec<String> {
        let failure = self.failure.as_ref();
        let note = |failure| format!("the migration of {} was rolled back: {failure}", self.slot);
        let progress = self
            .progress
            .as_ref()
            .map(|it| format!("{}: {it}", self.slot));
        failure.map(note).or(progress).into_iter().collect()
    }
}
