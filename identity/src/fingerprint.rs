//! SHA-256 fingerprints.

use std::io;

/// The SHA-256 of `bytes` in hex: a certificate's fingerprint, or the stored form of a token.
#[must_use]
pub fn fingerprint(bytes: &[u8]) -> String {
    fingerprint_of(&[bytes])
}

/// The fingerprint of the concatenated `parts`.
#[must_use]
pub fn fingerprint_of(parts: &[&[u8]]) -> String {
    let mut fingerprint = Fingerprint::default();
    parts.iter().for_each(|part| fingerprint.0.update(part));
    fingerprint.finish()
}

/// Computes a fingerprint incrementally.
#[derive(Clone)]
pub struct Fingerprint(ring::digest::Context);

impl Default for Fingerprint {
    fn default() -> Self {
        Self(ring::digest::Context::new(&ring::digest::SHA256))
    }
}

impl io::Write for Fingerprint {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Fingerprint {
    #[must_use]
    pub fn finish(self) -> String {
        hex::encode(self.0.finish())
    }
}
