//! SHA-256 content digests, the only algorithm that registries use in practice.

use std::{
    fmt,
    io::{self, Read},
};

use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use crate::error::Error;

/// A digest. Its 64 hex digits are safe in a path and in a URL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Digest(String);

impl Digest {
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let is_hex = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        match text.strip_prefix("sha256:") {
            Some(hex) if hex.len() == 64 && hex.bytes().all(is_hex) => Ok(Self(hex.to_owned())),
            _ => Err(Error::invalid(format_args!(
                "digest `{text}` is not sha256: and 64 hex digits"
            ))),
        }
    }

    pub(crate) fn of(bytes: impl AsRef<[u8]>) -> Self {
        Self::encode(ring::digest::digest(&SHA256, bytes.as_ref()))
    }

    fn encode(digest: ring::digest::Digest) -> Self {
        Self(hex::encode(digest))
    }

    pub(crate) fn hex(&self) -> &str {
        &self.0
    }

    /// The twelve digits that Docker shows.
    pub(crate) fn short(&self) -> &str {
        &self.0[..12]
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", self.0)
    }
}

impl TryFrom<String> for Digest {
    type Error = Error;

    fn try_from(text: String) -> Result<Self, Error> {
        Self::parse(&text)
    }
}

impl From<Digest> for String {
    fn from(digest: Digest) -> Self {
        digest.to_string()
    }
}

/// Hashes the bytes that are read through it.
pub(crate) struct DigestReader<R> {
    source: R,
    context: Context,
}

impl<R: Read> DigestReader<R> {
    pub(crate) fn new(source: R) -> Self {
        let context = Context::new(&SHA256);
        Self { source, context }
    }

    /// Reads at most `limit` further bytes, and returns the digest of all that was read.
    pub(crate) fn finish(mut self, limit: u64) -> io::Result<Digest> {
        io::copy(&mut self.by_ref().take(limit), &mut io::sink())?;
        Ok(Digest::encode(self.context.finish()))
    }
}

impl<R: Read> Read for DigestReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        self.context.update(&buffer[..count]);
        Ok(count)
    }
}
