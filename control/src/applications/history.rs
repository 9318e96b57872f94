//! `weft history` and `weft rollback`.

use clap::Args;
use control_api::{
    fleet::{FleetAction, FleetRequest},
    http::{Changed, List, Move},
    rollout::{RollbackRequest, Scaling, ServiceRevision},
};
use control_model::name::{AppName, ServiceName};
use serde::{Deserialize, Serialize};

use crate::{
    applications::{fleet::Step, rollout::Wait, subject::Subject},
    client::{ApiRequest, IdempotencyArgs},
    show::{self, Rows},
    user::Common,
};

/// Characters of a command in the table.
const COMMAND_WIDTH: usize = 60;
/// `sha256:` and twelve digits, as Docker shortens it.
const DIGEST_WIDTH: usize = 19;

#[derive(Debug, Args)]
pub(crate) struct History {
    /// namespace/application/service, namespace/application, or namespace/fleet.
    #[arg(value_name = "NAME")]
    subject: Subject,
    #[command(flatten)]
    common: Common,
}

impl History {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        self.of_application().or_else(|error| {
            let fleet = super::fleet::whole_instead(&self.common.leads, &self.subject, error)?;
            self.common
                .write(&fleet, |it| show::fleet::revisions(it, usize::MAX))
        })
    }

    fn of_application(&self) -> anyhow::Result<()> {
        match &self.subject {
            Subject::Application(application) => {
                let mut moves = self.moves(application)?;
                let scalings = self.scalings(application, &mut moves.warnings);
                if moves.items.is_empty() && scalings.as_ref().is_some_and(Vec::is_empty) {
                    eprintln!(
                        "note: an application's history has its moves and scaling; for versions, name one of its services, or a member's fleet"
                    );
                }
                self.common.write(
                    &ApplicationHistory { moves, scalings },
                    ApplicationHistory::text,
                )
            }
            Subject::Service(service) => {
                self.common.write(&self.of(service)?, ServiceHistory::text)
            }
        }
    }

    fn moves(&self, application: &AppName) -> anyhow::Result<List<Move>> {
        let path = format!("/v1/moves/{application}");
        self.common.leads.ask(&ApiRequest::get(&path))
    }

    /// `None`, with a warning, if the lead does not give them.
    fn scalings(&self, application: &AppName, warnings: &mut Vec<String>) -> Option<Vec<Scaling>> {
        let path = format!("/v1/scalings/{application}");
        let answer = self
            .common
            .leads
            .ask::<List<Scaling>>(&ApiRequest::get(&path));
        let warn = |error| warnings.push(format!("failed to read the scaling history: {error:#}"));
        answer.map(|it| it.items).map_err(warn).ok()
    }

    /// Has the versions even if the moves are not to be had.
    fn of(&self, service: &ServiceName) -> anyhow::Result<ServiceHistory> {
        let path = format!("/v1/history/{service}");
        let mut versions: List<ServiceRevision> = self.common.leads.ask(&ApiRequest::get(&path))?;
        let moves = match self.moves(&service.app()) {
            Ok(mut moves) => {
                let slots = format!("{service}#");
                moves.items.retain(|it| it.slot.starts_with(&slots));
                versions.warnings.extend(moves.warnings);
                Some(moves.items)
            }
            Err(error) => {
                versions
                    .warnings
                    .push(format!("failed to read the migration history: {error:#}"));
                None
            }
        };
        let mut scalings = self.scalings(&service.app(), &mut versions.warnings);
        if let Some(scalings) = &mut scalings {
            scalings.retain(|it| it.service == service.to_string());
        }
        Ok(ServiceHistory {
            versions,
            moves,
            scalings,
        })
    }
}

/// The list of an application's moves, with its scaling as a further field.
#[derive(Debug, Serialize, Deserialize)]
struct ApplicationHistory {
    #[serde(flatten)]
    moves: List<Move>,
    scalings: Option<Vec<Scaling>>,
}

impl ApplicationHistory {
    fn text(&self) -> String {
        let scalings = further_table(self.scalings.as_deref());
        let List {
            items,
            warnings,
            stale,
            ..
        } = &self.moves;
        match items.is_empty() && warnings.is_empty() && !stale && !scalings.is_empty() {
            true => scalings.trim_start_matches('\n').to_owned(),
            false => show::list(&self.moves) + &scalings,
        }
    }
}

/// A table that follows another; nothing without rows.
fn further_table<T: Rows>(items: Option<&[T]>) -> String {
    match items {
        None | Some([]) => String::new(),
        Some(items) => format!("\n\n{}", show::rows(items)),
    }
}

/// The list of a service's versions, with its moves and scaling as further fields.
#[derive(Debug, Serialize, Deserialize)]
struct ServiceHistory {
    #[serde(flatten)]
    versions: List<ServiceRevision>,
    /// `None` if the lead did not give them.
    moves: Option<Vec<Move>>,
    scalings: Option<Vec<Scaling>>,
}

impl ServiceHistory {
    fn text(&self) -> String {
        show::list(&self.versions)
            + &further_table(self.moves.as_deref())
            + &further_table(self.scalings.as_deref())
    }
}

impl Rows for Scaling {
    const HEADER: &'static [&'static str] = &["SCALED", "SERVICE", "FROM", "TO", "CAUSE"];

    fn row(&self) -> Vec<String> {
        let load = self.load_percent.map(|it| format!(", at {it}% of target"));
        vec![
            weft_explain::show::units::moment(self.at_ms),
            self.service.clone(),
            self.from.to_string(),
            self.to.to_string(),
            self.cause.text.clone() + &load.unwrap_or_default(),
        ]
    }
}

impl Rows for ServiceRevision {
    const HEADER: &'static [&'static str] =
        &["REVISION", "STATE", "SINCE", "CHANGES", "RUNS", "DIGEST"];

    fn row(&self) -> Vec<String> {
        let words: Vec<_> = self
            .image
            .iter()
            .chain(&self.command)
            .flat_map(|it| it.split_whitespace())
            .collect();
        let mut runs = words.join(" ");
        if let Some((end, _)) = runs.char_indices().nth(COMMAND_WIDTH) {
            runs.replace_range(end.., "...");
        }
        vec![
            self.revision.to_string(),
            self.state.clone(),
            self.since_ms
                .map_or_else(|| "-".to_owned(), weft_explain::show::units::moment),
            self.changes.join(" "),
            runs,
            show::or_dash(
                self.digest
                    .as_ref()
                    .map(|it| it.get(..DIGEST_WIDTH).unwrap_or(it)),
            ),
        ]
    }

    fn notes(&self) -> Vec<String> {
        let note = |failure| format!("revision {} failed: {failure}", self.revision);
        self.failure.iter().map(note).collect()
    }
}

#[derive(Debug, Args)]
pub(crate) struct Rollback {
    /// namespace/application/service, or namespace/fleet.
    #[arg(value_name = "SERVICE")]
    subject: Subject,
    /// A revision that weft history or weft rollout status lists; by default the last other one that worked.
    #[arg(long, value_name = "N")]
    to_revision: Option<u64>,
    #[command(flatten)]
    once: IdempotencyArgs,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    common: Common,
}

impl Rollback {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let service = match self.subject {
            Subject::Service(service) => service,
            Subject::Application(fleet) => {
                let step = Step {
                    fleet,
                    once: self.once,
                    wait: self.wait,
                    common: self.common,
                };
                return step.run(&FleetRequest {
                    revision: self.to_revision,
                    ..FleetAction::Rollback.into()
                });
            }
        };
        let path = format!("/v1/services/{service}/rollback");
        let request = RollbackRequest {
            revision: self.to_revision,
        };
        let ask = ApiRequest::post(&path)
            .json(&request)?
            .keyed(self.once.key());
        let text = |changed: &Changed| match changed.changed {
            true => format!(
                "{service} is rolling back to an earlier version; the next weft apply overrides this"
            ),
            false => format!("{service} has that version already"),
        };
        self.common.answer(&ask, text)?;
        self.wait
            .for_applications(&self.common.leads, vec![service.app().to_string()])
    }
}
