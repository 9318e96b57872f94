//! `weft top`.

use clap::Args;
use control_api::http::{List, ServiceLoad};
use control_model::name::Name;

use crate::{
    client::{ApiRequest, Leads, lacking},
    show,
    user::Output,
};

#[derive(Debug, Args)]
pub(crate) struct Top {
    /// Only this application.
    #[arg(value_name = "[NAMESPACE/]NAME")]
    name: Option<String>,
    /// List only this namespace.
    #[arg(short, long)]
    namespace: Option<Name>,
    #[command(flatten)]
    leads: Leads,
    #[command(flatten)]
    output: Output,
}

impl Top {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let loads = self.leads.ask(&ApiRequest::get("/v1/loads"));
        let mut loads: List<ServiceLoad> = loads.map_err(lacking("weft top"))?;
        let prefix = self.namespace.map(|name| format!("{name}/"));
        if let Some(name) = &self.name {
            let name = super::get::application_name(name, prefix)?;
            let prefix = format!("{name}/");
            loads.items.retain(|it| it.service.starts_with(&prefix));
            anyhow::ensure!(
                !loads.items.is_empty(),
                "there is no application {name}: see weft get applications"
            );
        } else if let Some(prefix) = prefix {
            loads.items.retain(|it| it.service.starts_with(&prefix));
        }
        self.output.format.write(&loads, show::top)
    }
}
