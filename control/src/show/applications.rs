//! The tables of applications, services, bindings and migrations.

use control_api::{
    http::{Application, Binding, Migration, Service},
    publish::PublishedPort,
};

use super::table::{Rows, or_dash};

/// Addresses that a table shows of one port in one cluster; `-o json` has all.
const SHOWN_ADDRESSES: usize = 4;

/// The lines of a port in the table of services, in Docker's notation.
fn address_lines(port: &PublishedPort) -> Vec<String> {
    let target = format!("->{}/{} ({})", port.vip_port, port.protocol, port.cluster);
    let shown = port.addresses.iter().take(SHOWN_ADDRESSES);
    let mut lines: Vec<_> = shown.map(|address| format!("{address}{target}")).collect();
    match port.addresses.len() {
        0 => lines.push(format!("<not open>:{}{target}", port.port)),
        1..=SHOWN_ADDRESSES => {}
        count => lines.push(format!("and {} more", count - SHOWN_ADDRESSES)),
    }
    lines
}

/// The notes below that table.
fn error_lines(service: &str, port: &PublishedPort) -> Vec<String> {
    let (number, protocol, cluster) = (port.port, &port.protocol, &port.cluster);
    let line =
        |error| format!("{service}: port {number}/{protocol} is not open in {cluster}: {error}");
    port.errors.iter().map(line).collect()
}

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
                .chain(self.published.iter().flat_map(address_lines))
                .collect::<Vec<_>>()
                .join("\n"),
            vips.collect::<Vec<_>>().join("\n"),
        ]
    }

    fn notes(&self) -> Vec<String> {
        let ports = self.published.iter();
        let errors = ports.flat_map(|port| error_lines(&self.name, port));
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
