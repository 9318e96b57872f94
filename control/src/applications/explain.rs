//! `weft explain`.

use std::fmt::Display;

use clap::Args;
use control_api::{
    fleet::{Fleet, FleetSite},
    http::Explained,
};
use weft_explain::show::explain::{Detail, explained};

use crate::{
    applications::{fleet, subject::Subject},
    client::ApiRequest,
    remedies::{known_codes, show_help},
    show,
    user::{Common, Format},
};

#[derive(Debug, Args)]
pub(crate) struct Explain {
    /// namespace/application/service, namespace/application, or namespace/fleet. -o wide adds the scores.
    #[arg(value_name = "NAME")]
    subject: Subject,
    #[command(flatten)]
    common: Common,
}

impl Explain {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let answer = match self.ask(&self.subject) {
            Ok(answer) => answer,
            Err(error) => {
                return self.of_fleet(&fleet::whole_instead(
                    &self.common.leads,
                    &self.subject,
                    error,
                )?);
            }
        };
        self.common.write(&answer, |it| self.text(it))?;
        self.help(&answer);
        Ok(())
    }

    fn ask(&self, subject: &impl Display) -> anyhow::Result<Explained> {
        self.common
            .leads
            .ask(&ApiRequest::get(&format!("/v1/explain/{subject}")))
    }

    fn text(&self, answer: &Explained) -> String {
        match self.common.output {
            Format::Wide => explained(answer, Detail::Scores),
            _ => explained(answer, Detail::Sentences),
        }
    }

    fn help(&self, answer: &Explained) {
        if self.common.output.is_text() {
            show_help(answer.slots.iter().flat_map(|it| known_codes(&it.codes)));
        }
    }

    /// Shows what each site waits for, and explains the first member that is not ready.
    fn of_fleet(&self, fleet: &Fleet) -> anyhow::Result<()> {
        let is_stuck =
            |it: &&FleetSite| it.revision.is_some() && ["starting", "failed"].contains(&&*it.state);
        let member = fleet
            .sites
            .iter()
            .find(is_stuck)
            .map(|it| self.ask(&it.application));
        let member = member.transpose()?;
        self.common.write(fleet, |it| {
            let member = member.as_ref().map(|it| format!("\n\n{}", self.text(it)));
            show::fleet::folded_status(it) + &member.unwrap_or_default()
        })?;
        member.iter().for_each(|it| self.help(it));
        Ok(())
    }
}
