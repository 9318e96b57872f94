//! Reads a tree and records what was read, so that [`Field::sweep`] can report the rest.
//!
//! A field may be absent. Reading an absent one gives nothing, and a value of the wrong form is refused.

use std::{collections::BTreeMap, fmt::Display, str::FromStr};

use crate::{
    input::Origin,
    number,
    report::{Report, Severity},
    tree::{NODE_BYTES, Node, Usage, Value},
};

/// Explanations for unread fields. Keys are separated by blanks.
pub(crate) struct Unread {
    /// Keys that do not affect how the application runs.
    pub(crate) inert: &'static str,
    pub(crate) reasons: &'static [(&'static str, &'static str)],
}

#[derive(Clone, Copy)]
pub(crate) struct Field<'a> {
    node: Option<&'a Node>,
    /// That of the nearest parent, if it is absent.
    pub(crate) origin: &'a Origin,
    pub(crate) report: &'a Report,
}

impl<'a> Field<'a> {
    pub(crate) fn new(node: &'a Node, report: &'a Report) -> Self {
        Self {
            node: Some(node),
            origin: &node.origin,
            report,
        }
    }

    fn value(self) -> &'a Value {
        self.node.map_or(&Value::Null, |it| &it.value)
    }

    fn mark(self, usage: Usage) {
        if let Some(node) = self.node {
            node.usage.set(node.usage.get().max(usage));
        }
    }

    pub(crate) fn spend(self, bytes: usize) -> bool {
        self.report.spend(self.origin, bytes)
    }

    /// True if its key is there, even without a value.
    pub(crate) fn exists(self) -> bool {
        self.node.is_some()
    }

    pub(crate) fn is_set(self) -> bool {
        !matches!(self.value(), Value::Null)
    }

    pub(crate) fn is_unread(self) -> bool {
        self.node.is_some_and(|it| it.usage.get() == Usage::Unread)
    }

    pub(crate) fn is_map(self) -> bool {
        matches!(self.value(), Value::Map(_))
    }

    pub(crate) fn is_empty(self) -> bool {
        match self.value() {
            Value::Null => true,
            Value::Scalar { text, .. } => text.is_empty(),
            Value::List(items) => items.is_empty(),
            Value::Map(entries) => entries.is_empty(),
        }
    }

    pub(crate) fn or(self, other: Self) -> Self {
        if self.is_set() { self } else { other }
    }

    fn enter(self, cost: usize) -> &'a [(String, Node)] {
        self.mark(Usage::Entered);
        match self.value() {
            Value::Map(entries) if self.spend(entries.len() * cost) => return entries,
            _ if self.is_empty() => {}
            _ => self.refuse("is not a mapping: write keys and values"),
        }
        &[]
    }

    pub(crate) fn get(self, key: &str) -> Self {
        let found = self.enter(1).iter().find(|it| it.0 == key);
        found.map_or(Self { node: None, ..self }, |it| {
            Self::new(&it.1, self.report)
        })
    }

    /// Follows keys that are separated by dots.
    pub(crate) fn at(self, path: &str) -> Self {
        path.split('.').fold(self, Self::get)
    }

    pub(crate) fn entries(self) -> Vec<(&'a str, Self)> {
        let entries = self
            .enter(NODE_BYTES)
            .iter()
            .filter(|it| self.spend(it.0.len()));
        entries
            .map(|(key, node)| (&**key, Self::new(node, self.report)))
            .collect()
    }

    pub(crate) fn items(self) -> Vec<Self> {
        self.mark(Usage::Entered);
        match self.value() {
            Value::List(items) if self.spend(items.len() * NODE_BYTES) => {
                return items.iter().map(|it| Self::new(it, self.report)).collect();
            }
            _ if self.is_empty() => {}
            _ => {
                self.refuse("is not a list: begin each entry with a dash, or put them in brackets")
            }
        }
        Vec::new()
    }

    /// Its text, which does not count as read.
    pub(crate) fn peek(self) -> Option<&'a str> {
        self.node?.text()
    }

    pub(crate) fn text(self) -> Option<&'a str> {
        self.accept();
        if self.is_set() && self.peek().is_none() {
            self.refuse(
                "is a list or a mapping: write one value, in quotes if it has a colon or brackets",
            );
        }
        self.peek().filter(|it| self.spend(it.len()))
    }

    /// Its text, unless that is empty.
    pub(crate) fn word(self) -> Option<&'a str> {
        self.text().filter(|it| !it.is_empty())
    }

    /// The field `key`, whose absence is refused.
    pub(crate) fn require(self, key: &str) -> Self {
        let field = self.get(key);
        if field.is_empty() {
            self.refuse(format!("has no {key}: add it"));
        }
        field
    }

    pub(crate) fn texts(self) -> Vec<String> {
        self.items()
            .into_iter()
            .map(|it| it.text().unwrap_or_default().to_owned())
            .collect()
    }

    pub(crate) fn pairs(self) -> BTreeMap<&'a str, &'a str> {
        self.entries()
            .into_iter()
            .map(|(key, it)| (key, it.text().unwrap_or_default()))
            .collect()
    }

    /// Reads its text with `parse`; `wanted` completes "is not ...".
    pub(crate) fn read<T>(
        self,
        wanted: &str,
        parse: impl FnOnce(&'a str) -> Option<T>,
    ) -> Option<T> {
        let text = self.word()?;
        let value = parse(text.trim());
        if value.is_none() {
            self.refuse(format!("{text:?} is not {wanted}"));
        }
        value
    }

    pub(crate) fn parse<T: FromStr<Err: Display>>(self) -> Option<T> {
        self.word()?
            .parse()
            .map_err(|error: T::Err| self.refuse(error.to_string()))
            .ok()
    }

    pub(crate) fn count(self) -> Option<u32> {
        self.read(
            "a whole number: write it as in 3, without a leading zero",
            number::whole,
        )
    }

    pub(crate) fn port(self) -> Option<u16> {
        self.read(
            "a port: use 1 to 65535, without a leading zero",
            number::port,
        )
    }

    /// File permissions: octal with a leading zero, else decimal.
    pub(crate) fn mode(self) -> Option<u32> {
        self.read("a file mode: write it as in 0644", |text| {
            match text.strip_prefix('0') {
                Some(_) => u32::from_str_radix(&text.replace('o', ""), 8).ok(),
                None => number::whole(text),
            }
        })
    }

    pub(crate) fn flag(self) -> Option<bool> {
        self.read("true or false: write one of them", |text| {
            match &*text.to_ascii_lowercase() {
                "true" | "yes" | "on" | "y" => Some(true),
                "false" | "no" | "off" | "n" => Some(false),
                _ => None,
            }
        })
    }

    pub(crate) fn is_true(self) -> bool {
        self.flag() == Some(true)
    }

    pub(crate) fn json(self) -> serde_json::Value {
        self.accept();
        match self.value() {
            Value::Null => serde_json::Value::Null,
            Value::Scalar {
                text,
                is_quoted: true,
            } => text.as_str().into(),
            Value::Scalar { text, .. } => text.parse().unwrap_or_else(|_| text.as_str().into()),
            Value::List(_) => self.items().into_iter().map(Self::json).collect(),
            Value::Map(_) => self
                .entries()
                .into_iter()
                .map(|(key, it)| (key, it.json()))
                .collect(),
        }
    }

    /// Counts it as carried over, with all that it holds.
    pub(crate) fn accept(self) {
        self.mark(Usage::Settled);
    }

    /// Accepts each key that has the value with which Weft behaves the same.
    pub(crate) fn accept_defaults(self, defaults: &[(&str, &str)]) {
        for (key, default) in defaults {
            let field = self.get(key);
            if field
                .peek()
                .is_some_and(|it| it.eq_ignore_ascii_case(default))
            {
                field.accept();
            }
        }
    }

    pub(crate) fn info(self, reason: impl AsRef<str>) {
        self.report
            .add(Severity::Info, self.origin, reason.as_ref());
    }

    pub(crate) fn changed(self, reason: impl AsRef<str>) {
        self.report
            .add(Severity::Changed, self.origin, reason.as_ref());
    }

    /// Reports it with all that it holds, if it is there.
    pub(crate) fn dropped(self, reason: impl AsRef<str>) {
        self.accept();
        if self.exists() {
            self.report
                .add(Severity::Dropped, self.origin, reason.as_ref());
        }
    }

    /// Reports a loss that stops the application or leaves data behind, if it is there.
    pub(crate) fn breaks(self, reason: impl AsRef<str>) {
        self.accept();
        if self.exists() {
            self.report.add_fatal(self.origin, reason.as_ref());
        }
    }

    pub(crate) fn refuse(self, reason: impl AsRef<str>) {
        self.accept();
        self.report
            .add(Severity::Refused, self.origin, reason.as_ref());
    }

    /// Reports everything below it that has a value and was not read.
    pub(crate) fn sweep(self, unread: &Unread) {
        self.sweep_as("", unread);
    }

    fn sweep_as(self, key: &str, unread: &Unread) {
        let Some(node) = self.node.filter(|_| !self.is_empty()) else {
            return;
        };
        let has_key = |keys: &str| keys.split(' ').any(|it| it == key);
        match node.usage.get() {
            Usage::Settled => {}
            Usage::Entered => {
                let entries = node.entries().iter().map(|(key, it)| (&**key, it));
                for (key, child) in entries.chain(node.items().iter().map(|it| (key, it))) {
                    Self::new(child, self.report).sweep_as(key, unread);
                }
            }
            Usage::Unread if has_key(unread.inert) || key.starts_with("x-") => {
                self.info(crate::report::HARMLESS)
            }
            Usage::Unread => {
                let known = unread.reasons.iter().find(|(keys, _)| has_key(keys));
                self.dropped(known.map_or(
                    "Weft has no such setting: check its spelling and indentation, or delete it",
                    |it| it.1,
                ));
            }
        }
    }
}
