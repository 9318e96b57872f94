//! A revision as its user means it, and a process as its host runs it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use control_model::name::InstanceId;
use serde_json::Value;

use super::super::{
    calls,
    intent::{CHECK, items, replicas},
};
use crate::{
    plant::ProcessView,
    users::{command::Command, session::services},
};

/// The time in which the first sites resolve a tag side by side, milliseconds.
const RESOLVING: u64 = 5_000;

/// The digests behind one use of a tag. The first sites decide, and all later ones must follow.
#[derive(Clone, Debug, Default)]
pub(super) struct Digests {
    known: BTreeSet<String>,
    resolved_at: Option<u64>,
    is_closed: bool,
}

impl Digests {
    /// `now` is set if the digest cannot be of another use.
    pub(super) fn add(&mut self, digest: &str, now: Option<u64>) {
        self.known.insert(digest.to_owned());
        self.resolved_at = self.resolved_at.or(now);
    }

    /// Returns true once it takes no further digest.
    pub(super) fn expire(&mut self, now: u64) -> bool {
        self.is_closed |= self.resolved_at.is_some_and(|it| it + RESOLVING < now);
        self.is_closed
    }

    pub(super) fn reopen(&mut self) {
        (self.is_closed, self.resolved_at) = (false, None);
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Process {
    pub(crate) id: InstanceId,
    life: u64,
    /// Its name within the member.
    pub(crate) service: String,
    /// The variable `V`, which the generator raises with each change of a template.
    version: String,
    pub(super) digest: String,
    pub(super) value: Option<String>,
    pub(super) secret: Option<String>,
    pub(super) is_good: bool,
    pub(super) is_ending: bool,
    /// The revisions that it may have started for.
    pub(super) origins: BTreeSet<usize>,
}

impl Process {
    pub(super) fn of(view: &ProcessView) -> Self {
        let (run, secret) = (&view.run, view.run.secrets.values().next());
        Self {
            id: view.id.clone(),
            life: view.life,
            service: view
                .id
                .service
                .rsplit('/')
                .next()
                .unwrap_or_default()
                .to_owned(),
            version: run.env.get("V").cloned().unwrap_or_default(),
            digest: view.digest.clone(),
            value: run.env.get("CURRENCY").cloned(),
            secret: secret.map(|it| String::from_utf8_lossy(it.reveal()).into_owned()),
            // A real host would wait for the secret.
            is_good: view.program.is_good_server()
                && secret.is_some() != run.runtime.secrets.is_empty(),
            is_ending: false,
            origins: BTreeSet::new(),
        }
    }

    pub(super) fn is(&self, view: &ProcessView) -> bool {
        (self.id.epoch, self.life) == (view.id.epoch, view.life)
    }

    pub(super) fn is_like(&self, other: &Self) -> bool {
        (&self.version, &self.digest, &self.value, &self.secret)
            == (&other.version, &other.digest, &other.value, &other.secret)
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            id,
            version,
            value,
            secret,
            ..
        } = self;
        let digest = self.digest.get(51..55).unwrap_or_default();
        write!(
            f,
            "{}#{}@{} (V={version}, digest {digest}, value {value:?}, secret {secret:?})",
            id.service, id.instance, id.epoch
        )
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Revision {
    pub(crate) spec: Value,
    /// The default of `currency`.
    pub(super) value: Option<String>,
    pub(super) secret: Option<String>,
    /// The number of times that the secret had been set. Leads that have lost a value take the same one for new.
    pub(super) secret_changes: u64,
    /// The place of each service's [`Digests`]. Revisions share it while they neither change nor restart the service.
    digests: BTreeMap<String, usize>,
}

impl Revision {
    /// `earlier` are the stable revision and the one under way.
    pub(super) fn of_goal(spec: Value, earlier: [Option<&Self>; 2]) -> Self {
        let value = spec["fleet"]["values"]["currency"]
            .as_str()
            .map(str::to_owned);
        let mut new = Self {
            spec,
            value,
            secret: None,
            secret_changes: 0,
            digests: BTreeMap::new(),
        };
        if let [Some(stable), Some(target)] = earlier {
            let kept = stable.digests.iter().filter(|(name, place)| {
                target.digests.get(*name) == Some(*place)
                    && stable.template(name) == new.template(name)
            });
            new.digests = kept.map(|(name, it)| (name.clone(), *it)).collect();
        }
        new
    }

    /// The revision that a restart, a push or a secret makes of this one.
    pub(super) fn renewed(&self, command: &Command) -> Self {
        let mut new = self.clone();
        new.digests.retain(|name, _| match command.verb.as_str() {
            "restart" => command
                .object
                .split('/')
                .nth(2)
                .is_some_and(|it| it != name),
            "image push" => self
                .service(name)
                .is_some_and(|it| it["image"] != command.object),
            _ => true,
        });
        new
    }

    /// Gives the services that have no digest yet an open one.
    pub(super) fn resolve_anew(&mut self, all: &mut Vec<Digests>) {
        for (name, _) in services(&self.spec) {
            self.digests.entry(name.to_owned()).or_insert_with(|| {
                all.push(Digests::default());
                all.len() - 1
            });
        }
    }

    pub(crate) fn service(&self, name: &str) -> Option<&Value> {
        services(&self.spec).find(|it| it.0 == name).map(|it| it.1)
    }

    fn template(&self, name: &str) -> Option<(Value, Vec<&Value>)> {
        let mut service = self.service(name)?.clone();
        service["replicas"] = Value::Null;
        Some((
            service,
            items(&self.spec["links"])
                .filter(|it| it["from"] == name)
                .collect(),
        ))
    }

    pub(super) fn digests_of(&self, service: &str) -> Option<usize> {
        self.digests.get(service).copied()
    }

    pub(super) fn slots(&self) -> impl Iterator<Item = (&str, u32)> {
        let all = services(&self.spec).filter(|it| it.0 != CHECK);
        all.flat_map(|(name, it)| (0..replicas(it) as u32).map(move |it| (name, it)))
    }

    pub(super) fn uses_secret(&self) -> bool {
        services(&self.spec).any(|it| it.1.get("secrets").is_some())
    }

    /// True if the process has its slot, its version and its digest.
    pub(super) fn describes(&self, process: &Process, digests: &[Digests]) -> bool {
        self.service(&process.service).is_some_and(|it| {
            let digests = &digests[self.digests[&process.service]];
            it["env"]["V"] == process.version
                && u64::from(process.id.instance) < replicas(it)
                && (!digests.is_closed || digests.known.contains(&process.digest))
        })
    }

    /// True if a site that comes from `other` may replace the service's instances.
    pub(super) fn restarts(&self, other: &Self, process: &Process) -> bool {
        self.digests_of(&process.service) != other.digests_of(&process.service)
            || process.secret.is_some()
                && (&self.secret, self.secret_changes) != (&other.secret, other.secret_changes)
    }

    pub(super) fn fails_to_start(&self, service: &str) -> bool {
        self.service(service).is_some_and(|it| {
            ["app:crash", "app:typo"]
                .iter()
                .any(|image| it["image"] == *image)
        })
    }

    /// True if it harms calls, or cannot take any.
    pub(super) fn has_flaw(&self, digests: &[Digests]) -> bool {
        services(&self.spec)
            .filter(|it| it.0 != CHECK)
            .any(|(name, it)| {
                let known = digests[self.digests[name]].known.iter().map(String::as_str);
                let image = it["image"].as_str().unwrap_or_default();
                let is_linked = |callee: &Value| {
                    items(&self.spec["links"]).any(|it| it["from"] == name && it["to"] == *callee)
                };
                known.chain([""]).any(|it| calls::flaw(image, it).is_some())
                    || !it["env"].get("CALLS").is_none_or(is_linked)
                    || self.fails_to_start(name)
            })
    }
}
