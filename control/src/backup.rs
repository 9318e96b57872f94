//! `weft backup`, `weft restore` and `weft lead recover`.

use std::{fs, path::PathBuf};

use ::http::Method;
use anyhow::{Context, bail};
use clap::Args;
use control_api::http::Restored;
use weft_lead::Recovery;

use crate::{
    client::{ApiRequest, Leads, is_undone},
    security::write_out,
    user::Common,
};

/// Writes a backup of the leads' state to a file.
#[derive(Debug, Args)]
pub(crate) struct Backup {
    /// The file, which must not exist; only its owner may read it.
    #[arg(short, long, value_name = "FILE")]
    out: PathBuf,
    #[command(flatten)]
    leads: Leads,
}

impl Backup {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let text = self.leads.ask_bytes(&ApiRequest::get("/v1/backup"))?;
        let out = self.out.display();
        let text = std::str::from_utf8(&text).context("the lead's answer is not a backup")?;
        let (header, base) = control_core::backup::read(text).context("the answer is not sound")?;
        write_out(&self.out, text)?;
        println!(
            "mesh {} up to entry {} is in {out}",
            header.mesh, header.index
        );
        let secrets = base.secrets.iter().count();
        if secrets > 0 {
            println!(
                "the values of {secrets} secrets are not in it: a restore keeps those that the leads have, and weft secret set sets the others"
            );
        }
        Ok(())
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
        let body = fs::read(&self.file).with_context(|| format!("failed to read {file}"))?;
        let ask = ApiRequest {
            method: Method::POST,
            content_type: "application/x-weft-backup",
            body: body.into(),
            ..ApiRequest::get("/v1/restore")
        };
        let text = |restored: &Restored| {
            format!(
                "the mesh is what it was at entry {}, in incarnation {}: its agents resync, and what runs and is \
                 not in the backup is left alone",
                restored.backup_index, restored.incarnation
            )
        };
        let answer = self.common.answer(&ask, text);
        answer.map_err(|error| match is_undone(&error) {
            true => error.context(format!("{file} was not restored")),
            false => error.context(format!(
                "whether {file} was restored is not known: weft audit says"
            )),
        })
    }
}

/// Turns one stopped lead into a single-member group after a majority of the leads is permanently lost.
#[derive(Debug, Args)]
pub(crate) struct Recover {
    /// The stopped lead's data.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Perform the recovery; without this flag, only show what would be lost.
    #[arg(long)]
    accept_loss: bool,
}

/// The warning about the consequences of losing a majority.
const RISK: &str = "\
what may be lost: every change that the lost leads acknowledged and this one had not received. Take the surviving \
lead with the highest term, and among those the highest entry.
what must never happen: that a lead with old data starts again. Two leads of the old group would elect a leader of \
their own, and the mesh would have two. Delete the data of every other lead before this one starts; then add them \
again with weft lead add.";

impl Recover {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let recovery = Recovery::open(self.data.clone())?;
        let found = recovery.survivor();
        println!(
            "lead {} (member {}) has term {}, entry {}, incarnation {}; its group was {}",
            found.name,
            found.id,
            found.term,
            found.index,
            found.incarnation,
            found.members.join(", ")
        );
        if !self.accept_loss {
            bail!("nothing was changed: read this, and repeat it with --accept-loss\n{RISK}");
        }
        let now = recovery.run()?;
        println!(
            "lead {} is a group of its own, in incarnation {}: start it as before\n{RISK}",
            now.name, now.incarnation
        );
        Ok(())
    }
}
