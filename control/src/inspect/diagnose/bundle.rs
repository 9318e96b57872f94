//! The support bundle: a tar archive of JSON files.
//!
//! It holds no keys, tokens, secrets or goal files. Only routes that show none of these are read, and each answer passes
//! through its type, which drops the fields of later versions. Agents' texts about instances quote commands and the
//! output of probes, so they are withheld.

use std::{fs, path::Path};

use anyhow::{Context, ensure};
use control_api::http::{AuditEntry, Binding, Explained, List, Migration, Service};
use control_model::{feature::LEVEL, name::ServiceName};
use control_state::eligibility::Unfit;
use futures::{StreamExt, stream};
use serde::Serialize;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::{
    failure::Failure,
    gather::LeadClient,
    report::Report,
    snapshot::{Fetched, Snapshot},
};
use crate::terminal;

const FOLDER: &str = "weft-diagnose";
const WITHHELD: &str = "(withheld)";
/// Limit on the services that are explained; each may cost the lead a second.
const MAX_EXPLAINED: usize = 20;
/// Explanations that are requested at once. A lead computes four, and other users need a share.
const CONCURRENT_EXPLANATIONS: usize = 2;

/// The answers that only the bundle needs.
pub(super) struct Workloads {
    services: Fetched<Service>,
    bindings: Fetched<Binding>,
    migrations: Fetched<Migration>,
    audit: Fetched<AuditEntry>,
    explanations: Vec<(String, Result<Explained, Failure>)>,
}

impl Workloads {
    pub(super) async fn gather(client: &LeadClient<'_>) -> Self {
        let (services, bindings, migrations, audit) = tokio::join!(
            client.read::<List<Service>>("/v1/services"),
            client.read("/v1/bindings"),
            client.read("/v1/migrations"),
            client.read("/v1/audit"),
        );
        let all = services.iter().flat_map(|it| &it.items);
        let pending = all.filter(|it| it.ready.saturating_add(it.completed) < it.wanted);
        let pending = pending.filter_map(|it| it.name.parse::<ServiceName>().ok());
        let explanations = stream::iter(pending.take(MAX_EXPLAINED))
            .map(async |name| {
                let explained = client.read(&format!("/v1/explain/{name}")).await;
                (name.to_string(), explained)
            })
            .buffered(CONCURRENT_EXPLANATIONS)
            .collect()
            .await;
        Self {
            services,
            bindings,
            migrations,
            audit,
            explanations,
        }
    }

    fn files(mut self) -> Vec<(&'static str, Value)> {
        let services = self.services.iter_mut().flat_map(|it| &mut it.items);
        let bindings = self.bindings.iter_mut().flat_map(|it| &mut it.items);
        let migrations = self.migrations.iter_mut().flat_map(|it| &mut it.items);
        let texts = services.flat_map(|it| &mut it.notes);
        let texts = texts.chain(bindings.map(|it| &mut it.reason));
        let texts = texts.chain(migrations.flat_map(|it| &mut it.failure));
        for text in texts.filter(|it| !it.is_empty()) {
            WITHHELD.clone_into(text);
        }
        for entry in self.audit.iter_mut().flat_map(|it| &mut it.items) {
            withhold_command(&mut entry.what);
        }
        let explanations = self.explanations.iter();
        let mut explanations = explanations
            .map(|(name, it)| (name.clone(), answer(it)))
            .collect();
        withhold_refusals(
            &mut explanations,
            &Unfit::Refused(String::new()).to_string(),
        );
        vec![
            ("services", answer(&self.services)),
            ("bindings", answer(&self.bindings)),
            ("migrations", answer(&self.migrations)),
            ("explanations", explanations),
            ("audit", answer(&self.audit)),
        ]
    }
}

/// Cuts the command line of `weft exec` from its audit entry; it may hold a password.
fn withhold_command(what: &mut String) {
    if let Some((instance, _)) = what.split_once(": ")
        && instance.starts_with(AuditEntry::EXEC)
    {
        *what = format!("{instance}: {WITHHELD}");
    }
}

/// Cuts every string after `lead_in`, which placement puts before an agent's text.
fn withhold_refusals(value: &mut Value, lead_in: &str) {
    let withhold = |inner| withhold_refusals(inner, lead_in);
    match value {
        Value::String(text) => {
            if let Some((before, _)) = text.split_once(lead_in) {
                *text = format!("{before}{lead_in}{WITHHELD}");
            }
        }
        Value::Array(items) => items.iter_mut().for_each(withhold),
        Value::Object(fields) => fields.values_mut().for_each(withhold),
        _ => {}
    }
}

/// An answer, or the reason why there is none.
fn answer(answer: &Result<impl Serialize, Failure>) -> Value {
    match answer {
        Ok(answer) => json!(answer),
        Err(failure) => json!({ "error": failure }),
    }
}

fn files(report: &Report, snapshot: &Snapshot) -> Vec<(&'static str, Value)> {
    let about = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "level": LEVEL,
        "os": std::env::consts::OS,
        "arch": std::env::consts::ARCH,
        "taken_ms": snapshot.now_ms,
    });
    let status = snapshot.probes.iter().map(
        |it| json!({ "address": it.address, "origin": it.origin, "reply": answer(&it.outcome) }),
    );
    let mut report = report.clone();
    for finding in report.findings.iter_mut().filter(|it| !it.cause.is_empty()) {
        WITHHELD.clone_into(&mut finding.cause);
    }
    let mut files = vec![
        ("findings", json!(report)),
        ("version", about),
        ("certificates", json!(snapshot.local)),
        ("status", status.collect()),
    ];
    if let Some(mesh) = &snapshot.mesh {
        files.extend([
            ("leads", answer(&mesh.leads)),
            ("clusters", answer(&mesh.clusters)),
            ("nodes", answer(&mesh.nodes)),
        ]);
    }
    files
}

/// Replaces `path` atomically with an archive that only its owner can read.
pub(super) fn write(
    path: &Path,
    report: &Report,
    snapshot: &Snapshot,
    workloads: Option<Workloads>,
) -> anyhow::Result<()> {
    // The rename would replace a device or a link instead of writing to it.
    let is_special = fs::symlink_metadata(path).is_ok_and(|it| !it.is_file());
    ensure!(
        !is_special,
        "the bundle's path is not a regular file: name another"
    );
    let path = std::path::absolute(path)?;
    let staged = NamedTempFile::new_in(
        path.parent()
            .context("the bundle's path has no file name")?,
    )?;
    let mut archive = tar::Builder::new(staged);
    let workloads = workloads.into_iter().flat_map(Workloads::files);
    for (name, value) in files(report, snapshot).into_iter().chain(workloads) {
        let text = terminal::json(&value)? + "\n";
        let mut header = tar::Header::new_ustar();
        header.set_size(u64::try_from(text.len())?);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(snapshot.now_ms / 1_000);
        archive.append_data(
            &mut header,
            format!("{FOLDER}/{name}.json"),
            text.as_bytes(),
        )?;
    }
    let staged = archive.into_inner()?;
    staged.as_file().sync_all()?;
    staged.persist(path).map_err(|failed| failed.error)?;
    Ok(())
}
