//! The leads' verdict beside applications and services.

use control_api::http::{Application, Condition, Severity};
use serde::{Deserialize, Serialize};

use super::table::{Rows, or_dash};

/// An application of `GET /v1/applications` with the worst of its services' conditions.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct JudgedApplication {
    #[serde(flatten)]
    pub(crate) application: Application,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) condition: Option<Condition>,
}

impl Rows for JudgedApplication {
    const HEADER: &'static [&'static str] =
        &["APPLICATION", "READY", "SERVICES", "GENERATION", "STATUS"];
    const IS_NAMESPACED: bool = true;

    fn row(&self) -> Vec<String> {
        let mut row = self.application.row();
        row.push(status(self.condition.as_ref()));
        row
    }

    fn notes(&self) -> Vec<String> {
        with_condition(self.application.notes(), self.condition.as_ref())
    }
}

pub(super) fn status(condition: Option<&Condition>) -> String {
    or_dash(condition.map(|it| &it.code))
}

/// Puts a warning, a fault or the time since which it is offline before the other notes, unless one of them has its cause.
pub(super) fn with_condition(mut notes: Vec<String>, condition: Option<&Condition>) -> Vec<String> {
    match condition.filter(|it| it.severity >= Severity::Warning || it.code == "offline") {
        Some(it) if it.cause.is_empty() => notes.insert(0, it.message.clone()),
        Some(it) if notes.iter().all(|note| !note.contains(&it.cause)) => {
            notes.insert(0, format!("{}: {}", it.message, it.cause));
        }
        _ => {}
    }
    notes
}
