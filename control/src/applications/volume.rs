//! `weft volume`, and the table of `weft get volumes`.

use std::time::Duration;

use clap::{Args, Subcommand};
use control_api::{
    http::{Changed, List, Migration, MigrationRequest},
    volume::Volume,
};
use control_model::{
    catalogue::MessageCode,
    copy::CopyName,
    goal::Bytes,
    name::{Name, Slot},
};

use weft_explain::show::units::moment;

use super::{
    migrate::{await_copy, destination, poll, start},
    rollout::{Wait, WaitFailed},
};
use crate::{
    client::{ApiRequest, IdempotencyArgs, Leads},
    daemon::duration,
    show::{Rows, or_dash},
    terminal::Progress,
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
    /// Starts a slot on another copy of its volumes, and waits for that. Its present data is kept as an old copy.
    Use(Use),
}

impl Volumes {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Delete(delete) => delete.run(),
            Self::Backup(backup) => backup.run(),
            Self::Restore(restore) => restore.run(),
            Self::Use(choice) => choice.run(),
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
    /// Only this copy, as weft get volumes names it.
    #[arg(long)]
    copy: Option<CopyName>,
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
        // Leads before 0.4.0 name no copies. They would ignore the option, and delete them all.
        anyhow::ensure!(
            self.copy.is_none()
                || volumes_of(&self.common.leads, slot)?
                    .iter()
                    .all(|it| it.copy.is_some()),
            "the lead is too old for --copy: upgrade the leads"
        );
        let copy = self.copy.as_ref().map(|it| format!("copy={it}"));
        let query = given.chain(copy).collect::<Vec<_>>().join("&");
        let path = format!("/v1/volumes/{}/{}?{query}", slot.service, slot.instance);
        let ask = ApiRequest::delete(&path).keyed(self.once.key());
        let text = |_: &Changed| {
            format!(
                "the volume of {slot} is being deleted: weft get volumes lists it until it is gone"
            )
        };
        self.common.answer(&ask, text)
    }
}

fn volumes_of(leads: &Leads, slot: &Slot) -> anyhow::Result<Vec<Volume>> {
    let path = format!("/v1/volumes?q={}", slot.service);
    let mut listed: List<Volume> = leads.ask(&ApiRequest::get(&path))?;
    listed.items.retain(|it| it.slot == slot.to_string());
    Ok(listed.items)
}

/// Describes the slot's volumes that nothing mounts and that are not on the host of the others.
fn left_behind(slot: &Slot, listed: &[Volume]) -> Vec<String> {
    let Some(own) = listed
        .iter()
        .find_map(|it| it.copy.as_ref().filter(|_| it.state == "in_use"))
    else {
        return Vec::new();
    };
    let unused = listed
        .iter()
        .filter(|it| it.state == "unused" && it.host_path.is_none());
    let describe = |it: &Volume| {
        let (name, other) = (&it.name, it.copy.as_ref().filter(|it| *it != own)?);
        Some(format!(
            "volume {name} is not mounted, and stays on {other}: before a version needs it, fetch it with weft migrate {} --to {own}",
            slot.path()
        ))
    };
    unused.filter_map(describe).collect()
}

#[derive(Debug, Args)]
pub(crate) struct Use {
    /// The replica, as namespace/application/service/N, where N is its number.
    #[arg(value_parser = slot)]
    slot: Slot,
    /// The copy, as weft get volumes names it.
    #[arg(long)]
    copy: CopyName,
    #[command(flatten)]
    once: IdempotencyArgs,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    common: Common,
}

impl Use {
    fn run(mut self) -> anyhow::Result<()> {
        let (slot, copy, leads) = (&self.slot, &self.copy, &self.common.leads);
        let request = MigrationRequest {
            slot: slot.to_string(),
            copy: Some(copy.to_string()),
            ..MigrationRequest::default()
        };
        let changed = start(leads, &request, self.once.key())?;
        self.wait.wait = true;
        match changed.changed {
            true => self.wait.for_move(leads, slot, &copy.cluster)?,
            false => self.wait.for_arrival(leads, slot, &copy.cluster)?,
        }
        self.common.write(&changed, |_| {
            format!("{slot} runs on the copy that was {copy}")
        })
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
        let changed: Changed = leads.ask(&ApiRequest::post(&path))?;
        let _progress = Progress::timed(format!("backing up {slot}"));
        let mut last = String::new();
        let volumes = poll(leads, &path, Some(self.timeout), |all: Vec<Volume>| {
            let note = all.iter().find_map(|it| it.backup_failure.as_ref());
            last = note
                .map(|it| format!("; its host last said: {it}"))
                .unwrap_or_default();
            Some(all).filter(|all| !all.iter().any(|it| it.awaits_backup))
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
                let why = format!("the backup of {slot} failed: {failure}");
                Err(WaitFailed(why)
                    .with_help([MessageCode::BackupFailed])
                    .into())
            }
            (None, None) => Err(WaitFailed(format!(
                "the backup of {slot} has not finished: weft get volumes shows the last one{last}"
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

/// Restores a slot, and waits until it runs.
pub(crate) fn restore(
    leads: &Leads,
    request: &MigrationRequest,
    key: Option<String>,
    wait: &Wait,
) -> anyhow::Result<Migration> {
    let slot: Slot = request.slot.parse()?;
    start(leads, request, key)?;
    let restored = await_copy(leads, &request.slot, wait.timeout)?
        .ok_or_else(|| WaitFailed(format!("{slot} was deleted meanwhile")))?;
    wait.for_move(leads, &slot, &restored.to.parse()?)?;
    let listed = volumes_of(leads, &slot).unwrap_or_default();
    for warning in left_behind(&slot, &listed) {
        eprintln!("warning: {warning}");
    }
    Ok(restored)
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
        self.wait.wait = true;
        let restored = restore(leads, &request, self.once.key(), &self.wait)?;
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
    const HEADER: &'static [&'static str] = &[
        "SLOT",
        "VOLUME",
        "CLUSTER",
        "SIZE",
        "STATE",
        "HOST PATH",
        "COPY",
        "LAST USE",
    ];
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
            or_dash(self.host_path.as_ref()),
            or_dash(self.copy.as_ref()),
            match self.used_ms {
                _ if self.state == "in_use" => "now".to_owned(),
                used_ms => or_dash(used_ms.map(moment).as_ref()),
            },
        ]
    }

    fn notes(&self) -> Vec<String> {
        let taken = self
            .backup_ms
            .map(|it| format!("was last backed up at {}", moment(it)));
        taken.into_iter().chain(
            self.backup_failure
                .as_ref()
                .map(|it| format!("failed its last backup: {it}")),
        )
            .filter(|_| self.state == "in_use")
            .chain(self.problem.clone())
            .chain((self.state == "diverged").then(|| {
                "has copies that may each have writes of their own: choose one with weft volume use, or delete one with weft volume delete --copy".to_owned()
            }))
            .map(|it| format!("volume {} of {} {it}", self.name, self.slot))
            .collect()
    }

    const WIDE_HEADER: &'static [&'static str] = &["NODE"];

    fn wide_row(&self) -> Vec<String> {
        vec![or_dash(self.node.as_ref())]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_restore_names_the_unmounted_volumes_that_it_leaves_on_another_host() {
        let listed = [
            ("data", "in_use", "fog/b"),
            ("data", "abandoned", "fog/a"),
            ("near", "unused", "fog/b"),
            ("logs", "unused", "fog/a"),
        ];
        let listed = listed.map(|(name, state, copy)| {
            from_value(json!({ "slot": "a/b/c#0", "name": name, "cluster": "fog", "state": state, "copy": copy, "keeps_slot": false })).unwrap()
        });
        let warnings = left_behind(&"a/b/c#0".parse().unwrap(), &listed);
        assert!(
            matches!(&warnings[..], [it] if it.contains("logs") && it.ends_with("a/b/c/0 --to fog/b")),
            "{warnings:?}"
        );
    }
}
