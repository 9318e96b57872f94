//! The tree that describes a goal.

use std::collections::BTreeMap;

/// Stands for a value that may hold a password.
const HIDDEN: &str = "(hidden)";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// Left out, with its key.
    Absent,
    /// A number, quantity or fixed word.
    Bare(String),
    Text(String),
    List(Vec<Value>),
    /// In a plan a key may come twice, as that of a secret that is given as two files.
    Map(Vec<(String, Value)>),
    /// Only in a plan: values that share one path.
    Several(Vec<Value>),
    /// Only in a plan: it is compared, and never shown.
    Hidden(Box<Value>),
}

pub(super) fn bare(value: impl ToString) -> Value {
    Value::Bare(value.to_string())
}

pub(super) fn text(value: impl ToString) -> Value {
    Value::Text(value.to_string())
}

pub(super) fn maybe<T>(value: Option<T>, write: impl FnOnce(T) -> Value) -> Value {
    value.map_or(Value::Absent, write)
}

/// Absent if it is the default.
pub(super) fn unless<T: PartialEq + ToString>(value: T, default: T) -> Value {
    maybe((value != default).then_some(value), bare)
}

/// Absent if it is empty.
pub(super) fn list<T>(items: impl IntoIterator<Item = T>, write: impl FnMut(T) -> Value) -> Value {
    let items: Vec<_> = items.into_iter().map(write).collect();
    maybe((!items.is_empty()).then_some(items), Value::List)
}

/// Absent if all its values are.
pub(super) fn map<K: ToString>(entries: impl IntoIterator<Item = (K, Value)>) -> Value {
    let present = entries.into_iter().filter(|it| it.1 != Value::Absent);
    let entries: Vec<_> = present.map(|(key, it)| (key.to_string(), it)).collect();
    maybe((!entries.is_empty()).then_some(entries), Value::Map)
}

pub(super) fn pairs(pairs: &BTreeMap<String, String>) -> Value {
    map(pairs.iter().map(|(key, value)| (key, text(value))))
}

impl From<serde_json::Value> for Value {
    fn from(value: serde_json::Value) -> Self {
        use serde_json::Value::{Array, Object, String};
        match value {
            String(value) => Self::Text(value),
            Array(items) => Self::List(items.into_iter().map(Self::from).collect()),
            Object(fields) => Self::Map(fields.into_iter().map(|(k, v)| (k, v.into())).collect()),
            other => bare(other),
        }
    }
}

impl Value {
    pub(super) fn when(self, condition: bool) -> Self {
        if condition { self } else { Self::Absent }
    }

    pub(super) fn or(self, other: Self) -> Self {
        if self == Self::Absent { other } else { self }
    }

    /// The entries of a mapping; none for any other value.
    #[must_use]
    pub fn into_fields(self) -> Vec<(String, Self)> {
        match self {
            Self::Map(fields) => fields,
            _ => Vec::new(),
        }
    }

    /// The text of a plan for one value, with a list as JSON. Other collections have none: a plan shows their parts.
    #[must_use]
    pub fn shown(&self) -> String {
        match self {
            Self::Bare(text) | Self::Text(text) => text.clone(),
            Self::List(items) => {
                serde_json::Value::from_iter(items.iter().map(Self::shown)).to_string()
            }
            Self::Hidden(_) => HIDDEN.to_owned(),
            Self::Absent | Self::Map(_) | Self::Several(_) => String::new(),
        }
    }
}
