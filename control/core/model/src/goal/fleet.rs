//! A fleet: one goal of which every matching cluster runs a copy, its *member*.
//!
//! ```text
//!  Application with `fleet` --member(cluster, values)--> an ordinary Application that is confined to that cluster
//! ```
//!
//! Placeholders are replaced in one pass over checked strings, so a value is never parsed, split or expanded again.

use std::{borrow::Cow, collections::BTreeMap, hash::Hasher};

use fnv::FnvHasher;
use serde::{Deserialize, Serialize};

use super::{Application, Portion, Service, backup::repository_problem, external::External};
use crate::{
    label::Requirement,
    name::{AppName, Name},
};

/// Bytes of a fleet's goal as JSON. The leads hold a copy for each member.
pub const MAX_FLEET_BYTES: usize = 64 << 10;
/// Bytes of the values of a fleet, and of those of one cluster.
pub const MAX_VALUES_BYTES: usize = 16 << 10;
pub const MAX_WAVES: usize = 32;
/// The first two stay below a fifth of the sites together.
const DEFAULT_WAVE_PERCENT: [u32; 3] = [5, 15, 50];
const DEFAULT_MAX_FAILED: Portion = Portion::Percent(10);
const MAX_NAME_BYTES: usize = 63;

pub type Values = BTreeMap<String, String>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fleet {
    pub selector: ClusterSelector,
    /// The defaults of the clusters' values.
    pub values: Values,
    /// As written; see [`Fleet::waves`].
    pub waves: Vec<Wave>,
    pub max_failed: Option<Portion>,
    /// The job that runs in each site once a revision is ready there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<Name>,
}

/// The empty one selects every cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSelector {
    pub labels: BTreeMap<String, String>,
    pub expressions: Vec<Requirement>,
}

impl ClusterSelector {
    #[must_use]
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        (self.labels.iter()).all(|(key, value)| labels.get(key) == Some(value))
            && self.expressions.iter().all(|it| it.matches(labels))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wave {
    pub sites: WaveSites,
    pub pause: Pause,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WaveSites {
    Selected(ClusterSelector),
    /// Counts those of the earlier waves too.
    UpTo(Portion),
}

/// The wait between a wave's verdict and the next wave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Pause {
    Seconds(u32),
    Manual,
}

/// Marks an application as a fleet's member. It is part of the goal, so it survives a loss of the leads' state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// Of the member's namespace.
    pub fleet: Name,
    pub cluster: Name,
    pub revision: u64,
    /// The fleet's check. It has no replicas until the other services are ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<Name>,
}

impl Fleet {
    /// The waves in force. The last one has all sites.
    #[must_use]
    pub fn waves(&self) -> Vec<Wave> {
        let up_to = |percent| Wave {
            sites: WaveSites::UpTo(Portion::Percent(percent)),
            pause: Pause::Seconds(0),
        };
        let mut waves = match self.waves.is_empty() {
            true => DEFAULT_WAVE_PERCENT.map(up_to).into(),
            false => self.waves.clone(),
        };
        if waves.last().is_none_or(|it| it.sites != up_to(100).sites) {
            waves.push(up_to(100));
        }
        waves
    }

    /// The sites that may fail among so many updated ones.
    #[must_use]
    pub fn tolerated_failures(&self, updated: u32) -> u32 {
        // By default one site alone condemns nothing while another has the revision too.
        let default = || DEFAULT_MAX_FAILED.floor(updated).max(1);
        let most = self.max_failed.map_or_else(default, |it| it.floor(updated));
        most.min(updated.saturating_sub(1))
    }
}

/// `FLEET-CLUSTER`, cut and made unique by a hash if that is too long. Volumes are found by it, so it must never change.
#[must_use]
pub fn member_name(fleet: &AppName, cluster: &Name) -> AppName {
    let mut name = format!("{}-{cluster}", fleet.name);
    if name.len() > MAX_NAME_BYTES {
        let hash = stable_hash(&name) as u32;
        name = format!("{}-{hash:08x}", &name[..MAX_NAME_BYTES - 9]);
    }
    AppName {
        namespace: fleet.namespace.clone(),
        name: name.parse().expect("two labels and a hyphen are a label"),
    }
}

/// FNV-1a, with a final mix so that similar names spread.
#[must_use]
pub fn stable_hash(text: &str) -> u64 {
    let mut hasher = FnvHasher::default();
    hasher.write(text.as_bytes());
    let hash = hasher.finish();
    (hash ^ hash >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// The reason why these cannot be the values of a fleet or a cluster.
#[must_use]
pub fn values_problem(values: &Values) -> Option<String> {
    let bytes: usize = values.iter().map(|(key, it)| key.len() + it.len()).sum();
    if bytes > MAX_VALUES_BYTES {
        return Some(format!(
            "have {bytes} bytes, and the limit is {MAX_VALUES_BYTES}: put large ones in files or secrets"
        ));
    }
    values.iter().find_map(|(key, value)| match is_key(key) {
        false => Some(format!(
            "{key:?} is not a value's name: use letters, digits, '_', '.' and '-'"
        )),
        true => (value.contains('\0')).then(|| format!("{key} has a NUL: remove it")),
    })
}

fn is_key(key: &str) -> bool {
    let is_allowed = |it: u8| it.is_ascii_alphanumeric() || b"_.-".contains(&it);
    !key.is_empty() && key.bytes().all(is_allowed)
}

const PREFIXES: [&str; 2] = ["${cluster.", "${values."];

pub(super) fn has_placeholder(text: &str) -> bool {
    PREFIXES.iter().any(|it| text.contains(it))
}

/// Replaces `${cluster.name}` and `${values.KEY}`. A further `$` in front keeps one as it is, and any other `${` is plain text.
pub(super) fn substitute<'t, 'v>(
    text: &'t str,
    cluster: &str,
    value: impl Fn(&str) -> Option<&'v str>,
) -> Result<Cow<'t, str>, String> {
    if !has_placeholder(text) {
        return Ok(Cow::Borrowed(text));
    }
    let (mut done, mut rest) = (String::new(), text);
    while let Some(at) = rest.find("${") {
        let (before, from) = rest.split_at(at);
        let is_ours = PREFIXES.iter().any(|it| from.starts_with(it));
        let escaped = before.strip_suffix('$').filter(|_| is_ours);
        done += escaped.unwrap_or(before);
        if !is_ours || escaped.is_some() {
            done += "${";
            rest = &from[2..];
            continue;
        }
        let (name, after) = from[2..].split_once('}').unwrap_or(("", ""));
        done += match name.strip_prefix("values.").filter(|it| is_key(it)) {
            Some(key) => value(key).ok_or_else(|| {
                format!("value {key} is not set: run weft cluster set {cluster} --value {key}=TEXT, or give it a default in spec.fleet.values")
            })?,
            None if name == "cluster.name" => cluster,
            None => {
                let shown = crate::text::shortened(from, 40);
                return Err(format!(
                    "{shown:?} is not a placeholder: use ${{cluster.name}} or ${{values.NAME}}, or write $${{ for the text itself"
                ));
            }
        };
        rest = after;
    }
    Ok(Cow::Owned(done + rest))
}

impl Service {
    /// The texts in which a fleet replaces placeholders.
    pub(super) fn templated(&mut self) -> impl Iterator<Item = &mut String> {
        let files = self.runtime.files.iter_mut().map(|it| &mut it.content);
        let words = self.command.iter_mut().chain(&mut self.runtime.args);
        let target = match self.runtime.external.as_deref_mut() {
            Some(External::Name(name)) => Some(name),
            _ => None,
        };
        let places = target
            .into_iter()
            .chain(self.backup.as_mut().map(|it| &mut it.repository));
        self.env
            .values_mut()
            .chain(words)
            .chain(files)
            .chain(places)
    }

    /// True if its outside target or its repository differs from site to site.
    pub(super) fn has_templated_place(&self) -> bool {
        matches!(self.runtime.external.as_deref(), Some(External::Name(it)) if has_placeholder(it))
            || self
                .backup
                .as_ref()
                .is_some_and(|it| has_placeholder(&it.repository))
    }

    /// Checks the outside target and the repository that values have given.
    fn check_places(&mut self) -> Result<(), String> {
        if let Some(target) = self.runtime.external.as_deref_mut()
            && let External::Name(text) = target
        {
            *target = text.parse()?;
        }
        self.backup
            .as_ref()
            .and_then(|it| repository_problem(&it.repository))
            .map_or(Ok(()), Err)
    }

    /// True if the values of a fleet have given both the same texts.
    #[must_use]
    pub fn has_texts_of(&self, other: &Self) -> bool {
        self.clone().templated().eq(other.clone().templated())
    }
}

impl Application {
    /// Makes a fleet of a converted goal. Only its variables have placeholders: other software's files and scripts use the same syntax.
    #[must_use]
    pub fn into_fleet(mut self, selector: ClusterSelector) -> Self {
        for service in self.services.values_mut() {
            let env = std::mem::take(&mut service.env);
            for text in service.templated() {
                for prefix in PREFIXES {
                    *text = text.replace(prefix, &format!("${prefix}"));
                }
            }
            service.env = env;
        }
        self.fleet = Some(Box::new(Fleet {
            selector,
            ..Fleet::default()
        }));
        self
    }

    /// True if both give every site the same member. The selector and the waves are no part of a revision.
    #[must_use]
    pub fn is_revision_of(&self, other: &Self) -> bool {
        let plain = |it: &Self| {
            let mut it = it.clone();
            (it.fleet.take().map(|it| (it.values, it.check)), it)
        };
        plain(self) == plain(other)
    }

    /// The name of the fleet that generated it.
    #[must_use]
    pub fn fleet_name(&self) -> Option<AppName> {
        self.member.as_ref().map(|it| AppName {
            namespace: self.name.namespace.clone(),
            name: it.fleet.clone(),
        })
    }

    /// This fleet's member in a cluster that has these values.
    ///
    /// # Errors
    /// Names a value that is missing, or that gives no valid target or repository.
    pub fn member(&self, cluster: &Name, revision: u64, values: &Values) -> Result<Self, String> {
        let mut member = self.clone();
        let Fleet {
            values: defaults,
            check,
            ..
        } = *member.fleet.take().unwrap_or_default();
        let value = |key: &str| Some(values.get(key).or_else(|| defaults.get(key))?.as_str());
        let name = member_name(&self.name, cluster);
        for (own, service) in &mut member.services {
            let has_templated_place = service.has_templated_place();
            for text in service.templated() {
                if let Cow::Owned(replaced) = substitute(text, cluster.as_str(), value)? {
                    *text = replaced;
                }
            }
            if has_templated_place {
                service.check_places().map_err(|it| format!("in {own}, {it}: correct the site's value with weft cluster set {cluster} --value"))?;
            }
            if check.as_ref() == Some(own) {
                service.replicas = 0;
            }
            service.constraints.clusters = [cluster.clone()].into();
            // Two fleets share a network within each site.
            let networks = std::mem::take(&mut service.networks).into_iter();
            let scoped = networks.map(|(network, it)| (format!("{network}.{cluster}"), it));
            service.networks = scoped.collect();
        }
        let callees = member.links.iter_mut().map(|it| &mut it.to);
        let standbys = member.services.values_mut().flat_map(|it| &mut it.fallback);
        for service in callees.chain(standbys).filter(|it| it.is_of(&self.name)) {
            service.application = name.name.clone();
        }
        member.name = name;
        member.member = Some(Membership {
            fleet: self.name.name.clone(),
            cluster: cluster.clone(),
            revision,
            check,
        });
        Ok(member)
    }
}

#[cfg(test)]
mod tests;
