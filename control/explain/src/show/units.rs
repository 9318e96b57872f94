//! Quantities as people read them. The API counts in whole small units; `-o json` has those.

/// Significant digits of a figure. The inputs of placement are no more exact than this.
const DIGITS: u32 = 3;

/// A moment, in UTC.
pub fn moment(ms: u64) -> String {
    let seconds = i64::try_from(ms / 1_000).unwrap_or(i64::MAX);
    match time::OffsetDateTime::from_unix_timestamp(seconds) {
        Ok(at) => format!(
            "{} {:02}:{:02}:{:02}",
            at.date(),
            at.hour(),
            at.minute(),
            at.second()
        ),
        Err(_) => ms.to_string(),
    }
}

/// A time in its two largest units, as in `1 h 5 min`.
pub fn span(ms: u64) -> String {
    let seconds = ms.div_ceil(1_000);
    let two = |(large, large_s): (&str, u64), (small, small_s): (&str, u64)| match seconds % large_s
        / small_s
    {
        0 => format!("{} {large}", seconds / large_s),
        rest => format!("{} {large} {rest} {small}", seconds / large_s),
    };
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3_600 => two(("min", 60), ("s", 1)),
        3_600..86_400 => two(("h", 3_600), ("min", 60)),
        _ => two(("d", 86_400), ("h", 3_600)),
    }
}

/// `value` divided by 10 to the power of `places`, with all its digits.
pub fn exact(value: impl Into<i128>, places: u32) -> String {
    let value: i128 = value.into();
    let sign = if value < 0 { "-" } else { "" };
    let (size, one) = (value.unsigned_abs(), 10_u128.pow(places));
    match places as usize {
        0 => value.to_string(),
        width => format!("{sign}{}.{:0width$}", size / one, size % one),
    }
}

/// Like [`exact`], rounded to [`DIGITS`]. Digits before the point all stay, and only zero reads `0`.
pub fn rounded(value: impl Into<i128>, places: u32) -> String {
    let value: i128 = value.into();
    let digits = value.unsigned_abs().checked_ilog10().map_or(0, |it| it + 1);
    let dropped = digits.saturating_sub(DIGITS).min(places);
    let step = 10_i128.pow(dropped);
    let text = exact(
        (value + value.signum() * (step / 2)) / step,
        places - dropped,
    );
    match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text,
    }
}

/// Like [`rounded`], with a plus sign for a rise.
pub fn signed(value: impl Into<i128>, places: u32) -> String {
    let value: i128 = value.into();
    let plus = if value > 0 { "+" } else { "" };
    format!("{plus}{}", rounded(value, places))
}

/// Micro-EUR as EUR, with all digits.
pub fn eur(micro: u64) -> String {
    exact(micro, 6)
}

pub fn rtt(us: u64) -> String {
    format!("{}.{} ms", us / 1_000, us % 1_000 / 100)
}

/// Bits per second, in the units of goal files.
pub fn bandwidth(bps: u64) -> String {
    let (places, unit) = match bps {
        0..1_000 => (0, "bps"),
        1_000..1_000_000 => (3, "kbps"),
        1_000_000..1_000_000_000 => (6, "Mbps"),
        _ => (9, "Gbps"),
    };
    format!("{}{unit}", rounded(bps, places))
}

/// As in `1 instance` and `2 instances`.
pub fn counted(count: usize, thing: &str) -> String {
    match count {
        1 => format!("1 {thing}"),
        _ => format!("{count} {thing}s"),
    }
}

/// As in `a, b and c`.
pub fn series(items: &[String]) -> String {
    match items {
        [] => String::new(),
        [only] => only.clone(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exact_figure_keeps_every_digit_and_its_sign() {
        assert_eq!(eur(0), "0.000000");
        assert_eq!(eur(1_234_567), "1.234567");
        assert_eq!(exact(-50, 3), "-0.050");
        assert_eq!(exact(u64::MAX, 0), u64::MAX.to_string());
    }

    #[test]
    fn a_rounded_figure_has_three_digits_and_never_hides_a_small_one() {
        for (value, places, text) in [
            (0_i64, 6, "0"),
            (1, 6, "0.000001"),
            (21_000, 6, "0.021"),
            (1_235_000, 6, "1.24"),
            (-1_235_000, 6, "-1.24"),
            (999_600, 6, "1"),
            (100_000, 3, "100"),
            (12_345_678, 3, "12346"),
        ] {
            assert_eq!(rounded(value, places), text);
        }
        assert_eq!(
            [1_500, 0, -1_500].map(|it| signed(it, 3)),
            ["+1.5", "0", "-1.5"]
        );
    }

    #[test]
    fn a_span_has_at_most_two_units_and_rounds_a_wait_up() {
        for (ms, text) in [
            (0, "0 s"),
            (1, "1 s"),
            (59_001, "1 min"),
            (90_000, "1 min 30 s"),
            (3_930_000, "1 h 5 min"),
            (7 * 86_400_000, "7 d"),
        ] {
            assert_eq!(span(ms), text);
        }
    }

    #[test]
    fn a_bandwidth_reads_as_in_a_goal_file() {
        let texts = [999, 1_000, 12_340_000, 1_000_000_000_000].map(bandwidth);
        assert_eq!(texts, ["999bps", "1kbps", "12.3Mbps", "1000Gbps"]);
    }
}
