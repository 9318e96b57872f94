//! Delta encoding of grounds, for disk and network.
//!
//! Consecutive rounds differ in few clusters, so an entry is a JSON merge patch (RFC 7396). The result must match the
//! entry's hash, which detects corruption and reordering.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use weft_identity::fingerprint;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HashedGrounds {
    /// SHA-256 of their JSON with sorted names and without spaces, in hexadecimal digits.
    pub(crate) hash: String,
    pub(crate) value: Value,
}

impl HashedGrounds {
    pub(crate) fn of(mut value: Value) -> Self {
        value.sort_all_objects();
        Self {
            hash: fingerprint(value.to_string().as_bytes()),
            value,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Hash of the result.
    pub(super) hash: String,
    /// Hash of the base; `None` for a full entry.
    pub(super) since: Option<String>,
    patch: Value,
}

impl Entry {
    pub(crate) fn whole(known: &HashedGrounds) -> Self {
        Self {
            hash: known.hash.clone(),
            since: None,
            patch: known.value.clone(),
        }
    }

    pub(super) fn after(last: &HashedGrounds, known: &HashedGrounds) -> Self {
        Self {
            hash: known.hash.clone(),
            since: Some(last.hash.clone()),
            patch: diff(&last.value, &known.value),
        }
    }

    /// Applies the entry to `last`; `None` if its base differs or it is corrupt.
    pub(super) fn read(self, last: Option<&HashedGrounds>) -> Option<HashedGrounds> {
        let mut value = match &self.since {
            None => Value::Null,
            Some(_) => last?.value.clone(),
        };
        let hash = self.onto(last.map(|last| last.hash.as_str()), &mut value)?;
        Some(HashedGrounds::of(value)).filter(|known| known.hash == hash)
    }

    /// Patches `value`, whose hash is `last`, and returns the expected new hash.
    pub(super) fn onto(self, last: Option<&str>, value: &mut Value) -> Option<String> {
        match self.since {
            None => *value = self.patch,
            Some(since) if last == Some(since.as_str()) => merge(value, self.patch),
            Some(_) => return None,
        }
        Some(self.hash)
    }
}

/// The patch that turns `from` into `to`. Grounds contain no nulls.
fn diff(from: &Value, to: &Value) -> Value {
    let (Value::Object(from), Value::Object(to)) = (from, to) else {
        return to.clone();
    };
    let gone = from.keys().filter(|name| !to.contains_key(*name));
    let gone = gone.map(|name| (name.clone(), Value::Null));
    let changed = to.iter().filter_map(|(name, new)| match from.get(name) {
        Some(old) if old == new => None,
        Some(old) => Some((name.clone(), diff(old, new))),
        None => Some((name.clone(), new.clone())),
    });
    Value::Object(gone.chain(changed).collect())
}

fn merge(value: &mut Value, patch: Value) {
    let Value::Object(patch) = patch else {
        *value = patch;
        return;
    };
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }
    let Value::Object(value) = value else {
        return;
    };
    for (name, new) in patch {
        if new.is_null() {
            value.remove(&name);
        } else {
            merge(value.entry(name).or_insert(Value::Null), new);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    /// JSON without nulls.
    fn any_value() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![any::<u64>().prop_map(Value::from), Just(json!("lately"))];
        leaf.prop_recursive(3, 24, 4, |inner| {
            let names = prop::sample::select(vec!["a", "b", "c", "d"]).prop_map(str::to_owned);
            let fields = prop::collection::btree_map(names, inner, 0..4);
            fields.prop_map(|fields| Value::Object(fields.into_iter().collect()))
        })
    }

    proptest! {
        #[test]
        fn a_delta_and_the_last_inputs_make_the_next((last, next) in (any_value(), any_value())) {
            let (last, next) = (HashedGrounds::of(last), HashedGrounds::of(next));
            let entry = Entry::after(&last, &next);
            prop_assert_eq!(entry.clone().read(Some(&last)), Some(next.clone()));
            prop_assert_eq!(entry.read(None), None);
            prop_assert_eq!(Entry::whole(&next).read(None), Some(next));
        }
    }

    #[test]
    fn the_order_of_names_does_not_count_and_a_change_does() {
        let text = r#"{ "b": 1, "a": { "d": 2, "c": 3 } }"#;
        let known = HashedGrounds::of(serde_json::from_str(text).unwrap());
        assert_eq!(
            known.hash,
            HashedGrounds::of(json!({ "a": { "c": 3, "d": 2 }, "b": 1 })).hash
        );
        assert_eq!(known.hash, fingerprint(br#"{"a":{"c":3,"d":2},"b":1}"#));
        let mut entry = Entry::whole(&known);
        entry.patch = json!({ "a": 3 });
        assert_eq!(entry.read(None), None);
    }
}
