//! The exported labels and annotations that an import may carry. One that the API server refuses would block the import.

use std::collections::BTreeMap;

use control_model::name::Name;

use crate::manifest::MANAGED_BY;

type Pairs = BTreeMap<String, String>;

pub(super) fn labels(said: &Pairs) -> Pairs {
    let mut valid = annotations(said);
    valid.retain(|_, value| value.is_empty() || is_label_value(value));
    valid
}

pub(super) fn annotations(said: &Pairs) -> Pairs {
    let mut valid = said.clone();
    valid.retain(|key, _| is_key(key) && key != MANAGED_BY && !key.starts_with("weft.dev/"));
    valid
}

fn is_key(key: &str) -> bool {
    match key.split_once('/') {
        None => is_label_value(key),
        Some((prefix, name)) => {
            prefix.len() <= 253
                && prefix.split('.').all(|it| it.parse::<Name>().is_ok())
                && is_label_value(name)
        }
    }
}

fn is_label_value(text: &str) -> bool {
    let is_edge = |it: char| it.is_ascii_alphanumeric();
    text.len() <= 63
        && text.starts_with(is_edge)
        && text.ends_with(is_edge)
        && text.chars().all(|it| is_edge(it) || "-_.".contains(it))
}
