//! A container's variables, and its command with their `$(NAME)` references.

use std::collections::BTreeMap;

use super::{Manifests, Workload, container::quantity, data::Reference};
use crate::{
    field::Field,
    service::{Content, ServiceDraft},
};

/// The variables whose values only a running instance knows, each with the shell word that gives it, if there is one.
type Late<'a> = BTreeMap<&'a str, Option<&'static str>>;

/// Splits text into pairs of a literal and the name of the reference after it. `$$` is a dollar sign.
fn references(mut rest: &str) -> Vec<(String, Option<&str>)> {
    let (mut parts, mut literal) = (Vec::new(), String::new());
    // The search for a closing bracket stops at the next reference, which keeps the time linear.
    let reference = |text: &str| {
        text.strip_prefix('(')?
            .find([')', '$'])
            .filter(|end| text[end + 1..].starts_with(')'))
    };
    while let Some((before, after)) = rest.split_once('$') {
        literal += before;
        if let Some(end) = reference(after) {
            parts.push((std::mem::take(&mut literal), Some(&after[1..=end])));
            rest = &after[end + 2..];
        } else {
            literal.push('$');
            rest = after.strip_prefix('$').unwrap_or(after);
        }
    }
    parts.push((literal + rest, None));
    parts
}

enum Part<'t> {
    Text(String),
    /// A secret or a late variable, by its name.
    Variable(&'t str),
}

/// An unknown reference stays as it is, as on Kubernetes.
fn expand<'t>(field: Field<'t>, service: &ServiceDraft<'_>, late: &Late<'_>) -> Vec<Part<'t>> {
    let (mut parts, mut text) = (Vec::new(), String::new());
    for (literal, name) in references(field.text().unwrap_or_default()) {
        text += &literal;
        let Some(name) = name else { break };
        match service.env.get(name) {
            Some((_, Content::Text(value))) if field.spend(value.len()) => text += value,
            None if !late.contains_key(name) => text += &format!("$({name})"),
            _ => parts.extend([Part::Text(std::mem::take(&mut text)), Part::Variable(name)]),
        }
    }
    parts.push(Part::Text(text));
    parts
}

impl<'a> Manifests<'a> {
    pub(super) fn environment(
        &mut self,
        service: &mut ServiceDraft<'a>,
        workload: &Workload<'a>,
        container: Field<'a>,
    ) {
        for source in container.get("envFrom").items() {
            let Some(reference) =
                Reference::of(source, ["configMapRef", "secretRef"], self, workload.object)
            else {
                continue;
            };
            for key in reference.keys() {
                let name = format!("{}{key}", source.get("prefix").text().unwrap_or_default());
                if let Some((field, content)) = reference.entry(key, self) {
                    service.set_variable(field, &name, content);
                }
            }
        }
        let mut late = Late::new();
        for variable in container.get("env").items() {
            let Some(name) = variable.require("name").word() else {
                continue;
            };
            let from = variable.get("valueFrom");
            let entry = if !from.is_set() {
                self.value(service, name, variable.get("value"), &late)
                    .map(|it| (variable, it))
            } else if let Some(reference) = Reference::of(
                from,
                ["configMapKeyRef", "secretKeyRef"],
                self,
                workload.object,
            ) {
                let Some(entry) = reference
                    .field
                    .require("key")
                    .word()
                    .and_then(|key| reference.entry(key, self))
                else {
                    continue;
                };
                Some(entry)
            } else {
                from.accept();
                self.downward(service, workload, from)
                    .map(|it| (variable, Content::Text(it)))
            };
            if let Some((field, content)) = entry {
                service.set_variable(field, name, content);
                continue;
            }
            variable.dropped(format!("{name} is not set, since its value is not known before the instance runs: derive it in the entrypoint, where HOSTNAME is the instance's name and resolves to its address"));
            service.env.remove(name);
            late.insert(
                name,
                match from.at("fieldRef.fieldPath").peek() {
                    Some("metadata.name") => Some("\"$HOSTNAME\""),
                    _ => None,
                },
            );
        }
        command(service, container, &late);
    }

    /// A value that contains a secret is a secret itself.
    fn value(
        &mut self,
        service: &ServiceDraft<'a>,
        name: &str,
        field: Field<'a>,
        late: &Late<'a>,
    ) -> Option<Content> {
        let (parts, mut bytes) = (expand(field, service, late), Vec::new());
        if let [Part::Text(text)] = &parts[..] {
            return Some(Content::Text(text.clone()));
        }
        let own = format!("{}/{name}", service.name);
        for part in &parts {
            match part {
                Part::Text(text) => bytes.extend(text.as_bytes()),
                Part::Variable(other) => {
                    let (_, Content::Secret(secret)) = service.env.get(*other)? else {
                        return None;
                    };
                    let Some(value) = self
                        .draft
                        .secret_value(secret)
                        .filter(|it| field.spend(it.len()))
                    else {
                        field.changed(format!(
                            "contains the secret {other}, so its whole value is a secret of its own"
                        ));
                        return Some(self.draft.external_secret(
                            field,
                            &format!("{}-{own}", self.draft.goal.name.name),
                        ));
                    };
                    bytes.extend(value);
                }
            }
        }
        Some(self.draft.secret(field, &own, &bytes))
    }

    /// The values of the downward API that are the same for all instances.
    fn downward(
        &self,
        service: &ServiceDraft<'a>,
        workload: &Workload<'a>,
        from: Field<'a>,
    ) -> Option<String> {
        let (goal, resource) = (&service.goal, from.get("resourceFieldRef"));
        let (amount, scale) = match from
            .at("fieldRef.fieldPath")
            .or(resource.get("resource"))
            .word()?
        {
            "metadata.namespace" => {
                return Some(
                    workload
                        .object
                        .namespace
                        .unwrap_or(&self.namespace)
                        .to_owned(),
                );
            }
            "metadata.name" if goal.most_replicas() == 1 => {
                from.changed("is the name of the first instance, also if you scale the service");
                return Some(format!("{}-0", service.name));
            }
            "requests.cpu" => (goal.requests.cpu.as_milli(), 1e3),
            "limits.cpu" => (goal.runtime.limits.cpu.as_milli(), 1e3),
            "requests.memory" => (goal.requests.memory.get(), 1.0),
            "limits.memory" => (goal.runtime.limits.memory.get(), 1.0),
            path => {
                let key = path.strip_prefix("metadata.labels['")?.strip_suffix("']")?;
                return workload
                    .labels
                    .get(key)
                    .filter(|it| from.spend(it.len()))
                    .map(ToString::to_string);
            }
        };
        let divisor = quantity(resource.get("divisor"), scale).filter(|it| *it > 0);
        (amount > 0).then(|| amount.div_ceil(divisor.unwrap_or(scale as u64)).to_string())
    }
}

/// A shell inserts the values that may not stand in the goal, or are not known yet.
fn command(service: &mut ServiceDraft<'_>, container: Field<'_>, late: &Late<'_>) {
    let [command, args] = ["command", "args"].map(|key| container.get(key).items());
    let (mut words, mut script, mut needs_shell) = (Vec::new(), "exec".to_owned(), false);
    for field in command.iter().chain(&args) {
        let (mut word, mut quoted) = (String::new(), String::new());
        for part in expand(*field, service, late) {
            let text = match part {
                Part::Text(text) => text,
                Part::Variable(name) => {
                    let secret = service
                        .env
                        .contains_key(name)
                        .then(|| format!("\"${name}\""));
                    let inserted = secret.as_deref().or_else(|| *late.get(name)?);
                    if let Some(inserted) = inserted.filter(|_| !command.is_empty()) {
                        field.changed(format!(
                            "/bin/sh inserts {name} at the start, so the image must have a shell"
                        ));
                        (quoted, needs_shell) = (quoted + inserted, true);
                        continue;
                    }
                    match secret {
                        Some(_) => field.refuse(format!("the secret {name} would be text in the goal: add command with the image's program, so that a shell can insert it")),
                        None => field.changed(format!("$({name}) stays as it is, since its value is not known")),
                    }
                    format!("$({name})")
                }
            };
            word += &text;
            if !text.is_empty() {
                quoted += &format!("'{}'", text.replace('\'', r"'\''"));
            }
        }
        words.push(word);
        script += &format!(" {}", if quoted.is_empty() { "''" } else { &quoted });
    }
    if needs_shell {
        if let Some(name) = service.env.keys().find(|it| it.contains(['.', '-'])) {
            container.refuse(format!(
                "its command needs a shell, which would lose the variable {name}: rename that"
            ));
        }
        service.goal.command = vec!["/bin/sh".to_owned(), "-c".to_owned(), script];
    } else {
        service.goal.runtime.args = words.split_off(command.len());
        service.goal.command = words;
    }
}
