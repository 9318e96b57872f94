//! Validates what an instance is started with: its image, command and environment, by the limits of `execve`.

use std::collections::BTreeMap;

use super::Check;
use crate::goal::{
    document::{ServiceDoc, Text, Value, Variable},
    image_objection,
    size::{MAX_ARGUMENT_BYTES, MAX_EXEC_BYTES},
};

/// Bytes that the kernel counts beside each argument and variable: its NUL and its pointer.
const OVERHEAD: usize = 9;

impl Check {
    pub(super) fn image(&mut self, path: &str, text: &Text) -> String {
        if let Some(way_out) = image_objection(&text.value) {
            let message = format!("{:?} is not an image reference: {way_out}", text.value);
            self.error(path, text.referenced.line(), message);
        }
        text.value.clone()
    }

    /// A program and its arguments, to be run with `env`.
    pub(super) fn command(
        &mut self,
        path: &str,
        words: &[Text],
        env: &BTreeMap<String, String>,
    ) -> Vec<String> {
        let command = self.words(path, words);
        self.exec_size(path, words.iter(), env);
        command
    }

    /// A program and its arguments, each checked alone.
    pub(super) fn words(&mut self, path: &str, words: &[Text]) -> Vec<String> {
        if let Some(program) = words.first().filter(|it| it.value.is_empty()) {
            let message = "\"\" is not a program: name the one to run";
            self.error(&format!("{path}[0]"), program.referenced.line(), message);
        }
        self.arguments(path, words);
        words.iter().map(|word| word.value.clone()).collect()
    }

    pub(super) fn arguments(&mut self, path: &str, words: &[Text]) {
        for (i, word) in words.iter().enumerate() {
            if let Some(message) = objection(&word.value, MAX_ARGUMENT_BYTES) {
                self.error(&format!("{path}[{i}]"), word.referenced.line(), message);
            }
        }
    }

    /// Checks the size of all that a program is started with.
    pub(super) fn exec_size<'a>(
        &mut self,
        path: &str,
        mut words: impl Iterator<Item = &'a Text> + Clone,
        env: &BTreeMap<String, String>,
    ) {
        let variables = env.iter().map(|(name, value)| name.len() + 1 + value.len());
        let sizes = words.clone().map(|word| word.value.len()).chain(variables);
        let total: usize = sizes.map(|size| size + OVERHEAD).sum();
        if total > MAX_EXEC_BYTES {
            let message = format!(
                "has {total} bytes together with env, and the limit for starting a program is {MAX_EXEC_BYTES}: put large values in files"
            );
            let line = words.next().map_or(0, |word| word.referenced.line());
            self.error(path, line, message);
        }
    }

    pub(super) fn env(&mut self, path: &str, service: &ServiceDoc) -> BTreeMap<String, String> {
        let mut env = BTreeMap::new();
        for Variable { name, value } in &service.env.0 {
            let (name, line) = (&name.value, name.referenced.line());
            let value = match value {
                Value::Text(value) => value,
                Value::Inherited => {
                    let message = format!(
                        "{name:?} has no '=', and no value is taken from your shell: write NAME=value, in quotes if it has a comma"
                    );
                    self.error(path, line, message);
                    continue;
                }
                Value::Reference => {
                    let message = format!(
                        "{name:?} has valueFrom, which Weft does not resolve: give a value, or for a secret write secrets: [{{ name: SECRET, env: {name} }}] and run weft secret set"
                    );
                    self.error(path, line, message);
                    continue;
                }
            };
            self.variable(path, name, line);
            if let Some(message) =
                objection(value, MAX_ARGUMENT_BYTES.saturating_sub(name.len() + 1))
            {
                self.error(&format!("{path}.{name}"), line, message);
            }
            if env.insert(name.clone(), value.clone()).is_some() {
                self.error(
                    path,
                    line,
                    format!("{name:?} is set twice: keep one of them"),
                );
            }
        }
        env
    }

    /// Checks the name of an environment variable.
    pub(super) fn variable(&mut self, path: &str, name: &str, line: u64) {
        let well_formed = name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"_.-".contains(&b))
            && name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
            && (1..MAX_ARGUMENT_BYTES).contains(&name.len());
        if !well_formed {
            let message = format!(
                "{name:?} is not a valid variable name: use a letter or '_', then also digits, '.' and '-'"
            );
            self.error(path, line, message);
        } else if name.starts_with("WEFT_") {
            let message = format!("{name:?} is set by Weft: choose a name without WEFT_");
            self.error(path, line, message);
        }
    }
}

/// The reason why Linux would not pass `value` to a program.
fn objection(value: &str, most: usize) -> Option<String> {
    if value.len() > most {
        Some(format!(
            "has {} bytes, and Linux passes at most {most} to a program: put it in files, and pass the path",
            value.len()
        ))
    } else if value.contains('\0') {
        Some(format!(
            "{value:?} has a NUL, which no program can be given: remove it, or put the value in files"
        ))
    } else {
        None
    }
}
