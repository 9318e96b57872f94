//! Makes one tree of a project's files: interpolation, `extends`, `include` and overrides.

use std::collections::BTreeMap;

use super::{
    disk,
    identity::{Identity, origin_in},
    variables::Variables,
};
use crate::{
    input::{Host, Input, Options, Origin},
    names::UNNAMED,
    report::{Report, Severity},
    tree::{self, Node, Usage, Value},
};

pub(super) const PROJECT_NAME: &str = "COMPOSE_PROJECT_NAME";
/// Levels of `extends` and `include`; a cycle ends here.
const MAX_NESTING: usize = 16;
/// Lists that an override replaces; it appends to all others.
const REPLACED: [&str; 3] = ["command", "entrypoint", "test"];

pub(super) struct Loader<'a> {
    variables: Variables<'a>,
    report: &'a Report,
}

impl<'a> Loader<'a> {
    pub(super) fn project(
        inputs: &[Input],
        options: &Options,
        host: &'a dyn Host,
        report: &'a Report,
    ) -> Option<(Node, Variables<'a>, Identity)> {
        let first = inputs.first()?;
        let mut variables = Variables::new(host, report);
        if let Some(folder) = options
            .env_folder
            .as_ref()
            .filter(|it| **it != first.folder)
        {
            variables.load(&origin_in(folder));
        }
        variables.load(&Origin::of(first));
        let mut documents = Vec::new();
        for input in inputs {
            // The paths of an override are relative to the first file.
            documents.extend(tree::parse(
                &Input {
                    folder: first.folder.clone(),
                    ..input.clone()
                },
                report,
            )?);
        }
        let written = documents.iter().rev().find_map(|it| it.get("name"));
        let written = written.and_then(|it| Some(variables.interpolate(it.text()?, &it.origin)));
        let name = variables
            .get(PROJECT_NAME)
            .or(written)
            .filter(|it| !it.is_empty());
        let Some(identity) = Identity::of(name.as_deref(), &first.folder, options) else {
            report.add(Severity::Refused, &Origin::of(first), UNNAMED);
            return None;
        };
        let name = name
            .filter(|_| options.name.is_none())
            .unwrap_or_else(|| identity.application.name.to_string());
        variables.defaults.insert(PROJECT_NAME.to_owned(), name);
        let loader = Self { variables, report };
        Some((loader.merged(documents, 0)?, loader.variables, identity))
    }

    fn refuse<T>(&self, node: &Node, reason: &str) -> Option<T> {
        self.report.add(Severity::Refused, &node.origin, reason);
        None
    }

    fn merged(&self, documents: Vec<Node>, depth: usize) -> Option<Node> {
        let mut whole = Node::new(documents.first()?.origin.clone(), Value::Null);
        for mut document in documents {
            self.prepare(&mut document);
            if let Some(list) = document.remove("include") {
                for item in into_list(list).items() {
                    merge(&mut whole, self.included(item, depth)?, "");
                }
            }
            let written = document.copy(self.report)?;
            for (_, service) in document
                .get_mut("services")
                .map(Node::entries_mut)
                .unwrap_or_default()
            {
                self.extend(service, &written, depth)?;
            }
            merge(&mut whole, document, "");
        }
        Some(whole)
    }

    fn open(&self, path: &Node) -> Option<Vec<Node>> {
        let name = path.text().unwrap_or_default();
        match disk::input(&path.origin, name, self.variables.host, self.report) {
            Ok(input) => Some(tree::parse(&input, self.report)?)
                .filter(|it| !it.is_empty())
                .or_else(|| self.refuse(path, &format!("{name} is empty: leave it out"))),
            Err(error) => self.refuse(
                path,
                &format!("failed to read {name}: {error}; name a Compose file on this machine"),
            ),
        }
    }

    fn included(&self, item: &Node, depth: usize) -> Option<Node> {
        if depth == MAX_NESTING {
            return self.refuse(item, "the files include each other: break the cycle");
        }
        if let Some((_, other)) = item.entries().iter().find(|it| it.0 != "path") {
            return self.refuse(
                other,
                "only path is read here: convert the output of docker compose config",
            );
        }
        let mut documents = Vec::new();
        for path in into_list(item.get("path").unwrap_or(item).clone()).items() {
            documents.extend(self.open(path)?);
        }
        let sizes = self
            .variables
            .defaults
            .iter()
            .map(|it| tree::NODE_BYTES + it.0.len() + it.1.len());
        let mut variables = self
            .report
            .spend(&item.origin, sizes.sum())
            .then(|| self.variables.clone())?;
        variables.load(&documents.first()?.origin);
        Self {
            variables,
            report: self.report,
        }
        .merged(documents, depth + 1)
    }

    fn extend(&self, service: &mut Node, document: &Node, depth: usize) -> Option<()> {
        let Some(extends) = service.remove("extends") else {
            return Some(());
        };
        if depth == MAX_NESTING {
            return self.refuse(&extends, "the services extend each other: break the cycle");
        }
        if let Some((_, other)) = extends
            .entries()
            .iter()
            .find(|it| it.0 != "file" && it.0 != "service")
        {
            return self.refuse(other, "is not known: use file and service");
        }
        let mut other = None;
        if let Some(path) = extends.get("file") {
            self.prepare(other.insert(self.open(path)?.swap_remove(0)));
        }
        let document = other.as_ref().unwrap_or(document);
        let name = extends
            .get("service")
            .unwrap_or(&extends)
            .text()
            .unwrap_or_default();
        let services = document
            .get("services")
            .filter(|it| self.report.spend(&it.origin, it.entries().len()));
        let Some(base) = services.and_then(|it| it.get(name)) else {
            return self.refuse(
                &extends,
                &format!(
                    "there is no service {name:?}: name one of {}",
                    document.origin.file.name
                ),
            );
        };
        let mut base = base.copy(self.report)?;
        self.extend(&mut base, document, depth + 1)?;
        base.origin = service.origin.clone();
        let own = std::mem::replace(service, base);
        merge(service, own, "");
        Some(())
    }

    /// Interpolates a document, and gives one form to the fields that have two.
    fn prepare(&self, document: &mut Node) {
        self.interpolate(document);
        // Extensions hold anchors, which are read where they are used.
        for (_, extension) in document
            .entries()
            .iter()
            .filter(|it| it.0.starts_with("x-"))
        {
            extension.usage.set(Usage::Settled);
        }
        for (_, service) in document
            .get_mut("services")
            .map(Node::entries_mut)
            .unwrap_or_default()
        {
            for (key, node) in service.entries_mut() {
                match &**key {
                    "environment" | "depends_on" | "networks" => make_mapping(node),
                    "env_file" | "tmpfs" => *node = into_list(node.clone()),
                    _ => {}
                }
            }
        }
    }

    fn interpolate(&self, node: &mut Node) {
        match &mut node.value {
            _ if node.tag.as_deref() == Some("reset") => node.value = Value::Null,
            Value::Null => {}
            Value::Scalar { text, .. } => *text = self.variables.interpolate(text, &node.origin),
            Value::List(items) => items.iter_mut().for_each(|it| self.interpolate(it)),
            Value::Map(entries) => entries
                .iter_mut()
                .for_each(|it| self.interpolate(&mut it.1)),
        }
    }
}

fn into_list(node: Node) -> Node {
    match node.value {
        Value::Null | Value::List(_) => node,
        _ => Node {
            tag: node.tag.clone(),
            ..Node::new(node.origin.clone(), Value::List(vec![node]))
        },
    }
}

/// Turns a list of `NAME` and `NAME=value` into a mapping.
fn make_mapping(node: &mut Node) {
    let Value::List(items) = &node.value else {
        return;
    };
    let entry = |item: &Node| {
        let mut parts = item.text()?.splitn(2, '=').map(str::to_owned);
        let name = parts.next()?;
        let value = parts.next().map_or(Value::Null, |text| Value::Scalar {
            text,
            is_quoted: true,
        });
        Some((name, Node::new(item.origin.clone(), value)))
    };
    if let Some(entries) = items.iter().map(entry).collect::<Option<BTreeMap<_, _>>>() {
        node.value = Value::Map(entries.into_iter().collect());
        node.label(&node.origin.path.clone());
    }
}

/// Applies an override to the value of `key`.
fn merge(base: &mut Node, mut over: Node, key: &str) {
    match (&mut base.value, &mut over.value) {
        _ if matches!(over.tag.as_deref(), Some("reset" | "override")) => *base = over,
        (Value::Map(entries), Value::Map(overrides)) => {
            let places: BTreeMap<_, _> = entries.iter().map(|it| it.0.clone()).zip(0..).collect();
            for (key, value) in overrides.drain(..) {
                match places.get(&key) {
                    Some(&place) => merge(&mut entries[place].1, value, &key),
                    None => entries.push((key, value)),
                }
            }
            entries.retain(|it| it.1.tag.as_deref() != Some("reset"));
        }
        (Value::List(items), Value::List(more)) if !REPLACED.contains(&key) => items.append(more),
        (Value::Map(_) | Value::List(_), Value::Null) if !REPLACED.contains(&key) => {}
        _ => *base = over,
    }
}
