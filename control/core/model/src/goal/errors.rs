//! The errors of a file. Their number and length are bounded, whatever the file holds.

use std::{fmt, io};

use serde::{Deserialize, Serialize};

use super::size::MAX_ERRORS;
use crate::text::{printable, shortened};

/// Bytes of a path.
const PATH_BYTES: usize = 200;
/// Bytes of any message.
const MESSAGE_BYTES: usize = 1_200;
/// Bytes of a message that is a value and a way out.
const LISTED_MESSAGE_BYTES: usize = 400;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
pub struct GoalErrors(pub Vec<GoalError>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GoalError {
    /// The field, as in `spec.services[1].requests.cpu`; empty where the file could not be read so far.
    pub path: String,
    /// The line in the file, from 1; 0 where it is not known.
    pub line: u64,
    /// The problem, the offending value and a hint.
    pub message: String,
}

impl GoalError {
    /// An error of one printable line; a long path or message is cut short.
    #[must_use]
    pub fn new(path: &str, line: u64, message: &str) -> Self {
        Self {
            path: printable(&shortened(path, PATH_BYTES)).into_owned(),
            line,
            message: printable(&shortened(message, MESSAGE_BYTES)).into_owned(),
        }
    }
}

impl fmt::Display for GoalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.line > 0 {
            write!(f, "line {}: ", self.line)?;
        }
        if !self.path.is_empty() {
            write!(f, "{}: ", self.path)?;
        }
        f.write_str(&self.message)
    }
}

impl std::error::Error for GoalError {}

impl From<GoalError> for GoalErrors {
    fn from(error: GoalError) -> Self {
        Self(vec![error])
    }
}

impl From<GoalError> for io::Error {
    fn from(error: GoalError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Keeps the first [`MAX_ERRORS`] errors and counts the others.
#[derive(Debug, Default)]
pub struct ErrorList {
    first: Vec<GoalError>,
    more: usize,
}

impl ErrorList {
    pub fn push(&mut self, path: &str, line: u64, message: &str) {
        if self.first.len() < MAX_ERRORS {
            let message = shortened(message, LISTED_MESSAGE_BYTES);
            self.first.push(GoalError::new(path, line, &message));
        } else {
            self.more += 1;
        }
    }

    pub fn finish(mut self) -> Result<(), GoalErrors> {
        if self.more > 0 {
            let message = format!("and {} more: fix these to see them", self.more);
            self.first.push(GoalError::new("", 0, &message));
        }
        match self.first.is_empty() {
            true => Ok(()),
            false => Err(GoalErrors(self.first)),
        }
    }
}

/// A broken rule in a value that is already parsed, and so has no line.
#[derive(Debug)]
pub struct InvalidField {
    pub path: String,
    pub problem: String,
}
