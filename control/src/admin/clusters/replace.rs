//! `weft cluster replace`: a new machine takes a dead one's name, and gets its volumes from their backups.

use std::{
    collections::BTreeSet,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::ensure;
use clap::Args;
use control_api::{
    http::{Cluster, List, MigrationRequest},
    volume::Volume,
};
use control_model::text::listed;
use weft_explain::show::units::counted;

use super::Invite;
use crate::{
    applications::{
        rollout::{Wait, WaitFailed},
        volume::restore,
    },
    client::{ApiRequest, Refused},
    terminal::Progress,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time in which a host that has joined lists its volumes.
const LISTING_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
#[command(mut_arg("withdraw", |it| it.hide(true)))]
pub(crate) struct Replace {
    #[command(flatten)]
    invite: Invite,
}

impl Replace {
    fn is_ready(&self) -> anyhow::Result<bool> {
        let name = self.invite.name.as_str();
        let all: List<Cluster> = self
            .invite
            .common
            .leads
            .ask(&ApiRequest::get("/v1/clusters?consistent=true"))?;
        let Some(cluster) = all.items.iter().find(|it| it.name == name) else {
            anyhow::bail!("there is no cluster {name}: see weft get clusters");
        };
        Ok(cluster.state == "ready")
    }

    /// The volumes that hold their slots in the cluster.
    fn volumes(&self) -> anyhow::Result<Vec<Volume>> {
        let mut all: List<Volume> = self
            .invite
            .common
            .leads
            .ask(&ApiRequest::get("/v1/volumes?consistent=true"))?;
        all.items.retain(|it| {
            it.cluster == self.invite.name.as_str() && ["in_use", "missing"].contains(&&*it.state)
        });
        Ok(all.items)
    }

    /// Returns false if the time has run out.
    fn wait(
        what: &str,
        limit: Duration,
        is_done: impl Fn() -> anyhow::Result<bool>,
    ) -> anyhow::Result<bool> {
        let (_progress, started) = (Progress::timed(what.to_owned()), Instant::now());
        while started.elapsed() < limit {
            match is_done() {
                Ok(true) => return Ok(true),
                Err(error) if error.is::<Refused>() => return Err(error),
                _ => sleep(POLL_INTERVAL),
            }
        }
        Ok(false)
    }

    fn await_machine(&self) -> anyhow::Result<()> {
        let (invite, join) = (&self.invite, self.invite.new_string()?);
        let path = format!("/v1/clusters/{}/invitation", invite.name);
        let usage = "run weft join STRING on the new machine";
        invite.hand_out(
            &path,
            (join.hash(), None),
            (&join.to_string(), usage),
            || Ok(()),
        )?;
        let limit = Duration::from_secs(60 * invite.ttl_minutes);
        match Self::wait("waiting for the new machine", limit, || self.is_ready())? {
            true => Ok(()),
            false => Err(WaitFailed(
                "no machine has joined in time: repeat the command for a new string".to_owned(),
            )
            .into()),
        }
    }

    pub(super) fn run(self) -> anyhow::Result<()> {
        let (name, leads) = (&self.invite.name, &self.invite.common.leads);
        ensure!(
            !self.invite.withdraw,
            "use weft cluster join-string {name} --withdraw"
        );
        if !self.is_ready()? {
            self.await_machine()?;
        }
        let is_listed =
            |it: &Volume| it.state == "missing" || it.host_path.is_some() || it.bytes.is_some();
        let is_settled = || Ok(self.volumes()?.iter().all(is_listed));
        Self::wait(
            "waiting for the list of its volumes",
            LISTING_TIMEOUT,
            is_settled,
        )?;
        let (mut tried, mut failed) = (BTreeSet::new(), Vec::new());
        // One restore brings the volumes of all slots that share them.
        while let Some(it) = self
            .volumes()?
            .into_iter()
            .find(|it| it.state == "missing" && !tried.contains(&it.slot))
        {
            let request = MigrationRequest {
                slot: it.slot.clone(),
                to: name.to_string(),
                snapshot: Some("latest".to_owned()),
                ..MigrationRequest::default()
            };
            if let Err(error) = restore(leads, &request, None, &Wait::until_ready(None)) {
                eprintln!("error: {}: {error:#}", it.slot);
                failed.push(it.slot.clone());
            }
            tried.insert(it.slot);
        }
        let unknown = self
            .volumes()?
            .into_iter()
            .filter(|it| !is_listed(it) && !tried.contains(&it.slot));
        failed.extend(unknown.map(|it| it.slot));
        if !failed.is_empty() {
            let slots = listed(failed.iter().map(String::as_str));
            return Err(WaitFailed(format!(
                "these are without their data: {slots}; weft explain says what each needs"
            ))
            .into());
        }
        eprintln!(
            "cluster {name} is ready, with {} restored",
            counted(tried.len(), "slot")
        );
        Ok(())
    }
}
