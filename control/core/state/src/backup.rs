//! Backups: the Knowledge Base as a file that a later version reads.
//!
//! ```text
//!  {"format":"weft-backup","version":2,"mesh":"demo",...,"checksum":"<FNV-1a 128 of the next line>"}
//!  BCJNGGBA...  the Knowledge Base: JSON, in an LZ4 frame, in base64
//!  secrets:q83v...  the values of the secrets, encrypted by the lead; older versions ignore the line
//! ```
//!
//! A lead then encrypts all three lines into the second line of a file of version 3.
//!
//! The checksum covers the raw bytes of the second line, so fields added by later versions do not break it. Idempotency
//! keys are not backed up. A large mesh compresses to a fifteenth, which fits into one message between leads.

use std::{borrow::Cow, io::Read};

use base64::{Engine, prelude::BASE64_STANDARD};
use control_model::feature::LEVEL;
use lz4_flex::frame::{FrameDecoder, FrameEncoder};
use serde::{Deserialize, Serialize};

use crate::{base::KnowledgeBase, idempotency::digest};

pub const FORMAT: &str = "weft-backup";
/// The format of a file whose second line is the Knowledge Base.
const VERSION: u32 = 2;
/// The format of a file whose second line is an encrypted backup.
const SEALED_VERSION: u32 = 3;
/// The largest Knowledge Base that is unpacked, bytes of JSON: some ten times one of a quarter million instances.
const MOST: u64 = 2 << 30;

/// The first line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    pub format: String,
    pub version: u32,
    pub mesh: String,
    /// Its incarnation when the backup was taken.
    pub incarnation: u64,
    /// The last log entry that is in it.
    pub index: u64,
    /// The feature level needed to read it.
    pub level: u32,
    /// Log time when it was taken.
    pub taken_ms: u64,
    /// Covers the second line.
    pub checksum: String,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    #[error("the file was not written by weft backup: {0}")]
    Other(String),
    /// It was written by a later version.
    #[error(
        "the backup has version {version} and feature level {level}, but this weft supports {SEALED_VERSION} and {LEVEL}: upgrade the leads first"
    )]
    Newer { version: u32, level: u32 },
    #[error(
        "the backup is encrypted with another CA's key: restore it on leads that have the backup.key of its mesh, or a certificate from its CA's folder"
    )]
    Sealed,
    #[error("the backup is damaged: its checksum is {found}, not {expected}")]
    Damaged {
        /// The computed checksum.
        found: String,
        /// The checksum in the header.
        expected: String,
    },
}

fn checksum(body: &[u8]) -> String {
    let [high, low] = digest(&[body]);
    format!("{high:016x}{low:016x}")
}

/// The backup of `base`; `None` where there is no mesh to back up.
#[must_use]
pub fn write(base: &KnowledgeBase) -> Option<String> {
    let mesh = base.meta.mesh()?;
    let mut frame = FrameEncoder::new(Vec::new());
    serde_json::to_writer(&mut frame, &base.sketch()).expect("the Knowledge Base is plain data");
    let frame = frame.finish().expect("memory takes what is written");
    let body = BASE64_STANDARD.encode(frame);
    let header = Header {
        format: FORMAT.to_owned(),
        version: VERSION,
        mesh: mesh.name.clone(),
        incarnation: mesh.incarnation,
        index: base.meta.index(),
        level: base.meta.level(),
        taken_ms: base.meta.log_time_ms(),
        checksum: checksum(body.as_bytes()),
    };
    let header = serde_json::to_string(&header).expect("a header is plain data");
    Some(format!("{header}\n{body}\n"))
}

impl Header {
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.version == SEALED_VERSION
    }
}

/// Encrypts a backup whole; `None` if `encrypt` fails.
pub fn seal(text: &str, encrypt: impl Fn(Vec<u8>) -> Option<String>) -> Option<String> {
    let (header, body) = (parts(text).ok()?.0, encrypt(text.into())?);
    let header = Header {
        version: SEALED_VERSION,
        checksum: checksum(body.as_bytes()),
        ..header
    };
    Some(format!(
        "{}\n{body}\n",
        serde_json::to_string(&header).ok()?
    ))
}

/// The text that [`read`] takes.
///
/// # Errors
/// As [`parts`], and if `decrypt` fails.
pub fn open(
    text: &str,
    decrypt: impl Fn(&str) -> Option<Vec<u8>>,
) -> Result<Cow<'_, str>, BackupError> {
    match parts(text)? {
        (header, body) if header.is_sealed() => {
            let plain = decrypt(body).and_then(|it| String::from_utf8(it).ok());
            plain.map(Cow::Owned).ok_or(BackupError::Sealed)
        }
        _ => Ok(text.into()),
    }
}

fn other(error: &dyn std::fmt::Display) -> BackupError {
    BackupError::Other(error.to_string())
}

/// Parses and verifies a backup that is not sealed.
///
/// # Errors
/// As [`parts`], and if it holds no Knowledge Base.
pub fn read(text: &str) -> Result<(Header, KnowledgeBase), BackupError> {
    let (header, body) = parts(text)?;
    if header.is_sealed() {
        return Err(BackupError::Sealed);
    }
    let base = unpack(body).and_then(|json| Ok(serde_json::from_slice(&json)?));
    Ok((header, base.map_err(|error| other(&error))?))
}

/// The header of a backup, and its verified second line.
///
/// # Errors
/// If the text is no backup, is damaged, or comes from a later version.
pub fn parts(text: &str) -> Result<(Header, &str), BackupError> {
    let mut lines = text.lines();
    let header = lines.next().unwrap_or_default();
    let header: Header = serde_json::from_str(header).map_err(|error| other(&error))?;
    if header.format != FORMAT {
        return Err(other(&format!("its format is {:?}", header.format)));
    }
    if header.version < VERSION {
        return Err(other(&format!("unknown backup version {}", header.version)));
    }
    if header.version > SEALED_VERSION || header.level > LEVEL {
        return Err(BackupError::Newer {
            version: header.version,
            level: header.level,
        });
    }
    let body = lines.next().unwrap_or_default();
    let found = checksum(body.as_bytes());
    if found != header.checksum {
        return Err(BackupError::Damaged {
            found,
            expected: header.checksum,
        });
    }
    Ok((header, body))
}

/// The start of the line with the encrypted secrets.
pub const SECRETS_LINE: &str = "secrets:";

/// Splits a backup into the lines that [`read`] takes, and its encrypted secrets.
#[must_use]
pub fn split_secrets(text: &str) -> (&str, Option<&str>) {
    match text.rfind(&format!("\n{SECRETS_LINE}")) {
        Some(at) => (
            &text[..=at],
            Some(text[at + 1 + SECRETS_LINE.len()..].trim()),
        ),
        None => (text, None),
    }
}

fn unpack(body: &str) -> Result<Vec<u8>, Box<dyn std::error::Error>> {
    let frame = BASE64_STANDARD.decode(body)?;
    let mut json = Vec::new();
    FrameDecoder::new(&frame[..])
        .take(MOST)
        .read_to_end(&mut json)?;
    Ok(json)
}
