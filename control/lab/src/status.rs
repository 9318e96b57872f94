//! The sites, lines, cuts and processes of a lab.

use std::{
    fs,
    io::{self, ErrorKind, Write},
    path::Path,
};

use control_model::goal::Latency;
use serde::Serialize;
use serde_json::{Value, json};

use crate::{
    error::LabError,
    folder::{Cut, Lab, Manifest},
    gateway::Forwarded,
    mesh,
    process::{self, LabProcess},
    spec::{Line, Machine, Site, Spec},
};

#[derive(Debug, Serialize)]
struct Row {
    machine: String,
    /// The node of the pod that it is in.
    node: Option<String>,
    /// `lead`, `agent`, `worker`, `netmanager`, `tunnel`, `paths`, `wan`, `gateway`, `instance` or `helper`.
    kind: &'static str,
    pid: i32,
    command: String,
    /// Resident memory, KiB (proc(5), VmRSS).
    rss_kib: u64,
    /// Resident memory without what is mapped from files, above all the program's code; KiB (RssAnon and RssShmem).
    own_kib: u64,
    /// Memory of the eBPF maps that the process has open, KiB (fdinfo, memlock).
    map_kib: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    Table,
    Json,
}

/// Prints the lab's sites, lines, delays, cuts and processes.
pub(crate) fn show(lab: &Lab, format: Format) -> Result<(), LabError> {
    let mut rows: Vec<Row> = process::of_lab(lab).iter().map(row).collect();
    rows.sort_by(|a, b| (a.kind, &a.machine, a.pid).cmp(&(b.kind, &b.machine, b.pid)));
    // A lab that lost its manifest may still have processes.
    let manifest = lab.manifest().ok();
    let ports = Forwarded::read(lab).unwrap_or_default().ports;
    if format == Format::Json {
        let mut status = json!({ "lab": lab.id, "processes": rows, "ports": ports });
        if let Some(Manifest { spec, cuts, .. }) = &manifest {
            status["sites"] = spec.sites.iter().map(|it| site_json(spec, it)).collect();
            status["leads"] = json!(mesh::lead_addresses(spec));
            status["delays"] = json!(spec.delays);
            status["cuts"] = json!(cuts);
        }
        return print(&[status.to_string()]);
    }
    let mut lines = Vec::new();
    if let Some(manifest) = &manifest {
        lines.extend(site_lines(&manifest.spec));
        lines.extend(wan_lines(&manifest.spec));
        lines.extend(cut_lines(&manifest.cuts));
        lines.extend(ports.iter().map(ToString::to_string));
        lines.push(String::new());
    }
    lines.push(format!(
        "{:<11} {:<30} {:>7} {:>9} {:>9}  COMMAND",
        "KIND", "MACHINE", "PID", "RSS KiB", "MAPS KiB"
    ));
    for row in rows {
        lines.push(format!(
            "{:<11} {:<30} {:>7} {:>9} {:>9}  {}",
            row.kind, row.machine, row.pid, row.rss_kib, row.map_kib, row.command
        ));
    }
    print(&lines)
}

/// Prints lines; a reader that stops early, such as `head`, is no error.
pub(crate) fn print(lines: &[String]) -> Result<(), LabError> {
    match writeln!(io::stdout(), "{}", lines.join("\n")) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        other => other.map_err(LabError::file("/dev/stdout")),
    }
}

fn site_json(spec: &Spec, site: &Site) -> Value {
    let machine = |machine: &Machine<'_>| {
        let (addresses, public): (Vec<_>, Vec<_>) = site
            .families
            .iter()
            .map(|&family| (machine.interface(family).addr(), machine.public(family)))
            .unzip();
        json!({ "name": machine.name, "addresses": addresses, "public": public })
    };
    json!({
        "name": site.name,
        "network": site.network,
        "line": site.line,
        "families": site.families,
        "lead": lead_machine(site),
        "machines": spec.machines_at(site).iter().map(machine).collect::<Value>(),
    })
}

fn lead_machine(site: &Site) -> Option<String> {
    site.lead.as_ref().map(|name| format!("lead-{name}"))
}

fn site_lines(spec: &Spec) -> Vec<String> {
    let width = spec
        .sites
        .iter()
        .map(|site| site.name.len())
        .fold(4, usize::max);
    let mut lines = vec![format!(
        "{:<width$}  NETWORK         NODES  LEAD    PUBLIC",
        "SITE"
    )];
    for site in &spec.sites {
        let lead = lead_machine(site).unwrap_or_else(|| "-".to_owned());
        lines.push(format!(
            "{:<width$}  {:<14}  {:>5}  {lead:<6}  {}",
            site.name,
            site.network.name(),
            site.nodes,
            public_addresses(site)
        ));
    }
    lines
}

/// The lines that limit anything, and the delays of single pairs.
fn wan_lines(spec: &Spec) -> impl Iterator<Item = String> {
    let limited = spec.sites.iter().filter(|site| !site.line.is_ideal());
    let delays = spec.delays.iter().map(|delay| {
        let one_way_us = u32::try_from(delay.one_way_us).unwrap_or(u32::MAX);
        delay_text(&delay.between, Latency::us(one_way_us))
    });
    limited
        .map(|site| line_text(&site.name, &site.line))
        .chain(delays)
}

pub(crate) fn line_text(site: &str, line: &Line) -> String {
    format!("line of {site}: {line}")
}

pub(crate) fn delay_text([a, b]: &[String; 2], one_way: Latency) -> String {
    format!("delay between {a} and {b}: {one_way}")
}

/// The public prefixes of the site's nodes, or the one address that they share.
pub(crate) fn public_addresses(site: &Site) -> String {
    let addresses = site.families.iter().map(|&family| {
        match site.translates(family) && !site.network.admits_inbound() {
            true => site.router(family).to_string(),
            false => site.public_prefix(family).to_string(),
        }
    });
    addresses.collect::<Vec<_>>().join(", ")
}

pub(crate) fn show_cuts(cuts: &[Cut]) -> Result<(), LabError> {
    print(&cut_lines(cuts))
}

fn cut_lines(cuts: &[Cut]) -> Vec<String> {
    match cuts {
        [] => vec!["no traffic is cut off".to_owned()],
        _ => cuts.iter().map(|cut| format!("cut: {cut}")).collect(),
    }
}

fn row(found: &LabProcess) -> Row {
    let pid = found.id.pid;
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let kib = |name| field(&status, name).unwrap_or(0);
    let command: Vec<_> = found.command.iter().take(4).map(String::as_str).collect();
    Row {
        machine: found.machine.clone(),
        node: found.node.clone(),
        kind: match found.node {
            Some(_) => "instance",
            None => kind(&found.command),
        },
        pid,
        command: command.join(" "),
        rss_kib: kib("VmRSS:"),
        own_kib: kib("RssAnon:") + kib("RssShmem:"),
        map_kib: map_kib(pid),
    }
}

/// Derives the role of a process outside the instances from its command line.
pub(crate) fn kind(command: &[String]) -> &'static str {
    let binary = command.first().map(|path| {
        Path::new(path)
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
    });
    let words: Vec<_> = command.iter().skip(1).take(2).map(String::as_str).collect();
    match (binary.as_deref(), words.as_slice()) {
        (Some("weft"), ["lead", ..]) => "lead",
        (Some("weft"), ["agent", ..]) => "agent",
        (Some("weft"), ["worker", ..]) => "worker",
        (Some("weft"), ["lab", "wan"]) => "wan",
        (Some("weft"), ["lab", "gateway"]) => "gateway",
        (Some("weft-netmanager"), ["run", ..]) => "netmanager",
        (Some("weft-netmanager"), ["tunnel", ..]) => "tunnel",
        (Some("weft-netmanager"), ["paths", ..]) => "paths",
        _ => "helper",
    }
}

/// Each map once, however many descriptors show it.
fn map_kib(pid: i32) -> u64 {
    let mut maps = std::collections::BTreeMap::new();
    let descriptors = fs::read_dir(format!("/proc/{pid}/fdinfo"));
    for entry in descriptors.into_iter().flatten().flatten() {
        let info = fs::read_to_string(entry.path()).unwrap_or_default();
        if let (Some(map), Some(bytes)) = (field(&info, "map_id:"), field(&info, "memlock:")) {
            maps.insert(map, bytes);
        }
    }
    maps.values().sum::<u64>() / 1024
}

fn field(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

/// The last lines of the logs of programs that do not run, or of all where all run.
pub(crate) fn last_words(lab: &Lab, manifest: &Manifest) -> String {
    let running = process::of_lab(lab);
    let mut dead = Vec::new();
    let mut all = Vec::new();
    for program in &manifest.programs {
        let path = lab.path(format!("log/{}.log", program.machine));
        let text = fs::read_to_string(path).unwrap_or_default();
        let lines: Vec<_> = text.lines().rev().take(3).collect();
        let words = lines
            .iter()
            .rev()
            .map(|line| format!("  {}: {line}", program.machine));
        if running.iter().any(|found| found.runs(&program.command)) {
            all.extend(words);
        } else {
            dead.extend(words);
        }
    }
    if dead.is_empty() { all } else { dead }.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_known_by_its_command_line() {
        for (line, want) in [
            ("/t/weft lead --name a", "lead"),
            ("/t/weft agent --config x", "agent"),
            ("weft-netmanager run --node n", "netmanager"),
            ("/t/weft-netmanager tunnel --name wl0", "tunnel"),
            ("/t/weft-netmanager paths --state s", "paths"),
            ("/t/weft lab wan --lab abcd", "wan"),
            ("/usr/bin/cat", "helper"),
            ("", "helper"),
        ] {
            let command: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
            assert_eq!(kind(&command), want, "{line}");
        }
    }

    #[test]
    fn a_field_is_the_first_number_of_its_line() {
        let text = "VmPeak:\t  10 kB\nVmRSS:\t    8192 kB\nmap_id:\t7\n";
        assert_eq!(field(text, "VmRSS:"), Some(8192));
        assert_eq!(field(text, "map_id:"), Some(7));
        assert_eq!(field(text, "memlock:"), None);
    }
}
