//! `weft lead`: runs a lead or changes the group's membership.

use std::time::Duration;

use ::http::Method;
use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use control_api::http::{Changed, Drained, Lead as Shown, LeadAdded, LeadRequest, List};
use control_model::name::Name;
use netmanager_api::dial::HostPort;

use crate::{
    admin::backup::Recover,
    client::{ApiRequest, settled},
    daemon, show,
    user::Common,
};

/// Polling interval while a lead catches up.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Runs a lead or changes the group's membership.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct Lead {
    #[command(subcommand)]
    change: Option<Change>,
    #[command(flatten)]
    run: Option<daemon::Daemon>,
}

#[derive(Debug, Subcommand)]
enum Change {
    /// Lists the leads with their roles and reachability.
    List(ListLeads),
    /// Adds a lead, which becomes a voting member once it has caught up.
    Add(Add),
    /// Removes a lead from the group; a leader hands over first.
    Remove(Remove),
    /// Replaces a lead; the old one leaves once the new one votes.
    Replace(Replace),
    /// Transfers leadership away from a lead, so that it can be stopped.
    Drain(Drain),
    /// Turns one stopped lead into a single-member group after a majority of the leads is permanently lost.
    Recover(Recover),
    /// Ends the report of lost history in weft diagnose, once you have repeated the lost changes.
    AcknowledgeLoss(Common),
}

impl Lead {
    /// Whether this is the daemon.
    pub(crate) fn is_daemon(&self) -> bool {
        self.change.is_none()
    }

    pub(crate) fn run(self) -> anyhow::Result<()> {
        match (self.change, self.run) {
            (Some(Change::List(list)), _) => list.run(),
            (Some(Change::Add(add)), _) => add.run(),
            (Some(Change::Remove(remove)), _) => remove.run(),
            (Some(Change::Replace(replace)), _) => replace.run(),
            (Some(Change::Drain(drain)), _) => drain.run(),
            (Some(Change::Recover(recover)), _) => recover.run(),
            (Some(Change::AcknowledgeLoss(common)), _) => acknowledge_loss(&common),
            (None, Some(run)) => run.run(),
            (None, None) => anyhow::bail!("missing subcommand or options: see weft lead --help"),
        }
    }
}

fn acknowledge_loss(common: &Common) -> anyhow::Result<()> {
    let request = ApiRequest::new(Method::DELETE, "/v1/lost-history");
    common.answer(&request, |it: &Changed| match it.changed {
        true => "acknowledged the loss of history".to_owned(),
        false => "there is no loss of history to acknowledge".to_owned(),
    })
}

#[derive(Debug, Args)]
struct ListLeads {
    /// Read the contacted lead's local state, which needs no leader but may be stale.
    #[arg(long)]
    stale: bool,
    #[command(flatten)]
    common: Common,
}

impl ListLeads {
    fn run(self) -> anyhow::Result<()> {
        let path = format!("/v1/leads?consistent={}", !self.stale);
        self.common
            .answer(&ApiRequest::get(&path), show::list::<Shown>)
    }
}

#[derive(Debug, Args)]
struct Add {
    /// The new lead's name, as in its certificate.
    name: Name,
    /// The address at which the other leads reach the new one (its --advertise).
    #[arg(long, value_name = "HOST:PORT")]
    address: HostPort,
    /// Wait up to this long until the lead is a voting member.
    #[arg(long, value_name = "TIME", value_parser = daemon::duration)]
    wait: Option<Duration>,
    #[command(flatten)]
    common: Common,
}

impl Add {
    fn run(self) -> anyhow::Result<()> {
        let request = LeadRequest {
            name: self.name.into(),
            address: self.address,
            replaces: None,
        };
        admit(&self.common, &request, self.wait)
    }
}

#[derive(Debug, Args)]
struct Replace {
    /// The lead to remove; it need not be reachable.
    name: Name,
    /// The new lead's name; it may reuse the old name and is still a new member.
    #[arg(long, value_name = "NAME")]
    with: Name,
    /// The address at which the other leads reach the new one (its --advertise).
    #[arg(long, value_name = "HOST:PORT")]
    address: HostPort,
    /// Wait up to this long until the new lead votes and the old one has left.
    #[arg(long, value_name = "TIME", value_parser = daemon::duration)]
    wait: Option<Duration>,
    #[command(flatten)]
    common: Common,
}

impl Replace {
    fn run(self) -> anyhow::Result<()> {
        let request = LeadRequest {
            name: self.with.into(),
            address: self.address,
            replaces: Some(self.name.into()),
        };
        admit(&self.common, &request, self.wait)
    }
}

fn admit(common: &Common, request: &LeadRequest, wait: Option<Duration>) -> anyhow::Result<()> {
    let ask = ApiRequest::post("/v1/leads").json(request)?;
    let added: LeadAdded = common.leads.ask(&ask)?;
    let Some(wait) = wait else {
        return common.write(&added, show::lead_added);
    };
    let end = std::time::Instant::now() + wait;
    loop {
        let list: List<Shown> = common.leads.ask(&ApiRequest::get("/v1/leads"))?;
        if settled(&list.items, added.id) {
            let text =
                |_: &LeadAdded| format!("lead {} is a voting member (ID {})", added.name, added.id);
            return common.write(&added, text);
        }
        ensure!(
            std::time::Instant::now() < end,
            "lead {} is not a voting member after {wait:?}: check that it is running; {}",
            added.name,
            show::lead_added(&added)
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[derive(Debug, Args)]
struct Remove {
    /// The lead to remove; it need not be reachable.
    name: Name,
    #[command(flatten)]
    common: Common,
}

impl Remove {
    fn run(self) -> anyhow::Result<()> {
        let path = format!("/v1/leads/{}", self.name);
        let ask = ApiRequest::delete(&path);
        let leads = &self.common.leads;
        let changed: Changed = leads.ask(&ask)?;
        let name = &self.name;
        let left = leads.ask::<List<Shown>>(&ApiRequest::get("/v1/leads"));
        let text = match left {
            Ok(left) if left.items.iter().all(|it| it.name != name.as_str()) => {
                format!("lead {name} is removed: its --data directory is no longer needed")
            }
            // A replacement of the same name was pending.
            Ok(_) => format!(
                "the newer of the two leads named {name} is removed; keep the data of the older one"
            ),
            Err(_) => format!(
                "lead {name} is removed: its --data directory is no longer needed unless weft lead list names it"
            ),
        };
        self.common.write(&changed, |_| text)
    }
}

#[derive(Debug, Args)]
struct Drain {
    /// The lead to drain; defaults to the current leader.
    name: Option<Name>,
    #[command(flatten)]
    common: Common,
}

impl Drain {
    fn run(self) -> anyhow::Result<()> {
        let path = match &self.name {
            Some(name) => format!("/v1/leads/{name}/drain"),
            None => "/v1/leads/drain".to_owned(),
        };
        let ask = ApiRequest::post(&path);
        let text = |drained: &Drained| format!("lead {} is the leader", drained.leader);
        let answer = self.common.answer(&ask, text);
        answer.context("no other lead has taken over the leadership")
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::{Cli, Command};

    #[test]
    fn a_lead_is_run_by_its_options_and_changed_by_its_subcommands() {
        let run = [
            "weft",
            "lead",
            "--name",
            "a",
            "--data",
            "d",
            "--credentials",
            "c",
            "--listen",
            "127.0.0.1:1",
        ];
        let add = [
            "weft",
            "lead",
            "add",
            "d",
            "--address",
            "127.0.0.1:2",
            "--lead",
            "127.0.0.1:1",
            "--credentials",
            "c",
        ];
        for (arguments, is_daemon) in [(&run[..], true), (&add[..], false)] {
            let Command::Lead(lead) = Cli::parse_from(arguments).command else {
                panic!("{arguments:?} is about a lead");
            };
            assert_eq!(lead.is_daemon(), is_daemon, "{arguments:?}");
        }
        assert!(Cli::try_parse_from(["weft", "lead", "--name", "a"]).is_err());
    }
}
