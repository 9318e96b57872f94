//! From a file's bytes to its text, in the encodings of YAML 1.2, section 5.2.

use std::ops::ControlFlow;

use super::{walk::walk, without_bom};
use crate::goal::GoalError;

/// Decodes UTF-8, UTF-16 or UTF-32, with or without a byte order mark.
///
/// Bytes of another encoding, such as Latin-1, are tolerated in comments. In a value they are an error, because
/// nothing tells which letters they stand for.
pub fn decode(bytes: &[u8]) -> Result<String, GoalError> {
    let text = match bytes {
        [0, 0, 0xfe, 0xff, ..] | [0, 0, 0, _, ..] => utf32(bytes, u32::from_be_bytes),
        [0xff, 0xfe, 0, 0, ..] | [_, 0, 0, 0, ..] => utf32(bytes, u32::from_le_bytes),
        [0xfe, 0xff, ..] | [0, _, ..] => utf16(bytes, u16::from_be_bytes),
        [0xff, 0xfe, ..] | [_, 0, ..] => utf16(bytes, u16::from_le_bytes),
        _ => return utf8(bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes)),
    };
    let message = "the file begins like UTF-16 or UTF-32, but is not: save it as UTF-8";
    let text = text.ok_or_else(|| GoalError::new("", 0, message))?;
    Ok(without_bom(&text).to_owned())
}

fn utf32(bytes: &[u8], unit: fn([u8; 4]) -> u32) -> Option<String> {
    let (units, []) = bytes.as_chunks() else {
        return None;
    };
    units.iter().map(|it| char::from_u32(unit(*it))).collect()
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Option<String> {
    let (units, []) = bytes.as_chunks() else {
        return None;
    };
    let chars = char::decode_utf16(units.iter().map(|it| unit(*it)));
    chars.map(Result::ok).collect()
}

fn utf8(bytes: &[u8]) -> Result<String, GoalError> {
    if let Ok(text) = str::from_utf8(bytes) {
        return Ok(text.to_owned());
    }
    let text = String::from_utf8_lossy(bytes);
    let error = walk(&text, |step| match step.event.scalar() {
        Some((value, _)) if value.contains(char::REPLACEMENT_CHARACTER) => {
            let message =
                format!("{value:?} is not UTF-8, perhaps Latin-1: save the file as UTF-8");
            ControlFlow::Break(GoalError::new(&step.path(), step.line(), &message))
        }
        _ => ControlFlow::Continue(()),
    });
    error.map_or_else(|| Ok(text.to_string()), Err)
}
