//! Encrypts the CA for a new lead, and backups: AES-256-GCM with a random nonce.

use std::{collections::BTreeSet, fs, os::unix::fs::DirBuilderExt, path::Path};

use base64::{Engine, prelude::BASE64_STANDARD};
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    digest::{SHA256, digest},
};
use weft_identity::fingerprint_of;

use super::{
    ca::{self, random, read},
    error::AuthorityError,
};

/// In a lead's credentials: one key per line, the newest first. They derive from the CA's key, so whoever has kept that can
/// restore a backup. In the CA's folder: those of the CAs before it.
const BACKUP_KEYS: &str = "backup.key";
/// In the order in which they are written: the last shows that the folder is complete.
const CA_FILES: [(&str, u32); 3] = [("ca.key", 0o600), ("ca.crt", 0o644), ("mesh.json", 0o644)];

/// `key` has 256 random bits, so a hash is all the derivation that it needs.
fn cipher(key: &str) -> LessSafeKey {
    let key = UnboundKey::new(&AES_256_GCM, digest(&SHA256, key.as_bytes()).as_ref());
    LessSafeKey::new(key.expect("SHA-256 has the length of the key"))
}

/// Encrypts `plain` into base64.
///
/// # Errors
/// When the machine gives no randomness.
pub fn seal(key: &str, mut plain: Vec<u8>) -> Result<String, AuthorityError> {
    let nonce: [u8; NONCE_LEN] = random()?;
    let sealed = cipher(key).seal_in_place_append_tag(
        Nonce::assume_unique_for_key(nonce),
        Aad::empty(),
        &mut plain,
    );
    sealed.expect("it is far below the 64 GiB that GCM takes");
    Ok(BASE64_STANDARD.encode([&nonce[..], &plain].concat()))
}

/// `None` if the key is another, or the text is damaged.
#[must_use]
pub fn open(key: &str, sealed: &str) -> Option<Vec<u8>> {
    let mut bytes = BASE64_STANDARD.decode(sealed).ok()?;
    let (nonce, rest) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
    let plain = cipher(key).open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), rest);
    Some(plain.ok()?.to_vec())
}

/// `None` if none of the keys fits.
#[must_use]
pub fn open_with_any(keys: &[String], sealed: &str) -> Option<Vec<u8>> {
    keys.iter().find_map(|key| open(key, sealed))
}

/// The keys for backups in a lead's credentials, the newest first.
#[must_use]
pub fn backup_keys(dir: &Path) -> Vec<String> {
    let text = fs::read_to_string(dir.join(BACKUP_KEYS)).unwrap_or_default();
    text.split_whitespace().map(str::to_owned).collect()
}

/// The keys for backups of a CA and of those before it, the newest first.
///
/// # Errors
/// When its key cannot be read.
pub fn backup_keys_of_ca(ca: &Path) -> Result<Vec<String>, AuthorityError> {
    let ca_key: String = read(&ca.join("ca.key"))?.split_whitespace().collect();
    let key = fingerprint_of(&[b"weft backup key ", ca_key.as_bytes()]);
    Ok([key].into_iter().chain(backup_keys(ca)).collect())
}

/// Adds the CA's backup keys to those in `dir`. Earlier ones stay, for their backups.
pub(super) fn add_backup_key(ca: &Path, dir: &Path) -> Result<(), AuthorityError> {
    let (mut keys, mut seen) = (backup_keys_of_ca(ca)?, BTreeSet::new());
    keys.extend(backup_keys(dir));
    keys.retain(|it| seen.insert(it.clone()));
    ca::replace(&dir.join(BACKUP_KEYS), &(keys.join("\n") + "\n"), 0o600)
}

/// Encrypts the files of the CA in `ca`.
///
/// # Errors
/// When one cannot be read.
pub fn seal_ca(ca: &Path, key: &str) -> Result<String, AuthorityError> {
    ca::signer(ca)?;
    let texts: Result<Vec<_>, _> = CA_FILES
        .iter()
        .map(|(name, _)| read(&ca.join(name)))
        .collect();
    let mut texts = texts?;
    texts.extend(backup_keys(ca));
    seal(key, serde_json::to_vec(&texts).expect("they are text"))
}

/// Writes the CA from [`seal_ca`] into `ca`.
///
/// # Errors
/// When the key is another, or a file cannot be written.
pub fn unseal_ca(sealed: &str, key: &str, ca: &Path) -> Result<(), AuthorityError> {
    let texts =
        open(key, sealed).and_then(|json| serde_json::from_slice::<Vec<String>>(&json).ok());
    let parts = texts
        .as_deref()
        .and_then(|it| it.split_at_checked(CA_FILES.len()));
    let (texts, earlier_keys) = parts.ok_or(AuthorityError::Sealed)?;
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(ca);
    made.map_err(|source| AuthorityError::File {
        action: "make",
        path: ca.to_owned(),
        source,
    })?;
    if !earlier_keys.is_empty() {
        ca::replace(
            &ca.join(BACKUP_KEYS),
            &(earlier_keys.join("\n") + "\n"),
            0o600,
        )?;
    }
    for ((name, mode), text) in CA_FILES.iter().zip(texts) {
        ca::replace(&ca.join(name), text, *mode)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_key_opens_an_undamaged_text() {
        let sealed = seal("key", b"secret".to_vec()).unwrap();
        assert_eq!(open("key", &sealed).unwrap(), b"secret");
        assert_ne!(seal("key", b"secret".to_vec()).unwrap(), sealed);
        assert_eq!(open("other", &sealed), None);
        for length in 0..sealed.len() {
            assert_eq!(open("key", &sealed[..length]), None);
        }
    }
}
