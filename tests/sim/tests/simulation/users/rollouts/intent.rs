//! The effect that docs/fleets.md promises for each command, worked out from the commands alone.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::{
    host::cluster_name,
    users::{command::Command, session::services},
};

/// The service that is the fleet's check, if it has one.
pub(super) const CHECK: &str = "smoke";

/// All that the user has said, and that is still in force.
#[derive(Clone, Debug, Default)]
pub(super) struct Intent {
    /// The `spec` of the last goal.
    pub(super) spec: Value,
    /// The shared value of the secret `key`.
    pub(super) secret: Option<String>,
    pub(super) secret_changes: u64,
    pub(super) is_paused: bool,
    pub(super) sites: Vec<SiteIntent>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct SiteIntent {
    labels: BTreeMap<String, String>,
    /// Its own value `currency`.
    pub(super) value: Option<String>,
    pub(super) secret: Option<String>,
    pub(super) is_drained: bool,
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

impl SiteIntent {
    pub(super) fn matches(&self, selector: &Value) -> bool {
        let label = |key: &str| self.labels.get(key).map(String::as_str);
        let mut wanted = selector["matchLabels"].as_object().into_iter().flatten();
        wanted.all(|(key, it)| label(key) == it.as_str())
            && items(&selector["matchExpressions"]).all(|it| {
                let own = it["key"].as_str().and_then(label);
                (it["operator"] == "In") == items(&it["values"]).any(|it| it.as_str() == own)
            })
    }
}

impl Intent {
    pub(super) fn selects(&self, site: usize) -> bool {
        self.sites[site].matches(&self.spec["fleet"]["clusterSelector"])
    }

    /// The waves, with the last one for all sites.
    pub(super) fn waves(&self) -> Vec<Value> {
        let up_to = |size: &str| serde_json::json!({ "clusters": size });
        let mut waves = Vec::from_iter(items(&self.spec["fleet"]["rollout"]["waves"]).cloned());
        if waves.is_empty() {
            waves.extend(["5%", "15%", "50%"].map(up_to));
        }
        if waves.last().is_some_and(|it| it["clusters"] != "100%") {
            waves.push(up_to("100%"));
        }
        waves
    }

    pub(super) fn apply(&mut self, command: &Command) {
        let name = command.option("--cluster").unwrap_or(&command.object);
        let site = self
            .sites
            .iter_mut()
            .enumerate()
            .find(|it| cluster_name(it.0) == name);
        let value = command.option("--value").map(str::to_owned);
        match (command.verb.as_str(), site.map(|it| it.1)) {
            ("apply", _) => self.spec = command.goal["spec"].clone(),
            ("rollout pause", _) => self.is_paused = true,
            ("rollout promote", _) => self.is_paused = false,
            ("secret set" | "secret delete", Some(site)) => site.secret = value,
            ("secret set" | "secret delete", None) => {
                let own = self.sites.iter_mut().filter(|_| value.is_none());
                own.for_each(|it| it.secret = None);
                (self.secret, self.secret_changes) = (value, self.secret_changes + 1);
            }
            ("cluster drain", Some(site)) => site.is_drained = true,
            ("cluster undrain", Some(site)) => site.is_drained = false,
            ("cluster set", Some(site)) => {
                let body: Value = serde_json::from_str(&command.body).expect("it is JSON");
                let text = |it: &Value| it.as_str().map(str::to_owned);
                if let Some(it) = body["values"].get("currency") {
                    site.value = text(it);
                }
                if command.has("--labels") {
                    site.labels.clear();
                }
                let labels = [&body["set"]["labels"], &body["labels"]];
                for (key, value) in labels.into_iter().filter_map(Value::as_object).flatten() {
                    site.labels.remove(key);
                    site.labels.extend(text(value).map(|it| (key.clone(), it)));
                }
            }
            _ => {}
        }
    }

    /// The commands that set all its secrets.
    pub(super) fn secrets(&self) -> Vec<String> {
        let own = self.sites.iter().enumerate().filter_map(|(site, it)| {
            Some(format!(
                "{} --cluster {}",
                it.secret.as_ref()?,
                cluster_name(site)
            ))
        });
        let all = self.secret.iter().cloned().chain(own);
        all.map(|it| format!("weft secret set shop/key --value {it}"))
            .collect()
    }

    /// A restore adds the values that are not set. Simulated leads have no key, so their backups lack the secrets.
    pub(super) fn restore(&mut self, backup: &Self) {
        for (site, old) in self.sites.iter_mut().zip(&backup.sites) {
            site.value = site.value.take().or(old.value.clone());
        }
    }
}

/// The goal that a restore rolls out: the backup's, with the services, replicas and defaults that `stable` and `last` have added.
pub(super) fn restored(backup: &Value, stable: &Value, last: &Value) -> Value {
    let mut spec = backup.clone();
    if spec["fleet"]["values"].get("currency").is_none() {
        spec["fleet"]["values"] = last["fleet"]["values"].clone();
    }
    for (name, present) in services(stable) {
        let all = spec["services"].as_array_mut().expect("a goal has them");
        match all.iter_mut().find(|it| it["name"] == name) {
            Some(own) if replicas(own) >= replicas(present) => {}
            Some(own) => own["replicas"] = present["replicas"].clone(),
            None => {
                all.push(present.clone());
                let added =
                    items(&stable["links"]).filter(|it| it["from"] == name || it["to"] == name);
                spec["links"] = items(&spec["links"]).chain(added).cloned().collect();
            }
        }
    }
    spec
}

pub(super) fn replicas(service: &Value) -> u64 {
    service["replicas"].as_u64().unwrap_or(1)
}
