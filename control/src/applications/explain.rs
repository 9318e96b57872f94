//! `weft explain`.

use clap::Args;
use control_api::http::Explained;
use weft_explain::show::explain::{Detail, explained};

use crate::{
    applications::subject::Subject,
    client::{ApiRequest, lacking},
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
        let text = |answer: &Explained| explained(answer, detail);
        let shown = self.common.answer(&ApiRequest::get(&path), text);
        shown.map_err(lacking(
            "explaining a whole application (it explains one service)",
        ))
    }
}
