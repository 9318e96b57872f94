//! Converts a scenario's applications to goals, and patches them.

use std::{path::Path, process::Command};

use control_model::goal::{self, GoalError, GoalErrors, yaml};
use serde_json::{Map, Value};

use super::document::Application;

impl Application {
    /// The arguments that name its files for `weft apply` and `weft convert`.
    pub(super) fn arguments(&self) -> Vec<&str> {
        let options = self.options.iter().map(String::as_str);
        ["--file", &self.file].into_iter().chain(options).collect()
    }

    /// The goal file that its files in `folder` stand for.
    pub(super) fn convert(&self, weft: &Path, folder: &Path) -> Result<String, String> {
        let output = Command::new(weft)
            .arg("convert")
            .args(self.arguments())
            .current_dir(folder)
            .output();
        let output = output.map_err(|error| format!("failed to start weft convert: {error}"))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let error = stderr.split_once("error: ").map_or(&*stderr, |it| it.1);
        Err(error.trim().replace('\n', " "))
    }

    /// Applies its patch to the converted text and returns the checked goals.
    pub(super) fn resolve(&mut self, text: &str) -> Result<Vec<goal::Application>, String> {
        let goals = goal::parse(text).map_err(without_lines)?;
        let Some(patch) = &self.patch else {
            return Ok(goals);
        };
        if goals.len() != 1 {
            let (file, count) = (&self.file, goals.len());
            return Err(format!(
                "{file} has {count} applications: patch a file with one"
            ));
        }
        let mut goal: Value = yaml::document(text).map_err(without_lines)?;
        merge(&mut goal["spec"], patch)?;
        goal::parse(self.patched.insert(format!("{goal:#}\n"))).map_err(without_lines)
    }
}

/// The lines are those of a generated text, which the user never sees.
fn without_lines(errors: GoalErrors) -> String {
    let errors = errors
        .0
        .into_iter()
        .map(|it| GoalError { line: 0, ..it }.to_string());
    errors.collect::<Vec<_>>().join("; ")
}

/// A JSON merge patch (RFC 7396), except that a mapping over a list patches the entries with those names.
pub(super) fn merge(target: &mut Value, patch: &Map<String, Value>) -> Result<(), String> {
    if !target.is_array() && !target.is_object() {
        *target = Map::new().into();
    }
    for (key, value) in patch {
        let slot = match target {
            Value::Array(entries) => {
                let entry = entries.iter_mut().find(|it| it["name"] == **key);
                entry.ok_or_else(|| {
                    format!("the goal has no entry named {key:?}: weft convert shows the names")
                })?
            }
            Value::Object(fields) if value.is_null() => {
                fields.remove(key);
                continue;
            }
            _ => &mut target[key],
        };
        match value {
            Value::Object(inner) => merge(slot, inner)?,
            other => *slot = other.clone(),
        }
    }
    Ok(())
}
