//! Text of users, agents and probes, made fit for a terminal, a log line or a message.
//!
//! Such text is stored and sent as it came. It is escaped where it is shown, so that it cannot move the cursor,
//! reorder a line or pass for a line of Weft's own.

use std::{borrow::Cow, cmp::Reverse, collections::BTreeMap};

/// Names that a message lists; the rest is counted.
const LISTED: usize = 10;
/// Bytes of a listed name; a valid one has at most 63.
const LISTED_BYTES: usize = 64;

/// C0 and C1 controls, DEL, Unicode's line and paragraph separators, and its `Bidi_Control` characters.
fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escaped<'a>(text: &'a str, kept: &[char], escape: fn(char) -> String) -> Cow<'a, str> {
    let is_escaped = |c: char| is_unprintable(c) && !kept.contains(&c);
    if !text.contains(is_escaped) {
        return Cow::Borrowed(text);
    }
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        match is_escaped(c) {
            true => shown += &escape(c),
            false => shown.push(c),
        }
    }
    Cow::Owned(shown)
}

/// One line, with escapes such as `\n` and `\u{1b}`. Applying it twice changes nothing more.
#[must_use]
pub fn printable(text: &str) -> Cow<'_, str> {
    escaped(text, &[], |c| c.escape_default().to_string())
}

/// Like [`printable`], but line feeds and tabs stay.
#[must_use]
pub fn printable_lines(text: &str) -> Cow<'_, str> {
    escaped(text, &['\n', '\t'], |c| c.escape_default().to_string())
}

/// JSON of the same value. Serialisers escape only the C0 controls.
#[must_use]
pub fn printable_json(json: &str) -> Cow<'_, str> {
    escaped(json, &['\n', '\t'], |c| format!("\\u{:04x}", u32::from(c)))
}

/// At most `most` bytes and an ellipsis. The middle goes, since a message ends with its way out.
#[must_use]
pub fn shortened(text: &str, most: usize) -> Cow<'_, str> {
    if text.len() <= most {
        return Cow::Borrowed(text);
    }
    let head = text.floor_char_boundary(most / 3);
    let tail = text.ceil_char_boundary(text.len() - (most - most / 3));
    Cow::Owned(format!("{}...{}", &text[..head], &text[tail..]))
}

/// The first few names, as in `a, b and 20 more`.
pub fn listed<'a>(names: impl ExactSizeIterator<Item = &'a str>) -> String {
    let more = names.len().saturating_sub(LISTED);
    let first = names.take(LISTED).map(|name| shortened(name, LISTED_BYTES));
    let first = first.collect::<Vec<_>>().join(", ");
    match more {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

/// States each reason once, behind the clusters that give it, as in `edge, fog: cluster: lost`. The most common comes first.
#[must_use]
pub fn grouped_refusals<'a>(
    clusters: impl Iterator<Item = (&'a str, &'a [String])>,
) -> Vec<String> {
    let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (cluster, reasons) in clusters {
        for reason in reasons {
            by_reason.entry(reason.as_str()).or_default().push(cluster);
        }
    }
    let mut groups: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for (reason, mut names) in by_reason {
        names.dedup();
        // Decisions in the log hold this text, so it is reworded only for display.
        let reason = match reason.strip_suffix(", 0 free of 0") {
            Some(need) => format!("{need}, but there is none"),
            None => reason.to_owned(),
        };
        groups
            .entry((Reverse(names.len()), names))
            .or_default()
            .push(reason);
    }
    let lines = groups.into_iter().map(|((_, names), reasons)| {
        format!("{}: {}", listed(names.into_iter()), reasons.join(", "))
    });
    lines.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_of_several_clusters_stands_once_and_first() {
        let reasons = ["drained", "gpu: needs 1, 0 free of 0"].map(str::to_owned);
        let clusters = [("cloud", &reasons[..]), ("edge", &reasons[1..])];
        assert_eq!(
            grouped_refusals(clusters.into_iter()),
            [
                "cloud, edge: gpu: needs 1, but there is none",
                "cloud: drained"
            ]
        );
    }

    #[test]
    fn controls_are_escaped_and_letters_stay() {
        for (text, shown) in [
            ("Größe 東京 \"q\" \\", "Größe 東京 \"q\" \\"),
            ("\x1b[2J\x07\0", r"\u{1b}[2J\u{7}\u{0}"),
            ("a\r\n\tb", r"a\r\n\tb"),
            ("\x7f\u{9b}\u{85}", r"\u{7f}\u{9b}\u{85}"),
            ("\u{202e}\u{2066}\u{2028}", r"\u{202e}\u{2066}\u{2028}"),
        ] {
            assert_eq!(printable(text), shown);
            assert_eq!(printable(shown), shown);
        }
        assert_eq!(printable_lines("a\r\n\tb"), "a\\r\n\tb");
    }

    proptest::proptest! {
        #[test]
        fn printable_json_loses_nothing(text in "[\\x00-\\xa0\u{2028}-\u{202e}]{0,40}") {
            let json = serde_json::to_string(&text).unwrap();
            let json = printable_json(&json);
            assert!(!json.contains(is_unprintable));
            assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
        }

        #[test]
        fn shortened_text_keeps_to_its_length(text in "[aé東]{0,40}", most in 0..50_usize) {
            assert!(shortened(&text, most).len() <= most + "...".len());
        }
    }
}
