//! Applies the agent's settings to the cluster's namespaces: which are open, and whose pods are attached without asking.

use std::collections::{BTreeMap, BTreeSet};

use weft_agent_driver::kubernetes_config::{KubernetesConfig, LabelSelector};

use super::{
    annotations::NamespaceFacts,
    namespaces::{OpenNamespaces, SYSTEM_PREFIX, Scope},
};

#[derive(Debug)]
pub(crate) struct NamespaceRules {
    /// Without the selected ones.
    listed: OpenNamespaces,
    selector: Option<LabelSelector>,
    attach_by_default: bool,
    /// The time at which this agent first saw each namespace attached by default, in seconds since the epoch. No object
    /// records when the setting was turned on, and pods that started earlier must not be evicted.
    attached_since: BTreeMap<String, i64>,
}

/// The result of the rules for one list of namespaces.
#[derive(Debug)]
pub(crate) struct NamespaceView {
    pub(crate) open: OpenNamespaces,
    /// A namespace that is attached by default looks as if it had been annotated.
    pub(crate) facts: BTreeMap<String, NamespaceFacts>,
    /// The key `namespaces` of the nodes' CNI configuration.
    pub(crate) cni_entries: BTreeSet<String>,
}

impl NamespaceRules {
    pub(crate) fn new(config: &KubernetesConfig, own_namespace: &str) -> Self {
        let selector = config.namespace_selector.clone();
        Self {
            listed: OpenNamespaces {
                scope: match &selector {
                    None => Scope::List,
                    Some(it) if it.selects_all() => Scope::All,
                    Some(_) => Scope::Selector,
                },
                names: config.namespaces.clone(),
                own: own_namespace.to_owned(),
            },
            selector: selector.filter(|it| !it.selects_all()),
            attach_by_default: config.attach_by_default,
            attached_since: BTreeMap::new(),
        }
    }

    /// `known` must be complete, or the missing namespaces would close.
    pub(crate) fn apply(
        &mut self,
        known: &BTreeMap<String, NamespaceFacts>,
        now_s: i64,
    ) -> NamespaceView {
        let (mut open, mut facts) = (self.listed.clone(), known.clone());
        let before = std::mem::take(&mut self.attached_since);
        for (name, it) in facts.iter_mut().filter(|it| !self.listed.is_system(it.0)) {
            let selector = self.selector.as_ref();
            if selector.is_some_and(|selector| selector.matches(&it.labels)) {
                open.names.insert(name.clone());
            }
            if self.attach_by_default && it.attaches.is_none() && open.contains(name) {
                let since = before.get(name).copied().unwrap_or(now_s);
                self.attached_since.insert(name.clone(), since);
                (it.attaches, it.annotated_at) = (Some(true), Some(since));
                it.is_by_default = true;
            }
        }
        NamespaceView {
            cni_entries: self.cni_entries(known, &open),
            open,
            facts,
        }
    }

    /// Covers namespaces that do not exist yet where it can, because their first pods race with the nodes' configuration.
    fn cni_entries(
        &self,
        known: &BTreeMap<String, NamespaceFacts>,
        open: &OpenNamespaces,
    ) -> BTreeSet<String> {
        let annotated = |value: bool| {
            let all = known.iter();
            let some = all.filter(move |(_, it)| it.attaches == Some(value));
            some.map(|(name, _)| name.clone())
        };
        let mut entries: BTreeSet<String> = annotated(true).collect();
        if !self.attach_by_default {
            return entries;
        }
        let opted_out: BTreeSet<String> = annotated(false).collect();
        let named = open.names.difference(&opted_out);
        entries.extend(named.filter(|it| !open.is_system(it)).cloned());
        if open.scope == Scope::All {
            let system = [format!("{SYSTEM_PREFIX}*"), open.own.clone()];
            entries.insert("*".to_owned());
            entries.extend(system.iter().chain(&opted_out).map(|it| format!("!{it}")));
        }
        entries
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::{super::annotations, *};

    fn rules(config: Value) -> NamespaceRules {
        NamespaceRules::new(&from_value(config).unwrap(), "weft-system")
    }

    /// All but bank have the label `mesh`; lab opts out, and bank in.
    fn cluster() -> BTreeMap<String, NamespaceFacts> {
        let labels = json!({ "mesh": "on" });
        [
            json!({ "name": "shop", "labels": labels }),
            json!({ "name": "kube-system", "labels": labels }),
            json!({ "name": "weft-system", "labels": labels }),
            json!({ "name": "lab", "labels": labels, "annotations": { "weft.dev/attach": "false" } }),
            json!({ "name": "bank", "annotations": { "weft.dev/attach": "true" } }),
        ]
        .iter()
        .map(|it| annotations::namespace(&from_value(json!({ "metadata": it })).unwrap()))
        .collect()
    }

    fn words<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
        names.into_iter().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn only_a_list_opens_a_system_namespace_and_nothing_attaches_it_by_default() {
        for (mut config, open, attached) in [
            (
                json!({ "namespaces": ["kube-system", "new", "shop"] }),
                "kube-system new shop",
                "bank new shop",
            ),
            (
                json!({ "namespace_selector": { "matchLabels": { "mesh": "on" } } }),
                "lab shop",
                "bank shop",
            ),
            (
                json!({ "namespace_selector": {} }),
                "bank lab new shop",
                "!kube-* !lab !weft-system * bank",
            ),
        ] {
            let view = rules(config.clone()).apply(&cluster(), 0);
            let all = ["bank", "kube-system", "lab", "new", "shop", "weft-system"];
            let found = all.into_iter().filter(|it| view.open.check(it).is_ok());
            assert_eq!(words(found), open);
            assert_eq!(words(view.cni_entries.iter().map(String::as_str)), "bank");

            config["attach_by_default"] = json!(true);
            let view = rules(config).apply(&cluster(), 0);
            assert_eq!(words(view.cni_entries.iter().map(String::as_str)), attached);
            let asking = view.facts.iter().filter(|it| it.1.attaches == Some(true));
            assert_eq!(words(asking.map(|it| it.0.as_str())), "bank shop");
        }
    }

    #[test]
    fn a_namespace_follows_its_labels_and_counts_as_annotated_when_it_opens() {
        let selector = json!({ "matchLabels": { "mesh": "on" } });
        let mut rules = rules(json!({ "namespace_selector": selector, "attach_by_default": true }));
        let (labelled, mut unlabelled) = (cluster(), cluster());
        unlabelled.get_mut("shop").unwrap().labels = Default::default();
        for (known, now, since) in [
            (&labelled, 10, Some(10)),
            (&labelled, 20, Some(10)),
            (&unlabelled, 30, None),
            (&labelled, 40, Some(40)),
        ] {
            let view = rules.apply(known, now);
            assert_eq!(view.open.contains("shop"), since.is_some(), "{now}");
            assert_eq!(view.facts["shop"].annotated_at, since, "{now}");
            assert_eq!(view.facts["shop"].is_by_default, since.is_some(), "{now}");
        }
    }
}
