//! YAML and JSON as a tree in which every node knows its origin and whether it was read. Aliases and merge keys are expanded.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
};

use control_model::{
    goal::{
        size::{MAX_DEPTH, MAX_FILE_BYTES},
        yaml::check_limits,
    },
    text::shortened,
};
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};

use crate::{
    input::{Input, Origin},
    report::{Report, Severity},
};

const MAX_PATH_BYTES: usize = 200;
/// The work that a node counts for, beside its text.
pub(crate) const NODE_BYTES: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Usage {
    Unread,
    /// Its children answer for themselves.
    Entered,
    /// Carried over or reported, with all its children.
    Settled,
}

#[derive(Clone)]
pub(crate) enum Value {
    Null,
    Scalar { text: String, is_quoted: bool },
    List(Vec<Node>),
    Map(Vec<(String, Node)>),
}

#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) origin: Origin,
    pub(crate) value: Value,
    /// Without its `!`.
    pub(crate) tag: Option<String>,
    pub(crate) usage: Cell<Usage>,
}

impl Node {
    pub(crate) fn new(origin: Origin, value: Value) -> Self {
        Self {
            origin,
            value,
            tag: None,
            usage: Cell::new(Usage::Unread),
        }
    }

    pub(crate) fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Scalar { text, .. } => Some(text),
            _ => None,
        }
    }

    pub(crate) fn entries(&self) -> &[(String, Self)] {
        match &self.value {
            Value::Map(entries) => entries,
            _ => &[],
        }
    }

    pub(crate) fn entries_mut(&mut self) -> &mut [(String, Self)] {
        match &mut self.value {
            Value::Map(entries) => entries,
            _ => &mut [],
        }
    }

    pub(crate) fn items(&self) -> &[Self] {
        match &self.value {
            Value::List(items) => items,
            _ => &[],
        }
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Self> {
        self.entries().iter().find(|it| it.0 == key).map(|it| &it.1)
    }

    pub(crate) fn get_mut(&mut self, key: &str) -> Option<&mut Self> {
        self.entries_mut()
            .iter_mut()
            .find(|it| it.0 == key)
            .map(|it| &mut it.1)
    }

    pub(crate) fn remove(&mut self, key: &str) -> Option<Self> {
        let Value::Map(entries) = &mut self.value else {
            return None;
        };
        let index = entries.iter().position(|it| it.0 == key)?;
        Some(entries.remove(index).1)
    }

    fn children(&self) -> impl Iterator<Item = &Self> {
        self.items()
            .iter()
            .chain(self.entries().iter().map(|it| &it.1))
    }

    fn depth(&self) -> usize {
        self.children().map(|it| it.depth() + 1).max().unwrap_or(0)
    }

    /// A copy that counts towards the limit of work.
    pub(crate) fn copy(&self, report: &Report) -> Option<Self> {
        report
            .spend(&self.origin, self.size())
            .then(|| self.clone())
    }

    fn size(&self) -> usize {
        let keys = self.entries().iter().map(|it| it.0.len());
        NODE_BYTES
            + self.text().map_or(0, str::len)
            + keys.chain(self.children().map(Self::size)).sum::<usize>()
    }

    /// Sets its path, and those below it.
    pub(crate) fn label(&mut self, path: &str) {
        let path = shortened(path.trim_start_matches('.'), MAX_PATH_BYTES);
        if let Value::List(items) = &mut self.value {
            for (i, item) in items.iter_mut().enumerate() {
                item.label(&format!("{path}[{i}]"));
            }
        }
        for (key, value) in self.entries_mut() {
            value.label(&format!("{path}.{key}"));
        }
        self.origin.path = path.into();
    }
}

/// The documents of a file that are not empty; `None` after a refusal.
pub(crate) fn parse(input: &Input, report: &Report) -> Option<Vec<Node>> {
    let origin = Origin::of(input);
    let parsed = documents(&input.text, &origin, report);
    parsed
        .map_err(|(line, reason)| report.add(Severity::Refused, &origin.at(line), &reason))
        .ok()
}

/// A line and its problem.
type Fault = (u64, String);

fn documents(text: &str, file: &Origin, report: &Report) -> Result<Vec<Node>, Fault> {
    if text.len() > MAX_FILE_BYTES {
        return Err((
            0,
            format!(
                "the file is larger than {} MiB: split it",
                MAX_FILE_BYTES >> 20
            ),
        ));
    }
    if let Some(error) = check_limits(text)
        .err()
        .and_then(|it| it.0.into_iter().next())
    {
        return Err((error.line, error.message));
    }
    let mut anchors: BTreeMap<usize, Node> = BTreeMap::new();
    // Each open collection, with its anchor and the siblings before it.
    let (mut open, mut nodes) = (Vec::new(), Vec::new());
    for step in Parser::new_from_str(text) {
        let (event, span) = step.map_err(|error| {
            let hint = if text.contains("{{") {
                TEMPLATE_HINT
            } else {
                "fix the YAML or JSON there"
            };
            (
                error.marker().line() as u64,
                format!("{}: {hint}", error.info()),
            )
        })?;
        let line = span.start.line() as u64;
        let too_much = || {
            (
                line,
                format!(
                    "an alias contains itself, or nests deeper than {MAX_DEPTH}: write its value out"
                ),
            )
        };
        let mut node = Node::new(file.at(line), Value::Null);
        node.tag = event.tag().map(|tag| tag.suffix().to_owned());
        let mut anchor = event.anchor_id();
        match &event {
            Event::Scalar(text, style, ..) => {
                let is_quoted = *style != ScalarStyle::Plain || node.tag.as_deref() == Some("str");
                if is_quoted || !matches!(&**text, "" | "~" | "null" | "Null" | "NULL") {
                    node.value = Value::Scalar {
                        text: text.to_string(),
                        is_quoted,
                    };
                }
            }
            Event::Alias(id) => {
                let target = anchors
                    .get(id)
                    .filter(|it| it.depth() + open.len() <= MAX_DEPTH);
                node = target.and_then(|it| it.copy(report)).ok_or_else(too_much)?;
            }
            Event::SequenceStart(..) | Event::MappingStart(..) => {
                open.push((node, anchor, std::mem::take(&mut nodes)));
                continue;
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let children = nodes;
                (node, anchor, nodes) = open.pop().expect("the parser ends only what it began");
                node.value = match event {
                    Event::SequenceEnd => Value::List(children),
                    _ => mapping(children)?,
                };
            }
            _ => continue,
        }
        if let Some(anchor) = anchor {
            anchors.insert(anchor, node.copy(report).ok_or_else(too_much)?);
        }
        if !report.spend(&node.origin, NODE_BYTES + node.text().map_or(0, str::len)) {
            return Err(too_much());
        }
        nodes.push(node);
    }
    nodes.retain(|it| !matches!(it.value, Value::Null));
    nodes.iter_mut().for_each(|it| it.label(""));
    Ok(nodes)
}

const TEMPLATE_HINT: &str = "if this is a template, render it first, as with helm template";

/// `children` are keys and values in turn. A value takes the line of its key.
fn mapping(children: Vec<Node>) -> Result<Value, Fault> {
    let (mut entries, mut merged, mut keys) = (Vec::new(), Vec::new(), BTreeSet::new());
    let mut children = children.into_iter();
    while let (Some(key), Some(mut value)) = (children.next(), children.next()) {
        let line = key.origin.line;
        let Value::Scalar { text, is_quoted } = key.value else {
            return Err((line, format!("a key is not text: {TEMPLATE_HINT}")));
        };
        value.origin.line = line;
        if text == "<<" && !is_quoted {
            match value.value {
                Value::List(items) => merged.extend(items),
                _ => merged.push(value),
            }
        } else if keys.insert(text.clone()) {
            entries.push((text, value));
        } else {
            // Charts often repeat a label.
            let first = entries.iter().rev().take(MAX_DEPTH).find(|it| it.0 == text);
            if value.text().is_none() || first.and_then(|it| it.1.text()) != value.text() {
                return Err((line, format!("the key {text:?} appears twice: keep one")));
            }
        }
    }
    for source in merged {
        let Value::Map(inherited) = source.value else {
            return Err((
                source.origin.line,
                "<< takes mappings: name the anchor of one".to_owned(),
            ));
        };
        entries.extend(inherited.into_iter().filter(|it| keys.insert(it.0.clone())));
    }
    Ok(Value::Map(entries))
}
