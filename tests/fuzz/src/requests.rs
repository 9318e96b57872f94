//! A lead's inputs besides the streams: messages from other leads, join requests, tokens and backups.

use base64::{Engine, prelude::BASE64_STANDARD};
use control_api::join::{Certificate, JoinRequest, Joined, RenewRequest};
use control_model::feature::LEVEL;
use control_state::backup::{self, BackupError, Header};
use weft_lead::fuzzed;

pub(crate) fn lead(data: &[u8]) {
    let _ = fuzzed::lead(data);
}

/// A join or renewal request, and its certificate request as PEM and DER.
pub(crate) fn join(data: &[u8]) {
    crate::survives::<JoinRequest>(data);
    crate::survives::<RenewRequest>(data);
    crate::survives::<Joined>(data);
    crate::survives::<Certificate>(data);
    if let Ok(text) = str::from_utf8(data) {
        fuzzed::certificate_request(text);
    }
    let body = BASE64_STANDARD.encode(data);
    let (begin, end) = ("BEGIN CERTIFICATE REQUEST", "END CERTIFICATE REQUEST");
    fuzzed::certificate_request(&format!("-----{begin}-----\n{body}\n-----{end}-----\n"));
}

pub(crate) fn token(data: &[u8]) {
    fuzzed::identity_token(data);
}

/// A backup; also one whose checksum fits, whatever is in it.
pub(crate) fn backup(data: &[u8]) {
    if let Ok(text) = str::from_utf8(data) {
        is_read(text);
    }
}

fn is_read(text: &str) -> bool {
    let read = match backup::read(text) {
        Err(BackupError::Damaged { found, .. }) => {
            let (header, body) = text.split_once('\n').unwrap_or((text, ""));
            let header: Header = serde_json::from_str(header).expect("it was read before");
            let header = Header {
                checksum: found,
                ..header
            };
            let header = serde_json::to_string(&header).expect("a header is plain data");
            backup::read(&format!("{header}\n{body}"))
        }
        read => read,
    };
    // Mutations rarely survive unpacking, so the bare JSON of a state is an input too.
    let read = read.map(|(_, base)| base);
    match read.or_else(|error| serde_json::from_str(text).map_err(|_| error)) {
        Ok(base) => {
            // No lead writes a backup of an unknown feature level.
            if let Some(text) = backup::write(&base).filter(|_| base.meta().level() <= LEVEL) {
                let (_, again) = backup::read(&text).expect("what we wrote we can read");
                assert_eq!(again, base.sketch());
            }
            true
        }
        Err(error) => {
            assert!(!matches!(error, BackupError::Damaged { .. }));
            assert!(!error.to_string().is_empty(), "an admin reads it");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_known_messages_of_leads_are_read() {
        for entry in std::fs::read_dir("corpus/lead").expect("a folder") {
            let path = entry.expect("a file").path();
            let message = std::fs::read(&path).expect("a file");
            assert!(fuzzed::lead(&message), "{}", path.display());
        }
    }

    #[test]
    fn the_known_backup_is_read() {
        assert!(is_read(include_str!("../corpus/backup/plain")));
        assert!(is_read(include_str!("../corpus/backup/packed")));
    }
}
