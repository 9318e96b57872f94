//! The output formats.

use clap::{Args, ValueEnum};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::terminal;

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Human-readable text.
    Table,
    /// Text with additional columns, if there are any.
    Wide,
    /// JSON, for scripts.
    Json,
    /// YAML, with the same fields as JSON.
    Yaml,
}

impl Format {
    /// Writes an answer in this format; `text` makes the human-readable one.
    pub(crate) fn write<T: Serialize + DeserializeOwned>(
        self,
        answer: &T,
        text: impl FnOnce(&T) -> String,
    ) -> anyhow::Result<()> {
        // Erased, so that a type's encoder is compiled once for all formats.
        let answer: &dyn erased_serde::Serialize = answer;
        let text = match self {
            Self::Json => terminal::json(answer)?,
            Self::Yaml => terminal::yaml(answer)?,
            Self::Table | Self::Wide => {
                terminal::fitted(text(&terminal::for_display(&serde_json::to_vec(answer)?)?))
            }
        };
        terminal::write(&format!("{text}\n")).map(drop)
    }

    /// Writes a result that the command made itself: `text` for people, else `fields`.
    pub(crate) fn print(self, fields: &Value, text: &str) -> anyhow::Result<()> {
        match self.is_text() {
            // Such text holds paths and commands to copy, so it is not wrapped.
            true => terminal::write(&format!("{text}\n")).map(drop),
            false => self.write(fields, |_| String::new()),
        }
    }

    pub(crate) fn is_text(self) -> bool {
        matches!(self, Self::Table | Self::Wide)
    }
}

/// The output option of commands that call no lead.
#[derive(Debug, Args)]
pub(crate) struct Output {
    /// The output format.
    #[arg(
        id = "output",
        short = 'o',
        long = "output",
        value_name = "OUTPUT",
        value_enum,
        default_value = "table"
    )]
    pub(crate) format: Format,
}
