//! `weft top`.

use std::collections::BTreeSet;

use clap::Args;
use control_api::http::{List, NodeUsage, ServiceLoad};
use control_model::name::Name;

use crate::{
    client::{ApiRequest, Leads},
    show,
    user::Output,
};

#[derive(Debug, Args)]
pub(crate) struct Top {
    /// Only this application, or the members of this fleet.
    #[arg(value_name = "[NAMESPACE/]NAME")]
    name: Option<String>,
    /// List only this namespace.
    #[arg(short, long)]
    namespace: Option<Name>,
    /// List the nodes instead, with what their instances request and use.
    #[arg(long, conflicts_with_all = ["name", "namespace"])]
    nodes: bool,
    #[command(flatten)]
    leads: Leads,
    #[command(flatten)]
    output: Output,
}

impl Top {
    fn node_usage(&self) -> anyhow::Result<List<NodeUsage>> {
        let page = |offset: usize| {
            let path = format!("/v1/node-usage?limit=200&offset={offset}");
            self.leads.ask::<List<NodeUsage>>(&ApiRequest::get(&path))
        };
        let mut all = page(0)?;
        while all.items.len() < all.total.unwrap_or(0) as usize {
            let next = page(all.items.len())?;
            all.total = next.total.filter(|_| !next.items.is_empty());
            all.items.extend(next.items);
        }
        Ok(all)
    }

    pub(crate) fn run(self) -> anyhow::Result<()> {
        if self.nodes {
            return self
                .output
                .format
                .write(&self.node_usage()?, show::top_nodes);
        }
        let mut loads: List<ServiceLoad> = self.leads.ask(&ApiRequest::get("/v1/loads"))?;
        let prefix = self.namespace.map(|name| format!("{name}/"));
        if let Some(name) = &self.name {
            let name = super::get::application_name(name, prefix)?;
            let fleet = crate::applications::fleet::ask(&self.leads, &name.to_string());
            let members = fleet
                .into_iter()
                .flat_map(|it| it.sites)
                .map(|it| it.application);
            let names = BTreeSet::from_iter(members.chain([name.to_string()]));
            loads.items.retain(|it| {
                it.service
                    .rsplit_once('/')
                    .is_some_and(|it| names.contains(it.0))
            });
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
