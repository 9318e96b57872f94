//! Reads the YAML that people write, goal files and the agent's file alike. Each error has its line, field and way out.
//!
//! ```text
//!  bytes --decode--> text --scan (sizes, stray commas)--> serde-saphyr --> types
//! ```
//!
//! The scan expands no alias, so a small file that stands for a large one costs no more than its own size.

use std::{fmt, ops::ControlFlow};

use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, Visitor},
};
use serde_saphyr::Options;

pub use self::encoding::decode;
use self::{commas::Commas, expansion::Expansion};
use super::{
    GoalError, GoalErrors,
    size::{MAX_DEPTH, MAX_DOCUMENTS, MAX_VALUES},
};

pub(super) mod commas;
mod encoding;
mod expansion;
mod messages;
mod walk;

/// Reads a file of one document.
pub fn document<T: DeserializeOwned>(text: &str) -> Result<T, GoalErrors> {
    read(text, |text, options| {
        serde_saphyr::from_str_with_options(text, options)
    })
}

/// Reads a file of any number of documents.
pub(super) fn documents<T: DeserializeOwned>(text: &str) -> Result<Vec<T>, GoalErrors> {
    read(text, |text, options| {
        serde_saphyr::from_multiple_with_options(text, options)
    })
}

fn read<T>(
    text: &str,
    deserialize: impl FnOnce(&str, Options) -> Result<T, serde_saphyr::Error>,
) -> Result<T, GoalErrors> {
    let needs_scan = !is_small(text.as_bytes()) || commas::may_split(text);
    if needs_scan {
        scan(text)?;
    }
    // The scan enforces the stated limits; the parser's own must not be lower.
    let options = serde_saphyr::options! {
        with_snippet: false,
        budget: serde_saphyr::budget! {
            enforce_alias_anchor_ratio: false,
            max_aliases: MAX_VALUES,
            max_anchors: MAX_VALUES,
            max_merge_keys: MAX_VALUES,
            max_nodes: MAX_VALUES,
            max_depth: MAX_DEPTH,
            max_documents: MAX_DOCUMENTS,
        },
    };
    deserialize(text, options).or_else(|error| {
        if !needs_scan {
            // It has the better message for too deep a nesting.
            scan(text)?;
        }
        Err(messages::explain(text, &error).into())
    })
}

/// True for a file that is short and has no aliases. It is read in well under a millisecond.
#[must_use]
pub fn is_small(file: &[u8]) -> bool {
    file.len() <= 2 << 10 && !file.contains(&b'*')
}

/// Refuses any YAML text that is past the limits of goal files on depth, documents and expanded size.
pub fn check_limits(text: &str) -> Result<(), GoalErrors> {
    measure(text, |_| {})
}

fn scan(text: &str) -> Result<(), GoalErrors> {
    let mut commas = Commas::new(text);
    measure(text, |step| commas.see(step))?;
    commas.finish()
}

fn measure(text: &str, mut visit: impl FnMut(&walk::Step<'_, '_>)) -> Result<(), GoalErrors> {
    let mut expansion = Expansion::default();
    let excess = walk::walk(text, |step| {
        visit(step);
        match expansion.see(step) {
            Some(message) => {
                ControlFlow::Break(GoalError::new(&step.path(), step.line(), &message))
            }
            None => ControlFlow::Continue(()),
        }
    });
    excess.map_or(Ok(()), |error| Err(error.into()))
}

/// The line of the field at `path`, as in `nodes[1].name`; 0 if the text does not spell it out.
#[must_use]
pub fn line_of(text: &str, path: &str) -> u64 {
    let found = walk::walk(text, |step| {
        match step.event.is_node() && step.path() == path {
            true => ControlFlow::Break(step.line()),
            false => ControlFlow::Continue(()),
        }
    });
    found.unwrap_or(0)
}

/// A number in any of YAML's spellings (`1_000`, `0x10`, `1e3`) in decimal notation, or a text as it is.
#[derive(Debug)]
pub struct Numeral(pub String);

impl<'de> Deserialize<'de> for Numeral {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Reader;

        impl Visitor<'_> for Reader {
            type Value = Numeral;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a number")
            }

            fn visit_u64<E>(self, number: u64) -> Result<Numeral, E> {
                Ok(Numeral(number.to_string()))
            }

            fn visit_i64<E>(self, number: i64) -> Result<Numeral, E> {
                Ok(Numeral(number.to_string()))
            }

            fn visit_f64<E>(self, number: f64) -> Result<Numeral, E> {
                Ok(Numeral(number.to_string()))
            }

            fn visit_str<E>(self, text: &str) -> Result<Numeral, E> {
                Ok(Numeral(text.to_owned()))
            }

            fn visit_unit<E>(self) -> Result<Numeral, E> {
                Ok(Numeral(String::new()))
            }
        }

        deserializer.deserialize_any(Reader)
    }
}
