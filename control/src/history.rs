//! `weft history` and `weft rollback`.

use ::http::Method;
use clap::Args;
use control_api::{
    http::Changed,
    rollout::{RollbackRequest, ServiceRevision},
};
use control_core::name::ServiceName;

use crate::{
    client::{ApiRequest, IdempotencyArgs},
    rollout::Wait,
    show::{self, Rows},
    user::Common,
};

/// Characters of a command in the table.
const COMMAND_WIDTH: usize = 60;
/// `sha256:` and twelve digits, as Docker shortens it.
const DIGEST_WIDTH: usize = 19;

#[derive(Debug, Args)]
pub(crate) struct History {
    /// namespace/application/service.
    service: ServiceName,
    #[command(flatten)]
    common: Common,
}

impl History {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let path = format!("/v1/history/{}", self.service);
        self.common
            .answer(&ApiRequest::get(&path), show::list::<ServiceRevision>)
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
            self.since_ms.map_or_else(|| "-".to_owned(), show::moment),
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
    /// namespace/application/service.
    service: ServiceName,
    /// A revision that weft history lists; by default the last other one that worked.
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
        let service = &self.service;
        let path = format!("/v1/services/{service}/rollback");
        let request = RollbackRequest {
            revision: self.to_revision,
        };
        let ask = ApiRequest {
            method: Method::POST,
            body: serde_json::to_vec(&request)?.into(),
            key: self.once.key(),
            ..ApiRequest::get(&path)
        };
        let text = |changed: &Changed| match changed.changed {
            true => format!(
                "{service} goes back to an earlier version, until weft apply says otherwise"
            ),
            false => format!("{service} has that version already"),
        };
        self.common.answer(&ask, text)?;
        self.wait
            .for_applications(&self.common.leads, vec![service.app().to_string()])
    }
}
