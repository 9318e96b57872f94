//! Kubernetes' label selector. Unlike the API's own type it refuses unknown fields: a typo there would select everything.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize};

/// Selects the objects that meet all of its terms.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct LabelSelector {
    match_labels: BTreeMap<String, String>,
    match_expressions: Vec<Requirement>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Requirement {
    key: String,
    operator: Operator,
    #[serde(default)]
    values: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
enum Operator {
    In,
    NotIn,
    Exists,
    DoesNotExist,
}

impl LabelSelector {
    /// The labels that it looks at.
    pub fn keys(&self) -> impl Iterator<Item = &String> {
        self.match_labels
            .keys()
            .chain(self.match_expressions.iter().map(|it| &it.key))
    }

    /// The values that it names for a label.
    pub fn values(&self, key: &str) -> impl Iterator<Item = &String> {
        let terms = self
            .match_expressions
            .iter()
            .filter(move |it| it.key == key);
        terms
            .flat_map(|it| &it.values)
            .chain(self.match_labels.get(key))
    }

    #[must_use]
    pub fn selects_all(&self) -> bool {
        self.match_labels.is_empty() && self.match_expressions.is_empty()
    }

    #[must_use]
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        let is_met = |term: &Requirement| {
            let value = labels.get(&term.key);
            let is_in = value.is_some_and(|it| term.values.contains(it));
            match term.operator {
                Operator::In => is_in,
                Operator::NotIn => !is_in,
                Operator::Exists => value.is_some(),
                Operator::DoesNotExist => value.is_none(),
            }
        };
        let mut wanted = self.match_labels.iter();
        wanted.all(|(key, value)| labels.get(key) == Some(value))
            && self.match_expressions.iter().all(is_met)
    }
}

/// As `kubectl -l` takes it.
impl fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let labels = self
            .match_labels
            .iter()
            .map(|(key, value)| format!("{key}={value}"));
        let expressions = self.match_expressions.iter().map(|term| {
            let (key, values) = (&term.key, Vec::from_iter(term.values.clone()).join(","));
            match term.operator {
                Operator::In => format!("{key} in ({values})"),
                Operator::NotIn => format!("{key} notin ({values})"),
                Operator::Exists => key.clone(),
                Operator::DoesNotExist => format!("!{key}"),
            }
        });
        f.write_str(&Vec::from_iter(labels.chain(expressions)).join(","))
    }
}
