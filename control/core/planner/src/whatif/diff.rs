//! The difference between two goals, field by field, in the words and units of a goal file.

use std::collections::{BTreeMap, BTreeSet};

use control_model::goal::{
    Application,
    fields::{Calls, Value, View},
};

/// A field that is added, removed or changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldChange {
    /// Below `spec`, with names in place of list indices.
    pub path: String,
    pub before: Option<String>,
    pub after: Option<String>,
}

/// A path has several values if a list repeats a name.
type Values = BTreeMap<String, Vec<Value>>;

/// The changed fields, by path. Without `before`, all that `after` has.
#[must_use]
pub fn diff(before: Option<&Application>, after: &Application) -> Vec<FieldChange> {
    let (before, after) = (before.map(values).unwrap_or_default(), values(after));
    let paths: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let shown = |values: &Vec<Value>| Vec::from_iter(values.iter().map(Value::shown)).join(", ");
    let changes = paths.into_iter().filter_map(|path| {
        let (before, after) = (before.get(path), after.get(path));
        (before != after).then(|| FieldChange {
            path: path.clone(),
            before: before.map(shown),
            after: after.map(shown),
        })
    });
    changes.collect()
}

fn values(goal: &Application) -> Values {
    let mut values = Values::new();
    for (key, value) in View::Plan.spec(goal, Calls::of(goal)).into_fields() {
        flatten(&key, value, &mut values);
    }
    values
}

fn flatten(path: &str, value: Value, values: &mut Values) {
    match value {
        Value::Absent => {}
        Value::Map(fields) => {
            for (key, value) in fields {
                flatten(&format!("{path}.{key}"), value, values);
            }
        }
        Value::Several(all) => all.into_iter().for_each(|it| flatten(path, it, values)),
        value => values.entry(path.to_owned()).or_default().push(value),
    }
}
