//! `weft status`.

use clap::Args;

use super::select::known_clusters;
use crate::{client::ApiRequest, show, user::Common};

/// Shows the status of the leads.
#[derive(Debug, Args)]
pub(crate) struct Status {
    /// In a large mesh, list each cluster that is not ready instead of folding those that are alike.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    common: Common,
}

impl Status {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let (common, ask) = (&self.common, ApiRequest::get("/v1/status"));
        if !common.output.is_text() {
            return common.answer(&ask, show::status);
        }
        let mesh = (common.leads.ask(&ask)?, known_clusters(&common.leads));
        match self.all {
            true => common.write(&mesh, show::whole_status),
            false => common.write(&mesh, show::folded_status),
        }
    }
}
