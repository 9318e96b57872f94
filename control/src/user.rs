//! `weft get`, `explain`, `migrate` and `status`.

use ::http::Method;
use anyhow::{bail, ensure};
use clap::{Args, ValueEnum};
use control_api::http::{self, Changed, List, MigrationRequest};
use control_core::name::{Name, NameError, ServiceName, Slot};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    client::{ApiRequest, IdempotencyArgs, Leads},
    rollout::Wait,
    show::{self, Rows},
    terminal,
    watch::{self, Form},
};

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable text.
    Table,
    /// The same with more columns, where there are any.
    Wide,
    /// The API's JSON response.
    Json,
    /// The same in YAML.
    Yaml,
}

/// Connection and output options.
#[derive(Debug, Args)]
pub(crate) struct Common {
    #[command(flatten)]
    pub(crate) leads: Leads,
    /// The output format.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Format,
}

impl Common {
    /// Asks, and writes the answer as JSON, or as `text` makes it.
    pub(crate) fn answer<T: Serialize + DeserializeOwned>(
        &self,
        ask: &ApiRequest<'_>,
        text: impl FnOnce(&T) -> String,
    ) -> anyhow::Result<()> {
        self.write(&self.leads.ask(ask)?, text)
    }

    /// Writes an answer as JSON, or as `text` makes it.
    pub(crate) fn write<T: Serialize + DeserializeOwned>(
        &self,
        answer: &T,
        text: impl FnOnce(&T) -> String,
    ) -> anyhow::Result<()> {
        let text = match self.output {
            Format::Json => terminal::json(answer)?,
            Format::Yaml => terminal::yaml(answer)?,
            Format::Table | Format::Wide => {
                text(&terminal::for_display(&serde_json::to_vec(answer)?)?)
            }
        };
        terminal::write(&format!("{text}\n")).map(drop)
    }
}

/// The kind of resource to list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Kind {
    #[value(alias = "application", alias = "apps", alias = "app")]
    Applications,
    #[value(alias = "service", alias = "svc")]
    Services,
    #[value(alias = "binding")]
    Bindings,
    #[value(alias = "cluster")]
    Clusters,
    #[value(alias = "node")]
    Nodes,
    #[value(alias = "migration")]
    Migrations,
    #[value(alias = "volume")]
    Volumes,
}

/// Lists resources of one kind.
#[derive(Debug, Args)]
pub(crate) struct Get {
    /// The kind of resource to list.
    #[arg(value_enum, default_value = "applications")]
    kind: Kind,
    /// List only this namespace.
    #[arg(short, long)]
    namespace: Option<Name>,
    /// Read the contacted lead's local state, which needs no leader but may be stale.
    #[arg(long)]
    stale: bool,
    /// Stream changes, failing over between leads; with -o json, print one API event per line.
    #[arg(short, long, conflicts_with = "stale")]
    watch: bool,
    #[command(flatten)]
    common: Common,
}

impl Get {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self.kind {
            Kind::Applications => self.list::<http::Application>("applications"),
            Kind::Services => self.list::<http::Service>("services"),
            Kind::Bindings => self.list::<http::Binding>("bindings"),
            Kind::Clusters => self.list::<http::Cluster>("clusters"),
            Kind::Nodes => self.list::<http::Node>("nodes"),
            Kind::Migrations => self.list::<http::Migration>("migrations"),
            Kind::Volumes if self.watch => bail!("volumes cannot be watched: leave --watch out"),
            Kind::Volumes => self.list::<control_api::volume::Volume>("volumes"),
        }
    }

    fn list<T: Rows + Serialize + DeserializeOwned>(&self, kind: &str) -> anyhow::Result<()> {
        let within = self.namespace.as_ref().map(|name| format!("{name}/"));
        ensure!(
            within.is_none() || T::IS_NAMESPACED,
            "{kind} are in no namespace: leave --namespace out"
        );
        if self.watch {
            let form = match self.common.output {
                Format::Table => Form::Rows,
                Format::Wide => {
                    bail!("--watch shows the usual columns: leave -o wide out, or take -o json")
                }
                Format::Json => Form::Lines,
                Format::Yaml => bail!("what changes is told in lines: --watch takes -o json"),
            };
            return watch::run::<T>(&self.common.leads, kind, form, within);
        }
        let path = format!("/v1/{kind}?consistent={}", !self.stale);
        let mut found: List<T> = self.common.leads.ask(&ApiRequest::get(&path))?;
        if let Some(within) = within {
            let is_within = |item: &T| item.row().first().is_some_and(|it| it.starts_with(&within));
            found.items.retain(is_within);
        }
        match self.common.output {
            Format::Wide => self.common.write(&found, show::wide_list::<T>),
            _ => self.common.write(&found, show::list::<T>),
        }
    }
}

/// Explains a service's placement.
#[derive(Debug, Args)]
pub(crate) struct Explain {
    /// namespace/application/service.
    service: ServiceName,
    #[command(flatten)]
    common: Common,
}

impl Explain {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let path = format!("/v1/explain/{}", self.service);
        self.common.answer(&ApiRequest::get(&path), show::explained)
    }
}

/// Moves a slot to another cluster.
#[derive(Debug, Args)]
pub(crate) struct Migrate {
    /// namespace/application/service/N, N being the slot's number.
    #[arg(value_parser = slot)]
    slot: Slot,
    /// The destination cluster.
    #[arg(long, value_name = "CLUSTER")]
    to: Name,
    /// Move it although its volumes stay behind. It takes the copies that are in the destination, or starts empty.
    #[arg(long)]
    abandon_data: bool,
    #[command(flatten)]
    once: IdempotencyArgs,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    common: Common,
}

impl Migrate {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let request = MigrationRequest {
            slot: self.slot.to_string(),
            to: self.to.to_string(),
            abandon_data: self.abandon_data,
        };
        let ask = ApiRequest {
            method: Method::POST,
            body: serde_json::to_vec(&request)?.into(),
            key: self.once.key(),
            ..ApiRequest::get("/v1/migrations")
        };
        let text = |_: &Changed| format!("{} moves to {}: weft get migrations", self.slot, self.to);
        self.common.answer(&ask, text)?;
        self.wait.for_move(&self.common.leads, &self.slot, &self.to)
    }
}

/// Reads `a/b/c/0`, or `a/b/c#0` as the API writes it.
pub(crate) fn slot(text: &str) -> Result<Slot, NameError> {
    match text.rsplit_once('/') {
        Some((service, number)) if service.matches('/').count() == 2 => {
            format!("{service}#{number}").parse()
        }
        _ => text.parse(),
    }
}

/// Shows the status of the leads.
#[derive(Debug, Args)]
pub(crate) struct Status {
    #[command(flatten)]
    common: Common,
}

impl Status {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        self.common
            .answer(&ApiRequest::get("/v1/status"), show::status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_may_be_written_as_a_path() {
        for text in ["a/b/c/0", "a/b/c#0"] {
            assert_eq!(slot(text).map(String::from), Ok("a/b/c#0".to_owned()));
        }
        for text in ["a/b/c", "a/b/0", "a/b/c/x", "a/b/c/d/0", "a/../c/0"] {
            assert!(slot(text).is_err(), "{text}");
        }
    }
}
