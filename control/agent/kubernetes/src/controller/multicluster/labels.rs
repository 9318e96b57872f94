//! The exported labels and annotations that an import may carry. One that the API server refuses would block the import.

use std::collections::BTreeMap;

use control_model::label::{is_key, is_value};

use crate::manifest::MANAGED_BY;

type Pairs = BTreeMap<String, String>;

pub(super) fn labels(exported: &Pairs) -> Pairs {
    let mut valid = annotations(exported);
    valid.retain(|_, value| is_value(value));
    valid
}

pub(super) fn annotations(exported: &Pairs) -> Pairs {
    let mut valid = exported.clone();
    valid.retain(|key, _| is_key(key) && key != MANAGED_BY && !key.starts_with("weft.dev/"));
    valid
}
