//! The options that all client commands share.

use clap::Args;
use control_model::name::{NameError, Slot};
use serde::{Serialize, de::DeserializeOwned};

use crate::client::{ApiRequest, Leads};
pub(crate) use crate::output::{Format, Output};

/// Connection and output options.
#[derive(Debug, Args)]
pub(crate) struct Common {
    #[command(flatten)]
    pub(crate) leads: Leads,
    /// The output format.
    #[arg(short, long, value_enum, default_value = "table")]
    pub(crate) output: Format,
}

impl Common {
    /// Asks, and writes the answer as JSON, or as `text` makes it.
    pub(crate) fn answer<T: Serialize + DeserializeOwned>(
        &self,
        ask: &ApiRequest<'_>,
        text: impl FnOnce(&T) -> String,
    ) -> anyhow::Result<()> {
        self.write(&self.leads.ask(ask)?, text)
    }

    /// Writes an answer as JSON, or as `text` makes it.
    pub(crate) fn write<T: Serialize + DeserializeOwned>(
        &self,
        answer: &T,
        text: impl FnOnce(&T) -> String,
    ) -> anyhow::Result<()> {
        self.output.write(answer, text)
    }
}

/// Reads `a/b/c/0`, or `a/b/c#0` as the API writes it.
pub(crate) fn slot(text: &str) -> Result<Slot, NameError> {
    match text.rsplit_once('/') {
        Some((service, number)) if service.matches('/').count() == 2 => {
            format!("{service}#{number}").parse()
        }
        _ => text.parse(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_may_be_written_as_a_path() {
        for text in ["a/b/c/0", "a/b/c#0"] {
            assert_eq!(slot(text).map(String::from), Ok("a/b/c#0".to_owned()));
        }
        for text in ["a/b/c", "a/b/0", "a/b/c/x", "a/b/c/d/0", "a/../c/0"] {
            assert!(slot(text).is_err(), "{text}");
        }
    }
}
