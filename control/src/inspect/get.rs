//! `weft get`.

use std::{cmp::Reverse, collections::BTreeMap};

use anyhow::{Context, bail, ensure};
use clap::{Args, ValueEnum};
use control_api::http::{self, List};
use control_model::{
    goal,
    name::{AppName, Name},
};
use serde::{Serialize, de::DeserializeOwned};

use super::select::Select;
use crate::{
    client::{
        ApiRequest, Leads,
        watch::{self, Form},
    },
    remedies::show_help,
    show::{self, JudgedApplication, Listed, LoadedService},
    terminal,
    user::Format,
};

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
    #[value(alias = "link")]
    Links,
    #[value(alias = "partition")]
    Partitions,
    #[value(alias = "fleet")]
    Fleets,
}

/// The output formats of all commands, and one more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Output {
    Table,
    Wide,
    Json,
    Yaml,
    Goal,
}

/// Lists resources of one kind.
#[derive(Debug, Args)]
pub(crate) struct Get {
    /// The kind of resource to list.
    #[arg(value_enum, default_value = "applications")]
    kind: Kind,
    /// Only this application.
    #[arg(value_name = "[NAMESPACE/]NAME", conflicts_with = "watch")]
    name: Option<String>,
    /// List only this namespace.
    #[arg(short, long)]
    namespace: Option<Name>,
    /// Read the contacted lead's local state, which needs no leader but may be stale.
    #[arg(long)]
    stale: bool,
    /// Stream changes, failing over between leads; with -o json, print one API event per line.
    #[arg(short, long, conflicts_with_all = ["stale", "selector"])]
    watch: bool,
    /// With links: print the links seen in use, to replace `links: all` in a goal file.
    #[arg(long, conflicts_with_all = ["watch", "output", "selector"])]
    suggest: bool,
    #[command(flatten)]
    select: Select,
    #[command(flatten)]
    leads: Leads,
    /// The output format; goal prints one application as a goal file, and needs deployer access to its namespace.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Output,
}

/// The application `[NAMESPACE/]NAME`; `prefix` is that of `--namespace`, with its slash.
pub(super) fn application_name(name: &str, prefix: Option<String>) -> anyhow::Result<AppName> {
    let whole = match prefix {
        Some(prefix) => format!("{prefix}{}", name.strip_prefix(&prefix).unwrap_or(name)),
        None if name.contains('/') => name.to_owned(),
        None => format!("default/{name}"),
    };
    Ok(whole.parse()?)
}

impl Get {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        ensure!(
            !self.suggest || self.kind == Kind::Links,
            "--suggest is about links: use weft get links --suggest"
        );
        if self.output == Output::Goal {
            return self.goal();
        }
        match self.kind {
            Kind::Applications if self.watch || self.stale => {
                self.list::<http::Application>("applications")
            }
            Kind::Applications => self.applications(),
            // The load is in the leader's memory, outside the log that watches and stale reads show.
            Kind::Services if self.watch || self.stale => self.list::<http::Service>("services"),
            Kind::Services => self.services(),
            Kind::Bindings => self.list::<http::Binding>("bindings"),
            Kind::Clusters => self.list::<http::Cluster>("clusters"),
            Kind::Nodes => self.list::<http::Node>("nodes"),
            Kind::Migrations => self.list::<http::Migration>("migrations"),
            Kind::Volumes if self.watch => bail!("volumes cannot be watched: leave --watch out"),
            Kind::Volumes => self.list::<control_api::volume::Volume>("volumes"),
            Kind::Links if self.watch => bail!("links cannot be watched: leave --watch out"),
            Kind::Links => self.links(),
            Kind::Partitions if self.watch => {
                bail!("partitions cannot be watched: leave --watch out")
            }
            Kind::Partitions => self.partitions(),
            Kind::Fleets if self.watch || self.select.selector.is_some() => {
                bail!("fleets take neither --watch nor -l: use weft rollout status")
            }
            Kind::Fleets => self.list::<control_api::fleet::Fleet>("fleets"),
        }
    }

    fn format(&self) -> Format {
        match self.output {
            Output::Table => Format::Table,
            Output::Wide => Format::Wide,
            Output::Json => Format::Json,
            Output::Yaml | Output::Goal => Format::Yaml,
        }
    }

    fn application(&self) -> anyhow::Result<Option<AppName>> {
        let name = self.name.as_ref();
        name.map(|it| application_name(it, self.prefix()))
            .transpose()
    }

    fn goal(&self) -> anyhow::Result<()> {
        let name = self
            .application()?
            .filter(|_| matches!(self.kind, Kind::Applications | Kind::Fleets));
        let name =
            name.context("-o goal prints one application: use weft get application NAME -o goal")?;
        let path = format!("/v1/applications/{name}/goal?consistent={}", !self.stale);
        let http::StoredGoal { text, .. } = self.leads.ask(&ApiRequest::get(&path))?;
        // Exported Services have no program, and earlier versions had fewer checks.
        if let Err(errors) = goal::parse(&text) {
            eprintln!("warning: weft apply would refuse this goal: {errors}");
        }
        terminal::write(&text).map(drop)
    }

    fn list<T: Listed + Serialize + DeserializeOwned>(&self, kind: &str) -> anyhow::Result<()> {
        ensure!(
            self.namespace.is_none() || T::IS_NAMESPACED,
            "{kind} are not namespaced: omit --namespace"
        );
        if let Some(name) = self.name.as_ref().filter(|_| !T::IS_NAMESPACED) {
            bail!("{kind} belong to no application: leave {name} out");
        }
        if !self.watch {
            return self.write(self.fetch::<T>(kind, "")?);
        }
        let form = match self.format() {
            Format::Table => Form::Rows,
            Format::Wide => {
                bail!("--watch does not support -o wide: omit it, or use -o json")
            }
            Format::Json => Form::Lines,
            Format::Yaml => bail!("--watch does not support -o yaml: use -o json"),
        };
        watch::run::<T>(&self.leads, kind, form, self.prefix())
    }

    fn links(&self) -> anyhow::Result<()> {
        let mut found = self.fetch::<http::Link>("links", "")?;
        if !self.suggest {
            if matches!(self.format(), Format::Table) {
                found.items.retain(|it| it.used || !it.implied);
            }
            return self.write(found);
        }
        if let Some(warning) = found.warnings.first() {
            bail!("no links can be suggested: {warning}");
        }
        let application = self.application()?.map(|it| format!("{it}/"));
        let within = application.or(self.prefix()).unwrap_or_default();
        found.items.retain(|it| it.from.starts_with(&within));
        self.format().write(&found, show::suggested_links)
    }

    fn applications(&self) -> anyhow::Result<()> {
        let mut found = self.fetch::<JudgedApplication>("applications", "")?;
        let mut conditions = self.conditions(&mut found);
        for it in &mut found.items {
            let services = it.application.services.iter();
            let own = services.filter_map(|it| conditions.remove(it));
            // A job that has completed says little about the services beside it.
            it.condition = own.min_by_key(|it| (Reverse(it.severity), it.code == "completed"));
        }
        self.write(found)
    }

    /// The services' conditions by name. A failure is a warning of `list`.
    fn conditions<T>(&self, list: &mut List<T>) -> BTreeMap<String, http::Condition> {
        if list.items.is_empty() {
            return BTreeMap::new();
        }
        let found = self
            .leads
            .ask::<List<http::ServiceCondition>>(&ApiRequest::get("/v1/conditions"));
        if let Err(error) = &found {
            list.warnings
                .push(format!("failed to read the conditions: {error:#}"));
        }
        let all = found.into_iter().flat_map(|it| it.items);
        all.map(|it| (it.service.name.clone(), it.service))
            .collect()
    }

    /// Lists the services even if their load is not to be had.
    fn services(&self) -> anyhow::Result<()> {
        let mut found = self.fetch::<LoadedService>("services", "")?;
        if found.items.is_empty() {
            return self.write(found);
        }
        let mut conditions = self.conditions(&mut found);
        for it in &mut found.items {
            it.condition = conditions.remove(&it.service.name);
        }
        let loads = self
            .leads
            .ask::<List<http::ServiceLoad>>(&ApiRequest::get("/v1/loads"));
        match loads {
            Ok(loads) => {
                let by_name = loads.items.into_iter().map(|it| (it.service.clone(), it));
                let mut by_name: BTreeMap<_, _> = by_name.collect();
                for it in &mut found.items {
                    it.load = by_name.remove(&it.service.name);
                }
                found.warnings.extend(loads.warnings);
            }
            Err(error) => found
                .warnings
                .push(format!("failed to read the services' load: {error:#}")),
        }
        self.write(found)
    }

    /// A lead that runs out of time ends the list with a warning, so this asks for the rest.
    fn partitions(&self) -> anyhow::Result<()> {
        let mut found = self.fetch::<http::Partition>("partitions", "")?;
        while !found.warnings.is_empty()
            && let Some(last) = found.items.last()
        {
            let rest = self
                .fetch::<http::Partition>("partitions", &format!("&after={}", last.application))?;
            if rest.items.is_empty() {
                break;
            }
            found.items.extend(rest.items);
            found.warnings = rest.warnings;
        }
        self.write(found)
    }

    /// The beginning of the names within `--namespace`.
    fn prefix(&self) -> Option<String> {
        self.namespace.as_ref().map(|name| format!("{name}/"))
    }

    /// `more` has further parameters, each after an ampersand.
    fn fetch<T: DeserializeOwned>(&self, kind: &str, more: &str) -> anyhow::Result<List<T>> {
        let path = format!("/v1/{kind}?consistent={}{more}", !self.stale);
        self.leads.ask(&ApiRequest::get(&path))
    }

    fn write<T: Listed + Serialize + DeserializeOwned>(
        &self,
        mut found: List<T>,
    ) -> anyhow::Result<()> {
        if let Some(within) = self.prefix() {
            let is_within = |item: &T| item.row().first().is_some_and(|it| it.starts_with(&within));
            found.items.retain(is_within);
        }
        if let Some(name) = self.application()? {
            let (name, prefix) = (name.to_string(), format!("{name}/"));
            let is_own = |first: &String| *first == name || first.starts_with(&prefix);
            found
                .items
                .retain(|it| it.row().first().is_some_and(is_own));
            // Volumes outlast their application.
            if found.items.is_empty() {
                let all = self.fetch::<http::Application>("applications", "")?.items;
                ensure!(
                    all.iter().any(|it| it.name == name),
                    "there is no application {name}: see weft get applications"
                );
            }
        }
        if let Some(selection) = self.select.selection(&self.leads)? {
            found.items.retain(|it| match &it.clusters()[..] {
                [] => it.workloads().iter().any(|it| selection.has_workload(it)),
                clusters => clusters.iter().any(|it| selection.has_cluster(it)),
            });
        }
        let format = self.format();
        format.write(&found, |it| {
            match (format, self.select.folding(&self.leads, it.items.len())) {
                (Format::Wide, Some(folding)) => show::folded_wide_list(it, &folding),
                (Format::Wide, None) => show::wide_list(it),
                (_, Some(folding)) => show::folded_list(it, &folding),
                (_, None) => show::list(it),
            }
        })?;
        if format.is_text() {
            show_help(found.items.iter().filter_map(Listed::code));
        }
        Ok(())
    }
}
