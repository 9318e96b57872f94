//! `weft backup`, `weft restore` and `weft lead recover`.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, bail};
use clap::Args;
use control_api::http::Restored;
use control_model::text::listed;
use control_state::backup;
use serde_json::json;
use weft_image::format_size;
use weft_lead::Recovery;

use crate::{
    admin::security::write_out,
    client::{ApiRequest, Leads, is_undone},
    terminal::Progress,
    user::{Common, Output},
};

/// Writes a backup of the leads' state to a file.
#[derive(Debug, Args)]
pub(crate) struct Backup {
    /// The backup file to write, which must not exist; only its owner may read it.
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    leads: Leads,
}

impl Backup {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let (file, format) = (&self.out, self.output.format);
        let _progress = Progress::timed("fetching the backup".to_owned());
        let text = self.leads.ask_bytes(&ApiRequest::get("/v1/backup"))?;
        let out = file.display();
        let text = std::str::from_utf8(&text).context("the lead's answer is not a backup")?;
        let (header, _) = backup::parts(text).context("the lead sent an invalid backup")?;
        let has_secrets = header.is_sealed() || backup::split_secrets(text).1.is_some();
        let secrets = match has_secrets {
            true => 0,
            false => backup::read(text)
                .context("the lead sent an invalid backup")?
                .1
                .access()
                .secrets()
                .iter()
                .count(),
        };
        write_out(file, text)?;
        let mut summary = format!(
            "wrote a backup of mesh {} up to log entry {} to {out}",
            header.mesh, header.index
        );
        summary += match header.is_sealed() {
            true => {
                "\nit is encrypted: only a lead with a certificate of this CA can restore it, so keep the CA's folder"
            }
            false => {
                "\nits goals are not encrypted: upgrade all leads, and run weft cert renew for their credentials"
            }
        };
        if secrets > 0 {
            summary += &format!(
                "\nthe backup omits the values of {secrets} secrets: a restore keeps those that the leads still have; set the others with weft secret set"
            );
        }
        let fields = json!({
            "mesh": header.mesh,
            "index": header.index,
            "file": out.to_string(),
            "omitted_secrets": secrets,
        });
        format.print(&fields, &summary)
    }
}

/// Restores applications and their addresses from a backup, as a new incarnation of the mesh.
#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// A file written by weft backup.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    common: Common,
}

impl Restore {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let file = self.file.display();
        let ask = restore_request(&self.file)?;
        let size = format_size(ask.body.len() as u64);
        let _progress = Progress::timed(format!("restoring {file} ({size})"));
        let text = |restored: &Restored| {
            format!(
                "restored the mesh to log entry {}, as incarnation {}: applications, services and replicas that the backup lacks keep running",
                restored.backup_index, restored.incarnation
            )
        };
        let answer = self
            .common
            .leads
            .ask(&ask)
            .inspect(warn_of_missing_secrets)
            .and_then(|it| self.common.write(&it, text));
        answer.map_err(|error| match is_undone(&error) {
            true => error.context(format!("backup {file} was not restored")),
            false => error.context(format!(
                "backup {file} may or may not have been restored: check with weft audit"
            )),
        })
    }
}

pub(crate) fn restore_request(file: &Path) -> anyhow::Result<ApiRequest<'static>> {
    let body = fs::read(file).with_context(|| format!("failed to read {}", file.display()))?;
    Ok(ApiRequest::post("/v1/restore").body("application/x-weft-backup", body))
}

pub(crate) fn warn_of_missing_secrets(restored: &Restored) {
    if !restored.missing_secrets.is_empty() {
        eprintln!(
            "warning: the backup has no values for these secrets, or they are encrypted for another CA: {}\nservices that use them do not run until you set them with weft secret set",
            listed(restored.missing_secrets.iter().map(String::as_str))
        );
    }
}

/// Turns one stopped lead into a single-member group after a majority of the leads is permanently lost.
#[derive(Debug, Args)]
pub(crate) struct Recover {
    /// The stopped lead's data directory.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Perform the recovery; without this flag, only show what would be lost.
    #[arg(long)]
    accept_loss: bool,
    #[command(flatten)]
    output: Output,
}

/// The warning about the consequences of losing a majority.
const RISK: &str = "\
Data loss: changes that the lost leads acknowledged and this one had not received are lost. Recover the surviving \
lead with the highest term, and among those the highest entry.
Split brain: never start a lead with old data again. Two leads of the old group would elect a leader of \
their own, and the mesh would have two. Stop every other lead and rename its data directory before this one starts; then add them \
again with weft lead add.";

impl Recover {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let recovery = Recovery::open(self.data.clone())?;
        let found = recovery.survivor();
        let state = format!(
            "lead {} (member {}) has term {}, entry {}, incarnation {}; its group was {}",
            found.name,
            found.id,
            found.term,
            found.index,
            found.incarnation,
            found.members.join(", ")
        );
        let mut fields = json!({
            "name": found.name,
            "id": found.id,
            "term": found.term,
            "index": found.index,
            "incarnation": found.incarnation,
            "previous_members": found.members,
            "recovered": self.accept_loss,
        });
        if !self.accept_loss {
            self.output.format.print(&fields, &state)?;
            bail!(
                "nothing was changed: read this warning, then repeat the command with --accept-loss\n{RISK}"
            );
        }
        let now = recovery.run()?;
        fields["incarnation"] = now.incarnation.into();
        let text = format!(
            "{state}\nlead {} is now a single-member group, in incarnation {}: start it with its usual options\n{RISK}",
            now.name, now.incarnation
        );
        self.output.format.print(&fields, &text)
    }
}
