//! Formats control API responses as tables.

mod apply;
mod grounds;
mod paths;

use std::fmt::Write;

use comfy_table::{Table, presets};
use control_api::http::{
    Application, AuditEntry, Binding, Cluster, Explained, Lead, LeadAdded, LeadDisk, LeadState,
    List, Migration, Node, Quota, Revocation, Secret, Service, Status, Token,
};
use control_core::goal::Bytes;
use control_core::placement::{Decision, Footprint, Lost, Parts, Verdict};
use control_core::text::shortened;

pub(crate) use self::apply::applied;
use crate::publish;

/// Bytes of one line of a cell; `-o json` has all of it.
const CELL_BYTES: usize = 500;

/// A kind of thing that can be listed.
pub(crate) trait Rows {
    const HEADER: &'static [&'static str];
    /// Whether the first column begins with a namespace.
    const IS_NAMESPACED: bool = false;
    /// One thing, column by column.
    fn row(&self) -> Vec<String>;
    /// The columns that `-o wide` appends.
    const WIDE_HEADER: &'static [&'static str] = &[];
    fn wide_row(&self) -> Vec<String> {
        Vec::new()
    }
    /// Warnings to print below the table.
    fn notes(&self) -> Vec<String> {
        Vec::new()
    }
    /// Lines on all things together, to print below those.
    fn summary(_all: &[Self]) -> Vec<String>
    where
        Self: Sized,
    {
        Vec::new()
    }
}

pub(crate) fn table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING);
    table.set_header(header);
    let cell = |text: String| {
        let lines = text.lines().map(|line| shortened(line, CELL_BYTES));
        lines.collect::<Vec<_>>().join("\n")
    };
    table.add_rows(rows.into_iter().map(|row| row.into_iter().map(cell)));
    table.trim_fmt()
}

/// A list, and whether it may be stale.
pub(crate) fn list<T: Rows>(list: &List<T>) -> String {
    list_with(list, T::HEADER, Rows::row)
}

pub(crate) fn wide_list<T: Rows>(list: &List<T>) -> String {
    let header = [T::HEADER, T::WIDE_HEADER].concat();
    list_with(list, &header, |it| [it.row(), it.wide_row()].concat())
}

fn list_with<T: Rows>(list: &List<T>, header: &[&str], row: impl Fn(&T) -> Vec<String>) -> String {
    let mut text = if list.items.is_empty() {
        "nothing there".to_owned()
    } else {
        table(header, list.items.iter().map(row))
    };
    let notes = list.items.iter().flat_map(Rows::notes);
    for note in notes.chain(T::summary(&list.items)) {
        text += &format!("\n{note}");
    }
    if list.stale {
        text += &format!("\n({}: newer changes may be missing)", age(list.age_ms));
    }
    text
}

/// Formats a response's staleness.
fn age(age_ms: Option<u64>) -> String {
    match age_ms {
        Some(ms) => format!("as of {}.{} s ago", ms / 1_000, ms % 1_000 / 100),
        None => "of unknown age".to_owned(),
    }
}

pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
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

impl Rows for Token {
    const HEADER: &'static [&'static str] = &["TOKEN", "ACCESS", "CREATED", "EXPIRES"];

    fn row(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.access.clone(),
            moment(self.created_ms),
            moment(self.expires_ms),
        ]
    }
}

impl Rows for Quota {
    const HEADER: &'static [&'static str] = &[
        "NAMESPACE",
        "APPLICATIONS",
        "INSTANCES",
        "CPU",
        "MEMORY",
        "GPUS",
    ];

    fn row(&self) -> Vec<String> {
        let Self {
            namespace,
            most,
            used,
        } = self;
        let count = |used, most: Option<u64>| of(used, most.map(|most| most.to_string()));
        let counted = |used: Option<u64>| used.map(|used| used.to_string());
        vec![
            namespace.clone(),
            count(counted(used.applications), most.applications),
            count(counted(used.instances), most.instances),
            of(used.cpu.clone(), most.cpu.clone()),
            of(used.memory.clone(), most.memory.clone()),
            count(counted(used.gpus), most.gpus),
        ]
    }
}

/// Formats usage and limit; a dash means no limit.
fn of(used: Option<String>, most: Option<String>) -> String {
    format!("{} of {}", or_dash(used), or_dash(most))
}

impl Rows for Secret {
    const HEADER: &'static [&'static str] = &["SECRET", "SET", "SERVICES"];

    fn row(&self) -> Vec<String> {
        vec![
            format!("{}/{}", self.namespace, self.name),
            moment(self.changed_ms),
            self.services.join("\n"),
        ]
    }
}

impl Rows for Revocation {
    const HEADER: &'static [&'static str] = &["HOLDER", "ISSUED UNTIL", "CERTIFICATE"];

    fn row(&self) -> Vec<String> {
        vec![
            self.holder.clone(),
            or_dash(self.issued_until_ms.map(moment)),
            or_dash(self.certificate.as_ref()),
        ]
    }
}

impl Rows for AuditEntry {
    const HEADER: &'static [&'static str] = &["REVISION", "WHEN", "WHO", "WHAT"];

    fn row(&self) -> Vec<String> {
        let [incarnation, index] = self.revision;
        vec![
            format!("{incarnation}.{index}"),
            moment(self.at_ms),
            self.by.clone(),
            self.what.clone(),
        ]
    }
}

/// A moment, in UTC.
pub(crate) fn moment(ms: u64) -> String {
    let seconds = i64::try_from(ms / 1_000).unwrap_or(i64::MAX);
    match time::OffsetDateTime::from_unix_timestamp(seconds) {
        Ok(at) => format!(
            "{} {:02}:{:02}:{:02}",
            at.date(),
            at.hour(),
            at.minute(),
            at.second()
        ),
        Err(_) => ms.to_string(),
    }
}

impl Rows for Cluster {
    const HEADER: &'static [&'static str] = &[
        "CLUSTER",
        "STATE",
        "TIER",
        "REGION",
        "NODES",
        "INSTANCES",
        "IPV4",
        "CERTIFICATE ENDS",
    ];

    fn row(&self) -> Vec<String> {
        let state = match (self.leaving_since_ms, self.drained_since_ms) {
            (Some(_), _) => format!("{}, leaving", self.state),
            (None, Some(_)) => format!("{}, drained", self.state),
            (None, None) => self.state.clone(),
        };
        vec![
            self.name.clone(),
            state,
            format!("{:?}", self.tier).to_lowercase(),
            self.region.clone(),
            format!("{}/{}", self.ready, self.nodes),
            self.bindings.to_string(),
            self.without_ipv4
                .clone()
                .unwrap_or_else(|| "yes".to_owned()),
            or_dash(self.certificate_ends_ms.map(moment)),
        ]
    }
}

impl Rows for Node {
    const HEADER: &'static [&'static str] = &[
        "NODE", "NUMBER", "READY", "CPU", "MEMORY", "GPUS", "TUNNEL", "TABLE", "PATHS", "ARCH",
        "RUNTIME", "STATE",
    ];

    fn row(&self) -> Vec<String> {
        vec![
            format!("{}/{}", self.cluster, self.name),
            self.number.to_string(),
            if self.ready { "yes" } else { "no" }.to_owned(),
            format!("{}m", self.cpu_milli),
            format!("{}Mi", self.memory_bytes >> 20),
            self.gpus.to_string(),
            or_dash(self.tunnel),
            format!("{}.{}", self.applied[0], self.applied[1]),
            or_dash(paths::cell(&self.paths)),
            or_dash(self.arch.as_ref()),
            or_dash(self.runtime.as_ref()),
            match (self.is_leaving, self.drained_since_ms) {
                (true, _) => "leaving",
                (false, Some(_)) => "drained",
                (false, None) => "active",
            }
            .to_owned(),
        ]
    }

    const WIDE_HEADER: &'static [&'static str] = &["VERSION", "LABELS"];

    fn wide_row(&self) -> Vec<String> {
        let labels = self
            .labels
            .iter()
            .map(|(key, value)| format!("{key}={value}"));
        vec![
            or_dash(self.version.as_ref()),
            labels.collect::<Vec<_>>().join("\n"),
        ]
    }

    fn summary(all: &[Self]) -> Vec<String> {
        paths::faults(all)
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
        let note = |failure| format!("{} came back: {failure}", self.slot);
        failure.map(note).into_iter().collect()
    }
}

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
        true => format!("{free}, short"),
        false => free.to_string(),
    }
}

fn rtt(us: u64) -> String {
    format!("{}.{} ms", us / 1_000, us % 1_000 / 100)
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

/// Micro-EUR as EUR.
fn eur(micro: u64) -> String {
    format!("{}.{:06}", micro / 1_000_000, micro % 1_000_000)
}

/// EUR per hour, grams per hour and milliseconds.
fn footprint(footprint: Option<&Footprint>) -> [String; 3] {
    let grams = |mg: u64| format!("{}.{:03}", mg / 1_000, mg % 1_000);
    [
        footprint.map(|it| eur(it.cost_ueur_h)),
        footprint.map(|it| grams(it.carbon_mg_h)),
        footprint.and_then(|it| it.rtt_us).map(rtt),
    ]
    .map(or_dash)
}

fn term_names(separator: &str) -> String {
    let names = Parts::default().terms().map(|(name, _)| name);
    names.join(separator)
}

fn parts(parts: &Parts) -> String {
    let terms = parts.terms().map(|(_, term)| term.to_string());
    format!("{}: {}", parts.total(), terms.join(" "))
}

fn others(decision: &Decision) -> String {
    let lost = decision.others.iter().map(|(cluster, lost)| match lost {
        Lost::Refused(reasons) => format!("{cluster}: {}", reasons.join(", ")),
        Lost::Dearer { by, .. } => format!("{cluster}: score +{by}"),
    });
    lost.collect::<Vec<_>>().join("\n")
}

/// Formats the output of `weft explain`.
pub(crate) fn explained(answer: &Explained) -> String {
    let mut text = String::new();
    for slot in &answer.slots {
        text += &match &slot.bound {
            Some(cluster) => format!("{} is bound to {cluster}\n", slot.slot),
            None => format!("{} is pending\n", slot.slot),
        };
        if let Some(status) = &slot.status {
            text += &format!("  {status}\n");
        }
        if let Some(stay) = slot.stay {
            text += &format!("  {stay}\n");
        }
        if let Some(decision) = &slot.decision {
            text += &format!(
                "  decided for {} at score {} ({}); the application {}, at least {}\n",
                decision.cluster,
                parts(&decision.parts),
                term_names(", "),
                decision.objective,
                decision.lower_bound,
            );
            for line in others(decision).lines() {
                text += &format!("    {line}\n");
            }
            let grounds = decision.grounds.as_ref();
            match grounds.and_then(|hash| answer.grounds.get(&**hash)) {
                Some(Some(grounds)) => {
                    text += "  by what was known then\n";
                    for line in grounds::lines(decision, grounds) {
                        text += &format!("    {line}\n");
                    }
                }
                Some(None) => {
                    text += "  what was known then is gone: leads keep it for 24 hours, the last 64 MiB of it\n";
                }
                None => {}
            }
        }
        text += if slot.is_skipped {
            "  the clusters were not evaluated for it: the answer is at its limit of size or time\n"
        } else if slot.now.is_empty() {
            "  there is no cluster: weft get clusters\n"
        } else {
            "  now\n"
        };
        for (cluster, verdict) in &slot.now {
            let verdict = match verdict {
                Verdict::Eligible(terms) => {
                    let [money, carbon, rtt] = footprint(slot.footprints.get(cluster));
                    format!(
                        "{money} EUR/h, {carbon} gCO2e/h, round trip {rtt}; score {}",
                        parts(terms)
                    )
                }
                Verdict::Refused(reasons) => format!("refused: {}", reasons.join(", ")),
            };
            text += &format!("    {cluster}: {verdict}\n");
        }
    }
    text.trim_end().to_owned()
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
            "no majority of the leads is reached: changes wait, stale reads are {}\n",
            age(status.age_ms)
        );
    }
    text.trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn money_is_shown_in_whole_euros_and_micro_euros() {
        assert_eq!(eur(0), "0.000000");
        assert_eq!(eur(1_234_567), "1.234567");
        let real = Footprint {
            cost_ueur_h: 21_000,
            carbon_mg_h: 2_050,
            rtt_us: Some(31_400),
        };
        assert_eq!(footprint(Some(&real)), ["0.021000", "2.050", "31.4 ms"]);
    }

    #[test]
    fn a_long_cell_is_cut_short() {
        let text = table(&["REASON"], [vec![format!("a{}z", "x".repeat(100_000))]]);
        assert!(text.len() < 2 * CELL_BYTES && text.ends_with('z'), "{text}");
    }
}
