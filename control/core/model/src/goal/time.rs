//! Times as people write them, in files and flags: `90s`, `2m`, `1h30m`, `1.5h`, `7d`.

use std::time::Duration;

use super::unit::{Form, UnitError, parse};

const TIME: Form = Form {
    what: "a time",
    example: "250ms, 90s, 2m, 1h30m or 7d",
    scales: &[
        ("ms", 1),
        ("s", 1_000),
        ("m", 60_000),
        ("h", 3_600_000),
        ("d", 86_400_000),
    ],
    max: u64::MAX,
    rounds_up: false,
};

/// One or more numbers, each with its unit, in whole milliseconds.
pub fn duration(text: &str) -> Result<Duration, UnitError> {
    let is_unit = |c: char| c.is_ascii_alphabetic();
    let (mut rest, mut total_ms) = (text, 0_u64);
    loop {
        let unit = rest.trim_start_matches(|c| !is_unit(c));
        let (part, next) = rest.split_at(rest.len() - unit.trim_start_matches(is_unit).len());
        let part_ms = parse(part, &TIME).map_err(|error| error.about(text))?;
        total_ms = total_ms.saturating_add(part_ms);
        rest = next.trim_start();
        if rest.is_empty() {
            return Ok(Duration::from_millis(total_ms));
        }
    }
}

/// A bare number of seconds, or a [`duration`] of whole ones.
pub fn seconds(text: &str) -> Result<u64, UnitError> {
    whole(text, 1_000, "use whole seconds")
}

/// A bare number of minutes, or a [`duration`] of whole ones.
pub fn minutes(text: &str) -> Result<u64, UnitError> {
    whole(text, 60_000, "use whole minutes")
}

/// A bare number of days, or a [`duration`] of whole ones.
pub fn days(text: &str) -> Result<u64, UnitError> {
    whole(text, 86_400_000, "use whole days")
}

fn whole(text: &str, unit_ms: u64, limit: &'static str) -> Result<u64, UnitError> {
    if let Ok(count) = text.parse() {
        return Ok(count);
    }
    let ms = u64::try_from(duration(text)?.as_millis()).unwrap_or(u64::MAX);
    if !ms.is_multiple_of(unit_ms) {
        return Err(UnitError::Range {
            text: text.to_owned(),
            what: "this setting",
            limit,
        });
    }
    Ok(ms / unit_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_numbers_with_units() {
        for (text, ms) in [
            ("250ms", 250),
            ("90s", 90_000),
            ("1.5s", 1_500),
            ("1h", 3_600_000),
            ("1h30m", 5_400_000),
            ("1m 30s", 90_000),
            ("2d", 172_800_000),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for bad in ["", "10", "h", "-1s", "1h30", "1M", "1,5h", "0.5ms", "1µs"] {
            let error = duration(bad).unwrap_err().to_string();
            assert!(error.starts_with(&format!("{bad:?} is ")), "{error}");
        }
    }

    #[test]
    fn a_bare_number_has_the_unit_of_its_setting() {
        assert_eq!([seconds("90"), seconds("2m")], [Ok(90), Ok(120)]);
        assert_eq!([minutes("15"), minutes("1h")], [Ok(15), Ok(60)]);
        assert_eq!([days("30"), days("48h")], [Ok(30), Ok(2)]);
        assert!(days("1h").unwrap_err().to_string().contains("whole days"));
    }
}
