//! `weft explain`.

use clap::Args;
use control_api::http::Explained;
use weft_explain::show::explain::{Detail, explained};

use crate::{
    applications::subject::Subject,
    client::ApiRequest,
    remedies::{known_codes, show_help},
    user::{Common, Format},
};

#[derive(Debug, Args)]
pub(crate) struct Explain {
    /// namespace/application/service, or namespace/application. -o wide adds the scores.
    #[arg(value_name = "NAME")]
    subject: Subject,
    #[command(flatten)]
    common: Common,
}

impl Explain {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let detail = match self.common.output {
            Format::Wide => Detail::Scores,
            _ => Detail::Sentences,
        };
        let path = format!("/v1/explain/{}", self.subject);
        let answer = self
            .common
            .leads
            .ask::<Explained>(&ApiRequest::get(&path))?;
        self.common.write(&answer, |it| explained(it, detail))?;
        if self.common.output.is_text() {
            show_help(answer.slots.iter().flat_map(|it| known_codes(&it.codes)));
        }
        Ok(())
    }
}
