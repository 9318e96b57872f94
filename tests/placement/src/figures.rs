//! The results, each with its gate if it has one.

use anyhow::{Result, ensure};
use serde_json::{Map, Value, json};

#[derive(Debug)]
pub(crate) struct Figures {
    prints: bool,
    all: Map<String, Value>,
    missed: Vec<String>,
}

impl Figures {
    /// With `prints`, each figure is printed as soon as it is known.
    pub(crate) fn new(prints: bool) -> Self {
        Self {
            prints,
            all: Map::new(),
            missed: Vec::new(),
        }
    }

    pub(crate) fn note(&self, text: &str) {
        if self.prints {
            println!("{text}");
        }
    }

    pub(crate) fn add(&mut self, name: &str, value: f64) {
        self.note(&format!("  {name:<56} {value:>10.3}"));
        self.all.insert(name.to_owned(), json!({ "value": value }));
    }

    /// Adds a figure that must not exceed `most`.
    pub(crate) fn gated(&mut self, name: &str, value: f64, most: f64) {
        let holds = value <= most;
        let verdict = if holds { "holds" } else { "MISSED" };
        self.note(&format!(
            "  {name:<56} {value:>10.3}   at most {most}: {verdict}"
        ));
        let figure = json!({ "value": value, "at_most": most, "holds": holds });
        self.all.insert(name.to_owned(), figure);
        if !holds {
            self.missed.push(name.to_owned());
        }
    }

    pub(crate) fn json(&self) -> Value {
        self.all.clone().into()
    }

    pub(crate) fn check(&self) -> Result<()> {
        ensure!(self.missed.is_empty(), "missed: {}", self.missed.join("; "));
        Ok(())
    }
}
