//! The command blocks of a page in `docs/`, which tests run as they stand.

use std::fs;

use anyhow::{Context, Result};

use crate::build;

#[cfg(test)]
mod lists;
#[cfg(test)]
mod source;

/// The blocks that have not run yet, each with its heading.
#[derive(Debug)]
pub(crate) struct Manual(Vec<(String, String)>);

impl Manual {
    pub(crate) fn read(path: &str) -> Result<Self> {
        Self::in_language(path, "sh")
    }

    pub(crate) fn in_language(path: &str, language: &str) -> Result<Self> {
        let page = fs::read_to_string(build::root().join(path))?;
        let mut blocks = Vec::new();
        for section in page.split("\n## ") {
            let heading = section.lines().next().unwrap_or_default();
            let scripts = section
                .split("```")
                .filter_map(|it| it.strip_prefix(language)?.strip_prefix('\n'));
            blocks.extend(scripts.map(|it| (heading.to_owned(), it.to_owned())));
        }
        Ok(Self(blocks))
    }

    /// Takes the next block under a heading.
    pub(crate) fn take(&mut self, heading: &str) -> Result<String> {
        let place = self.0.iter().position(|(it, _)| it == heading);
        Ok(self
            .0
            .remove(place.with_context(|| format!("no commands are left under {heading}"))?)
            .1)
    }

    pub(crate) fn left(&self) -> Vec<&str> {
        self.0.iter().map(|(heading, _)| heading.as_str()).collect()
    }
}
