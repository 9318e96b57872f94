//! `weft volume`, and the table of `weft get volumes`.

use std::time::Duration;

use ::http::Method;
use clap::{Args, Subcommand};
use control_api::{
    http::{Changed, MigrationRequest},
    volume::Volume,
};
use control_model::{
    goal::Bytes,
    name::{Name, Slot},
};

use weft_explain::show::units::moment;

use super::{
    migrate::{await_copy, destination, poll, start},
    rollout::{Wait, WaitFailed},
};
use crate::{
    client::{ApiRequest, IdempotencyArgs, lacking},
    daemon::duration,
    show::{Rows, or_dash},
    user::{Common, slot},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Volumes {
    /// Deletes a slot's volumes and their data, unless they are in use. The files of a hostPath volume are kept.
    Delete(Delete),
    /// Backs a slot's volumes up now, as its goal file's backup says, and waits for that.
    Backup(Backup),
    /// Starts a slot from a backup, and waits for that. Its present data is set aside, not deleted.
    Restore(Restore),
}

impl Volumes {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Delete(delete) => delete.run(),
            Self::Backup(backup) => backup.run(),
            Self::Restore(restore) => restore.run(),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Delete {
    /// The replica, as namespace/application/service/N, where N is its number.
    #[arg(value_parser = slot)]
    slot: Slot,
    /// Only the volume of this name.
    #[arg(long)]
    name: Option<Name>,
    /// Only the volume's copy in this cluster; needed if several have one.
    #[arg(long)]
    cluster: Option<Name>,
    #[command(flatten)]
    once: IdempotencyArgs,
    #[command(flatten)]
    common: Common,
}

impl Delete {
    fn run(self) -> anyhow::Result<()> {
        let slot = &self.slot;
        let options = [("name", &self.name), ("cluster", &self.cluster)];
        let given = options
            .iter()
            .filter_map(|(key, value)| Some(format!("{key}={}", value.as_ref()?)));
        let query = given.collect::<Vec<_>>().join("&");
        let path = format!("/v1/volumes/{}/{}?{query}", slot.service, slot.instance);
        let ask = ApiRequest {
            method: Method::DELETE,
            key: self.once.key(),
            ..ApiRequest::get(&path)
        };
        let text = |_: &Changed| {
            format!(
                "the volume of {slot} is being deleted: weft get volumes lists it until it is gone"
            )
        };
        self.common.answer(&ask, text)
    }
}

#[derive(Debug, Args)]
pub(crate) struct Backup {
    /// The replica, as namespace/application/service/N, where N is its number.
    #[arg(value_parser = slot)]
    slot: Slot,
    /// The longest time to wait; the backup goes on afterwards.
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    common: Common,
}

impl Backup {
    fn run(self) -> anyhow::Result<()> {
        let (slot, leads) = (&self.slot, &self.common.leads);
        let path = format!("/v1/volumes/{}/{}/backups", slot.service, slot.instance);
        let changed: Changed = leads
            .ask(&ApiRequest {
                method: Method::POST,
                ..ApiRequest::get(&path)
            })
            .map_err(lacking("backups of volumes"))?;
        let is_over = |all: &Vec<Volume>| !all.iter().any(|it| it.awaits_backup);
        let volumes = poll(leads, &path, Some(self.timeout), |all| {
            Some(all).filter(is_over)
        })?
        .unwrap_or_default();
        match (
            volumes.iter().find_map(|it| it.backup_failure.as_ref()),
            volumes.iter().find_map(|it| it.backup_ms),
        ) {
            (None, Some(at_ms)) => self.common.write(&changed, |_| {
                format!("{slot} is backed up as of {}", moment(at_ms))
            }),
            (Some(failure), _) => {
                Err(WaitFailed(format!("the backup of {slot} failed: {failure}")).into())
            }
            (None, None) => Err(WaitFailed(format!(
                "the backup of {slot} has not finished: weft get volumes shows the last one"
            ))
            .into()),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// The replica, as namespace/application/service/N, where N is its number.
    #[arg(value_parser = slot)]
    slot: Slot,
    /// The destination, as CLUSTER or CLUSTER/NODE; by default its own host, or else any that fits.
    #[arg(long, value_name = "CLUSTER", value_parser = destination)]
    to: Option<String>,
    /// The ID of a restic snapshot.
    #[arg(long, value_name = "ID", default_value = "latest")]
    snapshot: String,
    #[command(flatten)]
    once: IdempotencyArgs,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    common: Common,
}

impl Restore {
    fn run(mut self) -> anyhow::Result<()> {
        let (slot, leads) = (&self.slot, &self.common.leads);
        let request = MigrationRequest {
            slot: slot.to_string(),
            to: self.to.unwrap_or_default(),
            snapshot: Some(self.snapshot),
            ..MigrationRequest::default()
        };
        start(leads, &request, self.once.key())?;
        let restored = await_copy(leads, &request.slot, self.wait.timeout)?
            .ok_or_else(|| WaitFailed(format!("{slot} was deleted meanwhile")))?;
        self.wait.wait = true;
        self.wait.for_move(leads, slot, &restored.to.parse()?)?;
        self.common.write(&restored, |it| {
            format!(
                "{slot} runs in {}: {}",
                it.to,
                or_dash(it.progress.as_ref())
            )
        })
    }
}

impl Rows for Volume {
    const HEADER: &'static [&'static str] =
        &["SLOT", "VOLUME", "CLUSTER", "SIZE", "STATE", "HOST PATH"];
    const IS_NAMESPACED: bool = true;

    fn row(&self) -> Vec<String> {
        let size = self
            .bytes
            .map(|bytes| Bytes::new(bytes).rounded().to_string());
        vec![
            self.slot.clone(),
            self.name.clone(),
            self.cluster.clone(),
            size.unwrap_or_else(|| "-".to_owned()),
            self.state.clone(),
            self.host_path.clone().unwrap_or_default(),
        ]
    }

    fn notes(&self) -> Vec<String> {
        let taken = self
            .backup_ms
            .map(|it| format!("was last backed up at {}", moment(it)));
        let notes = taken.into_iter().chain(
            self.backup_failure
                .as_ref()
                .map(|it| format!("failed its last backup: {it}")),
        );
        notes
            .filter(|_| self.state == "in_use")
            .map(|it| format!("volume {} of {} {it}", self.name, self.slot))
            .collect()
    }

    const WIDE_HEADER: &'static [&'static str] = &["NODE"];

    fn wide_row(&self) -> Vec<String> {
        vec![or_dash(self.node.as_ref())]
    }
}
