//! The table of leads, and `weft status`.

use std::fmt::Write;

use control_api::http::{Lead, LeadAdded, LeadDisk, LeadState, Status};
use control_model::goal::Bytes;

use super::{
    paths,
    table::{Rows, age, or_dash},
    units::{moment, rtt},
};

impl Rows for Lead {
    const HEADER: &'static [&'static str] = &[
        "LEAD",
        "MEMBER",
        "ADDRESS",
        "ROLE",
        "ANSWERS",
        "LOG",
        "APPLIED",
        "VERSION",
        "DISK",
        "STATE",
        "RTT",
        "ELECTION",
        "AUTHORITIES",
        "SIGNS UNTIL",
    ];

    fn row(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.id.to_string(),
            self.address.to_string(),
            self.role.clone(),
            if self.answers { "yes" } else { "no" }.to_owned(),
            or_dash(self.log_index),
            or_dash(self.applied_index),
            or_dash(self.version.as_ref()),
            or_dash(self.disk.map(disk)),
            or_dash(self.state.as_ref().map(state)),
            or_dash(self.timers.and_then(|it| it.rtt_us).map(rtt)),
            or_dash(self.timers.map(|it| format!("{} ms", it.election_ms))),
            or_dash(authorities(&self.authorities)),
            or_dash(self.issuer_ends_ms.map(moment)),
        ]
    }
}

/// The state hash's prefix and its log entry.
fn state(state: &LeadState) -> String {
    let hash = state.hash.get(..8).unwrap_or(&state.hash);
    let differs = if state.differs { ", differs" } else { "" };
    format!("{hash} at {}{differs}", state.index)
}

fn disk(disk: LeadDisk) -> String {
    let free = Bytes::new(disk.free_bytes).rounded();
    match disk.is_short {
        true => format!("{free}, low"),
        false => free.to_string(),
    }
}

/// The beginning of each fingerprint, which is enough to tell them apart.
fn authorities(fingerprints: &[String]) -> Option<String> {
    let short = fingerprints.iter().map(|it| it.get(..8).unwrap_or(it));
    let short: Vec<_> = short.collect();
    (!short.is_empty()).then(|| short.join(","))
}

/// Announces that the group awaits a lead, with the command to start it.
pub(crate) fn lead_added(added: &LeadAdded) -> String {
    format!(
        "the group waits for lead {name} at {address}; start it there:\n  \
         weft lead --name {name} --data DIR --credentials DIR --listen {address} --join {join}",
        name = added.name,
        address = added.address,
        join = added.join.join(","),
    )
}

/// Formats the output of `weft status`.
pub(crate) fn status(status: &Status) -> String {
    let mut text = String::new();
    let mut line = |name: &str, value: String| {
        // Writing to a `String` cannot fail.
        let _ = writeln!(text, "{name:<10}{value}");
    };
    if let Some(mesh) = &status.mesh {
        let prefix4 = mesh.prefix4.as_deref().unwrap_or("no IPv4");
        line("mesh", format!("{} {} {prefix4}", mesh.name, mesh.prefix6));
        line("lease", format!("{} ms", mesh.lease_ms));
    }
    line("leader", or_dash(status.leader.as_ref()));
    line("term", status.term.to_string());
    line(
        "log",
        format!("{} ({} applied)", status.log_index, status.applied_index),
    );
    line("failover", status.failover.clone());
    for member in &status.members {
        let here = if member.name == status.lead {
            " (answered)"
        } else {
            ""
        };
        line("lead", format!("{} {}{here}", member.name, member.address));
    }
    for (name, value) in status.paths.iter().flat_map(paths::status) {
        line(name, value);
    }
    if status.stale {
        text += &format!(
            "no majority of the leads is reachable: changes are blocked, stale reads are {}\n",
            age(status.age_ms)
        );
    }
    text.trim_end().to_owned()
}
