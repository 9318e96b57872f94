//! Turns the bytes of a user's file into text.

use encoding_rs::UTF_8;

use crate::goal::GoalError;

/// Decodes UTF-8, or UTF-16 with a byte order mark, and drops the mark. The error quotes nothing, so the file may hold a secret.
pub fn decode(bytes: &[u8]) -> Result<String, GoalError> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    // No text has a NUL, but UTF-32 and UTF-16 without a mark can decode to one.
    if !is_malformed && !text.contains('\0') {
        return Ok(text.into_owned());
    }
    let is_text = |line: &&str| !line.contains(['\0', char::REPLACEMENT_CHARACTER]);
    let line = text.lines().take_while(is_text).count() as u64 + 1;
    let message =
        "the text is neither UTF-8 nor UTF-16 with a byte order mark: save the file as UTF-8";
    Err(GoalError::new("", line, message))
}
