//! The revision of a list or a watch.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// A state of the mesh, written `INCARNATION.INDEX`: later ones are greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Revision {
    /// Raised by restore and recovery. A client with another incarnation starts over.
    pub incarnation: u64,
    /// The last log entry that it shows.
    pub index: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a revision: take one from a list or a bookmark, such as 0.41")]
pub struct RevisionError(String);

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.incarnation, self.index)
    }
}

impl FromStr for Revision {
    type Err = RevisionError;

    fn from_str(text: &str) -> Result<Self, RevisionError> {
        let parts = text.split_once('.');
        let numbers = parts.and_then(|(incarnation, index)| {
            let (incarnation, index) = (incarnation.parse().ok()?, index.parse().ok()?);
            Some(Self { incarnation, index })
        });
        numbers.ok_or_else(|| RevisionError(text.to_owned()))
    }
}

impl TryFrom<String> for Revision {
    type Error = RevisionError;

    fn try_from(text: String) -> Result<Self, RevisionError> {
        text.parse()
    }
}

impl From<Revision> for String {
    fn from(revision: Revision) -> Self {
        revision.to_string()
    }
}
