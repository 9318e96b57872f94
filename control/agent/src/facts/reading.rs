//! The result of polling a source, and the notation of its time.

use time::{OffsetDateTime, format_description::well_known::Rfc3339};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Reading {
    /// In the figure's unit, except that Electricity Maps gives a price in EUR/MWh. It is not checked yet.
    pub(super) value: f64,
    /// The time that the value is of, milliseconds since the Unix epoch.
    pub(super) at_ms: u64,
}

/// `None` while a source needs more samples. The leads see an error's text, so it quotes no content of a file or answer.
pub(super) type Polled = Result<Option<Reading>, String>;

/// Reads RFC 3339, and the same without seconds, as Great Britain's API writes it.
pub(super) fn parse_time(text: &str) -> Option<u64> {
    let with_seconds = || {
        let whole = format!("{}:00Z", text.strip_suffix('Z')?);
        OffsetDateTime::parse(&whole, &Rfc3339).ok()
    };
    let time = OffsetDateTime::parse(text, &Rfc3339)
        .ok()
        .or_else(with_seconds)?;
    u64::try_from(time.unix_timestamp())
        .ok()
        .map(|it| it * 1000)
}

/// RFC 3339 in UTC, to the second.
pub(super) fn format_time(ms: u64) -> String {
    let time = OffsetDateTime::from_unix_timestamp((ms / 1000).cast_signed()).ok();
    let text = time.and_then(|it| it.format(&Rfc3339).ok());
    text.unwrap_or_else(|| "a time after the year 9999".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_may_lack_seconds_but_not_its_zone() {
        let eight = 1_800_000_000_000;
        assert_eq!(format_time(eight + 999), "2027-01-15T08:00:00Z");
        for text in [
            "2027-01-15T08:00:00.000Z",
            "2027-01-15T08:00Z",
            "2027-01-15T09:00:00+01:00",
        ] {
            assert_eq!(parse_time(text), Some(eight), "{text}");
        }
        for text in [
            "2027-01-15T08:00:00",
            "2027-01-15",
            "1969-01-01T00:00Z",
            "Z",
            "",
        ] {
            assert_eq!(parse_time(text), None, "{text}");
        }
    }
}
