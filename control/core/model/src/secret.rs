//! A secret's value, which no log or debug output shows.

use std::{borrow::Cow, fmt, sync::Arc};

use base64::{Engine, prelude::BASE64_STANDARD};
use serde::{Deserialize, Serialize};

/// The longest value, bytes: a chain of certificates and its key take some ten thousand.
pub const LONGEST: usize = 64 << 10;

/// The value of a secret. Only its serializer prints it.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Value(Arc<[u8]>);

impl Value {
    #[must_use]
    pub fn new(bytes: &[u8]) -> Self {
        Self(bytes.into())
    }

    /// The bytes, for passing to an instance.
    #[must_use]
    pub fn reveal(&self) -> &[u8] {
        &self.0
    }

    /// The text of a backup's secret. Malformed bytes become U+FFFD instead of an error, because a repository may have that password.
    #[must_use]
    pub fn reveal_lossy(&self) -> Cow<'_, str> {
        encoding_rs::UTF_8.decode(&self.0).0
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

impl From<Value> for String {
    fn from(value: Value) -> Self {
        BASE64_STANDARD.encode(value.0)
    }
}

impl TryFrom<String> for Value {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        // Keep the text out of errors: it may be the secret.
        let bytes = BASE64_STANDARD.decode(text);
        bytes
            .map(|bytes| Self(bytes.into()))
            .map_err(|_| "the value of a secret is not base64")
    }
}

/// The reason why an order lacks a secret's value, with the way out.
#[must_use]
pub fn missing(namespace: &str, name: &crate::name::Name) -> String {
    format!(
        "secret {name} is not set, or an admin has ruled this cluster out: weft secret set {namespace}/{name} sets it, and weft diagnose names a limit"
    )
}

pub const BACKUP_PASSWORD: &str = "RESTIC_PASSWORD";
/// The variables of a backup's secret. Others would let it name a command for restic.
pub const BACKUP_VARIABLES: [&str; 5] = [
    BACKUP_PASSWORD,
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_DEFAULT_REGION",
];

/// Reads an environment file: the number of each line that is neither empty nor a comment, and its name and value if it has those.
pub fn variables(text: &str) -> impl Iterator<Item = (usize, Option<(&str, &str)>)> {
    let lines = (1..).zip(text.lines().map(str::trim));
    let lines = lines.filter(|(_, it)| !it.is_empty() && !it.starts_with('#'));
    lines.map(|(number, line)| {
        let pair = line.trim_start_matches("export ").split_once('=');
        (
            number,
            pair.map(|(name, value)| (name.trim(), unquoted(value.trim()))),
        )
    })
}

fn unquoted(value: &str) -> &str {
    let mut quotes = ['"', '\''].into_iter();
    quotes
        .find_map(|it| value.strip_prefix(it)?.strip_suffix(it))
        .unwrap_or(value)
}
