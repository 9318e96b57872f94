//! `weft cluster join-string --uses` and `weft cluster join-strings`: one string for many clusters.

use clap::Args;
use control_api::http::{Changed, JoinStringRequest, ReusableJoinString};
use control_model::facts::stated::StatedFacts;
use serde_json::json;

use super::Invite;
use crate::{client::ApiRequest, show, user::Common};

pub(super) fn create(invite: &Invite, uses: u32, facts: StatedFacts) -> anyhow::Result<()> {
    let (name, join) = (&invite.name, invite.new_string()?);
    let in_force = facts.clone().with_safe_defaults();
    let minutes = invite.ttl_minutes;
    let request = JoinStringRequest {
        hash: join.hash(),
        minutes,
        uses,
        stated: facts.into(),
    };
    let path = format!("/v1/join-strings/{name}");
    let ask = ApiRequest::post(&path).json(&request)?;
    let register = || {
        invite.common.leads.ask::<Changed>(&ask)?;
        eprintln!("each of its clusters has {in_force}");
        Ok(())
    };
    let lifetime = match minutes % (24 * 60) {
        0 => format!("{}d", minutes / (24 * 60)),
        _ => format!("{minutes} minutes"),
    };
    let note = format!(
        "{uses} new clusters and {lifetime}; on each one's first host, run weft join STRING"
    );
    let fields = json!({ "name": name, "uses": uses });
    invite.deliver(&join.unnamed(), &note, fields, register)
}

/// Revokes the reusable string of that name, and withdraws the invitation of such a cluster at `path`.
pub(super) fn withdraw(invite: &Invite, path: &str) -> anyhow::Result<()> {
    let (name, common) = (&invite.name, &invite.common);
    let reusable = format!("/v1/join-strings/{name}");
    let revoked: Changed = common.leads.ask(&ApiRequest::delete(&reusable))?;
    if revoked.changed {
        common.leads.ask::<Changed>(&ApiRequest::delete(path))?;
        return common.write(&revoked, |_| {
            format!("revoked join string {name}; the clusters that have used it stay")
        });
    }
    invite.withdraw_at(path)
}

#[derive(Debug, Args)]
pub(crate) struct ListStrings {
    #[command(flatten)]
    common: Common,
}

impl ListStrings {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let ask = ApiRequest::get("/v1/join-strings");
        self.common.answer(&ask, show::list::<ReusableJoinString>)
    }
}
