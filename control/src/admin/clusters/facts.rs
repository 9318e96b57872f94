//! `weft cluster set` and `weft cluster join-string`: the facts of a cluster that an admin states.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    io::{IsTerminal, stdin},
};

use anyhow::ensure;
use clap::Args;
use control_api::{
    fleet::{ValuesRequest, ValuesResult},
    http::{Lead, List, Stated, StatementRequest, StatementResult},
    join::LeadJoinString,
};
use control_model::{
    catalogue::MessageCode,
    facts::stated::{Fact, StatedFacts},
    goal::Tier,
    name::Name,
};
use control_state::clusters::MAX_CLUSTERS;
use weft_explain::show::units::counted;

use super::{Invite, reusable, some_of};
use crate::{
    admin::as_lead::{AsLead, check_routable},
    client::{ApiRequest, codes_of},
    user::Common,
};

#[derive(Debug, Args)]
struct FactArgs {
    /// The only namespaces whose instances and secrets the cluster gets, as in shop,logs; '' is none.
    #[arg(long, value_name = "NAMES", value_parser = namespaces)]
    namespaces: Option<BTreeSet<Name>>,
    /// The cluster's region, whatever its agent reports.
    #[arg(long, value_name = "REGION")]
    region: Option<String>,
    /// The cluster's tier, whatever its agent reports: cloud, fog or edge.
    #[arg(long, value_name = "TIER", value_parser = tier)]
    tier: Option<Tier>,
    /// All the cluster's labels, whatever its agent reports, as in site=shop,gpu=no; '' is none.
    #[arg(long, value_name = "LABELS", value_parser = labels)]
    labels: Option<BTreeMap<String, String>>,
    /// The namespaces in which a Kubernetes cluster may export Services and keep goals, as in shop,logs; '*' is all.
    #[arg(long, value_name = "NAMES", value_parser = shared)]
    share: Option<BTreeSet<String>>,
}

fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|it| !it.is_empty())
}

fn namespaces(text: &str) -> anyhow::Result<BTreeSet<Name>> {
    items(text).map(|it| Ok(it.parse()?)).collect()
}

fn shared(text: &str) -> Result<BTreeSet<String>, Infallible> {
    Ok(items(text).map(str::to_owned).collect())
}

fn labels(text: &str) -> Result<BTreeMap<String, String>, String> {
    let mut labels = BTreeMap::new();
    for item in items(text) {
        let (key, value) = item
            .split_once('=')
            .ok_or_else(|| format!("{item:?} has no value: write KEY=VALUE"))?;
        if labels
            .insert(key.trim().to_owned(), value.trim().to_owned())
            .is_some()
        {
            return Err(format!("{key:?} comes twice: give each key once"));
        }
    }
    Ok(labels)
}

fn tier(text: &str) -> Result<Tier, &'static str> {
    serde_json::from_value(text.to_ascii_lowercase().into()).map_err(|_| "use cloud, fog or edge")
}

fn fact(text: &str) -> Result<Fact, &'static str> {
    let found = Fact::ALL.into_iter().find(|it| it.as_str() == text);
    found.ok_or("use namespaces, region, tier, labels or share")
}

impl FactArgs {
    fn checked(self) -> anyhow::Result<StatedFacts> {
        let facts = StatedFacts {
            namespaces: self.namespaces,
            region: self.region,
            tier: self.tier,
            labels: self.labels,
            share: self.share,
        };
        let unknown_class = || Some((Fact::Labels, facts.class_problem()?));
        match facts.problem().or_else(unknown_class) {
            Some((fact, problem)) => anyhow::bail!("--{} {problem}", fact.as_str()),
            None => Ok(facts),
        }
    }
}

/// Asks at a terminal whether a refused change is meant.
fn is_confirmed(refusal: &anyhow::Error) -> anyhow::Result<bool> {
    if !codes_of(refusal).contains(&MessageCode::StopsMembers) || !stdin().is_terminal() {
        return Ok(false);
    }
    eprint!("{refusal}\nGo on? [y/N] ");
    let mut answer = String::new();
    stdin().read_line(&mut answer)?;
    let is_yes = ["y", "yes"].contains(&&*answer.trim().to_lowercase());
    ensure!(is_yes, "nothing was changed");
    Ok(true)
}

fn state(
    common: &Common,
    name: &Name,
    request: StatementRequest,
) -> anyhow::Result<StatementResult> {
    let path = format!("/v1/clusters/{name}/facts");
    let ask =
        |request: &StatementRequest| common.leads.ask(&ApiRequest::post(&path).json(request)?);
    let result: StatementResult = match ask(&request) {
        Err(refusal) if is_confirmed(&refusal)? => ask(&StatementRequest {
            yes: true,
            ..request
        })?,
        result => result?,
    };
    if !result.ruled_out.is_empty() {
        let slots = Vec::from_iter(result.ruled_out.iter().map(String::as_str));
        eprintln!(
            "warning: cluster {name} may no longer run {}. They run until another cluster takes them, and those with volumes until weft migrate moves them; \
             meanwhile they get no secrets, so they may fail to restart or to make backups. Change the secrets that the cluster has had",
            some_of(&slots)
        );
    }
    Ok(result)
}

fn describe(name: &Name, stated: &Stated) -> String {
    let stated = StatedFacts::from(stated.clone());
    match stated.is_empty() {
        true => format!("cluster {name} has no stated facts"),
        false => format!("cluster {name} has {stated}"),
    }
}

#[derive(Debug, Args)]
pub(crate) struct Set {
    /// The cluster.
    name: Name,
    #[command(flatten)]
    facts: FactArgs,
    /// Take these facts as the cluster's agent reports them now: namespaces, region, tier or labels. share goes back to the leads' setting.
    #[arg(long, value_name = "FACTS", value_delimiter = ',', value_parser = fact)]
    unset: Vec<Fact>,
    /// Set one label with KEY=VALUE, or remove it with KEY-, and keep the others. May be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = label, conflicts_with = "labels")]
    label: Vec<(String, Option<String>)>,
    /// Do not ask if the change stops the cluster's member of a fleet.
    #[arg(long)]
    yes: bool,
    /// A value for `${values.NAME}` in fleets. The cluster's members get it at once. May be repeated.
    #[arg(long = "value", value_name = "NAME=TEXT", value_parser = value, conflicts_with_all = ["FactArgs", "unset", "label"])]
    values: Vec<(String, String)>,
    /// Leave this value to the fleets' defaults again. May be repeated.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["FactArgs", "unset", "label"])]
    unset_value: Vec<String>,
    #[command(flatten)]
    common: Common,
}

fn label(text: &str) -> Result<(String, Option<String>), &'static str> {
    match (text.split_once('='), text.strip_suffix('-')) {
        _ if text.contains(',') => Err("give --label once for each label"),
        (Some((key, value)), _) => Ok((key.trim().to_owned(), Some(value.trim().to_owned()))),
        (None, Some(key)) => Ok((key.trim().to_owned(), None)),
        (None, None) => Err("write KEY=VALUE to set a label, or KEY- to remove it"),
    }
}

fn value(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("write NAME=TEXT")?;
    Ok((name.to_owned(), value.to_owned()))
}

impl Set {
    fn set_values(self) -> anyhow::Result<()> {
        let set = self.values.into_iter().map(|(name, it)| (name, Some(it)));
        let mut values = BTreeMap::new();
        for (name, value) in set.chain(self.unset_value.into_iter().map(|it| (it, None))) {
            ensure!(
                !values.contains_key(&name),
                "value {name} comes twice: give it once"
            );
            values.insert(name, value);
        }
        let path = format!("/v1/clusters/{}/values", self.name);
        let ask = ApiRequest::post(&path).json(&ValuesRequest { values })?;
        let result: ValuesResult = self.common.leads.ask(&ask)?;
        if result.has_not_joined {
            eprintln!(
                "note: there is no cluster {} yet; one that joins under this name gets the values",
                self.name
            );
        }
        self.common.write(&result, |it| {
            let values = it
                .values
                .iter()
                .map(|(name, it)| format!("\n  {name}={it}"));
            let count = counted(it.values.len(), "value");
            format!(
                "cluster {} has {count}{}",
                self.name,
                String::from_iter(values)
            )
        })
    }

    pub(super) fn run(self) -> anyhow::Result<()> {
        if !self.values.is_empty() || !self.unset_value.is_empty() {
            return self.set_values();
        }
        let set = self.facts.checked()?;
        ensure!(
            !set.is_empty() || !self.unset.is_empty() || !self.label.is_empty(),
            "nothing to set: pass --namespaces, --region, --tier, --label, --labels, --share, --value or --unset"
        );
        if let Some(both) = self.unset.iter().find(|it| set.text(**it).is_some()) {
            anyhow::bail!(
                "--{0} conflicts with --unset {0}: pass one of them",
                both.as_str()
            );
        }
        let request = StatementRequest {
            set: set.into(),
            unset: self.unset.into_iter().collect(),
            labels: self.label.into_iter().collect(),
            yes: self.yes,
        };
        let result = state(&self.common, &self.name, request)?;
        if !result.changed {
            eprintln!("nothing has changed");
        }
        (self.common).write(&result, |it| describe(&self.name, &it.stated))
    }
}

#[derive(Debug, Args)]
pub(crate) struct InviteCluster {
    #[command(flatten)]
    invite: Invite,
    /// Admit up to this many hosts, each as a new cluster that it names itself. NAME then names the string, and --ttl may
    /// be up to 365d.
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["withdraw", "as_lead"],
        value_parser = clap::value_parser!(u32).range(1..=MAX_CLUSTERS as i64))]
    uses: Option<u32>,
    #[command(flatten)]
    lead: AsLead,
    #[command(flatten)]
    facts: FactArgs,
}

impl InviteCluster {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let (invite, set) = (self.invite, self.facts.checked()?);
        let (name, common) = (&invite.name, &invite.common);
        let path = format!("/v1/clusters/{name}/invitation");
        if invite.withdraw {
            ensure!(
                set.is_empty(),
                "--withdraw states no facts: use weft cluster set {name}"
            );
            return reusable::withdraw(&invite, &path);
        }
        if let Some(uses) = self.uses {
            return reusable::create(&invite, uses, set);
        }
        // The facts are in force before anybody has the string.
        let state_facts = || {
            let request = StatementRequest {
                set: set.clone().into(),
                ..StatementRequest::default()
            };
            let stated = state(common, name, request)?.stated;
            if stated != Stated::default() {
                eprintln!("{}", describe(name, &stated));
            }
            if stated.namespaces.is_none() {
                eprintln!(
                    "note: cluster {name} may get the services and secrets of any namespace; if nobody guards it, run weft cluster set {name} --namespaces NAMESPACES"
                );
            }
            Ok(())
        };
        let join = invite.new_string()?;
        let (ca_key, sealed) = self.lead.seal(&join, &common.leads)?.unzip();
        let mut usage = "on Kubernetes, pass it as the chart's value join; on a plain host, run weft join STRING, or pipe it into weft agent join --out DIR";
        if self.lead.as_lead {
            let members: List<Lead> = common.leads.ask(&ApiRequest::get("/v1/leads"))?;
            check_routable(&members)?;
            ensure!(
                members.items.iter().all(|it| it.name != name.as_str()),
                "lead {name} is a member already: if its cluster is gone for good, run weft lead remove {name} first"
            );
            usage = "pass it as the chart's value join, together with leads.advertise";
        }
        let string = LeadJoinString { join, ca_key };
        invite.hand_out(
            &path,
            (string.join.hash(), sealed),
            (&string.to_string(), usage),
            state_facts,
        )
    }
}
