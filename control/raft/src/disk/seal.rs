//! Record checksums. Each value is followed by its seal: a CRC-32 over its table, its key and the value. This detects a
//! changed value as well as an intact one under the wrong key, such as a leftover from an earlier use of the page.

use std::fmt;

use crate::disk::failure::Flaw;

/// Checksum size in bytes.
const SIZE: usize = 4;

/// A record's table and key.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RecordKey<'a> {
    Entry(u64),
    Part(u64),
    Value(&'a str),
}

impl fmt::Display for RecordKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Entry(index) => write!(f, "log entry {index}"),
            Self::Part(number) => write!(f, "snapshot part {number}"),
            Self::Value(key) => f.write_str(key),
        }
    }
}

impl RecordKey<'_> {
    fn crc(self, value: &[u8]) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        match self {
            Self::Entry(index) => {
                hasher.update(b"entry");
                hasher.update(&index.to_be_bytes());
            }
            Self::Part(number) => {
                hasher.update(b"part");
                hasher.update(&number.to_be_bytes());
            }
            Self::Value(key) => {
                hasher.update(b"value");
                hasher.update(key.as_bytes());
                hasher.update(&[0]);
            }
        }
        hasher.update(value);
        hasher.finalize()
    }

    /// Appends the checksum to `value`.
    pub(crate) fn seal(self, mut value: Vec<u8>) -> Vec<u8> {
        let crc = self.crc(&value);
        value.extend_from_slice(&crc.to_le_bytes());
        value
    }

    /// Verifies the checksum against this key and returns the value without it.
    pub(crate) fn open(self, sealed: &[u8]) -> Result<&[u8], Flaw> {
        let Some((value, seal)) = sealed.split_last_chunk::<SIZE>() else {
            let found = format!("{} bytes", sealed.len());
            return Err(Flaw::new(self, format!("at least {SIZE} bytes"), found));
        };
        let (expected, found) = (u32::from_le_bytes(*seal), self.crc(value));
        match expected == found {
            true => Ok(value),
            false => {
                let crc = |it: u32| format!("CRC {it:08x}");
                Err(Flaw::new(self, crc(expected), crc(found)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_opened_where_it_was_sealed_and_as_it_was() {
        let places = [
            RecordKey::Entry(7),
            RecordKey::Entry(8),
            RecordKey::Part(7),
            RecordKey::Value("vote"),
            RecordKey::Value("vot"),
        ];
        for place in places {
            let sealed = place.seal(b"value".to_vec());
            for other in places {
                let is_same = other.to_string() == place.to_string();
                assert_eq!(other.open(&sealed).is_ok(), is_same, "{place} at {other}");
            }
            for bit in 0..8 * sealed.len() {
                let mut damaged = sealed.clone();
                damaged[bit / 8] ^= 1 << (bit % 8);
                place.open(&damaged).unwrap_err();
            }
            place.open(&sealed[..SIZE - 1]).unwrap_err();
            assert_eq!(place.open(&sealed), Ok(&b"value"[..]));
        }
    }
}
