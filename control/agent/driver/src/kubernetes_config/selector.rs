//! Kubernetes' label selector. Unlike the API's own type it refuses unknown fields: a typo there would select everything.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

/// Selects the objects that meet all of its terms.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct LabelSelector {
    match_labels: BTreeMap<String, String>,
    match_expressions: Vec<Requirement>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Requirement {
    key: String,
    operator: Operator,
    #[serde(default)]
    values: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
enum Operator {
    In,
    NotIn,
    Exists,
    DoesNotExist,
}

impl LabelSelector {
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

#[cfg(test)]
mod tests {
    use control_model::goal::yaml;

    use super::*;

    #[test]
    fn a_selector_means_what_it_means_to_kubernetes() {
        let labels = [("team".to_owned(), "shop".to_owned())].into();
        let term = |key: &str, operator: &str| {
            format!("matchExpressions: [{{ key: {key}, operator: {operator} }}]")
        };
        for (text, is_match) in [
            ("{}".to_owned(), true),
            ("matchLabels: { team: shop }".to_owned(), true),
            ("matchLabels: { team: shop, tier: web }".to_owned(), false),
            (term("team", "In, values: [bank, shop]"), true),
            (term("tier", "In, values: [shop]"), false),
            (term("team", "NotIn, values: [shop]"), false),
            (term("tier", "NotIn, values: [shop]"), true),
            (term("team", "Exists"), true),
            (term("team", "DoesNotExist"), false),
        ] {
            let selector: LabelSelector = yaml::document(&text).unwrap();
            assert_eq!(selector.matches(&labels), is_match, "{text}");
        }
        assert!(yaml::document::<LabelSelector>("matchLabel: { team: shop }").is_err());
    }
}
