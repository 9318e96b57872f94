//! Keeps a repeated warning or error from filling the log.

use std::{
    collections::HashMap,
    fmt,
    hash::{BuildHasher, RandomState},
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

use tracing::{Event, Level, Subscriber, callsite::Identifier, field::Field};
use tracing_subscriber::{
    fmt::{
        FmtContext, FormatEvent, FormatFields,
        format::{Format, Writer},
    },
    registry::LookupSpan,
};

const WINDOW: Duration = Duration::from_secs(60);
/// Lines per window that say the same.
const MAX_EQUAL: usize = 3;
/// Lines per window from one place in the code.
const MAX_SIMILAR: usize = 30;

/// The usual format, with a limit on repeats. The next line that passes counts those that did not.
#[derive(Debug, Default)]
pub struct LimitRepeats {
    format: Format,
    hasher: RandomState,
    callsites: Mutex<HashMap<Identifier, Window>>,
}

#[derive(Debug, Default)]
struct Window {
    ends: Option<Instant>,
    /// Hashes of the lines that have passed.
    passed: Vec<u64>,
    suppressed: u64,
}

impl Window {
    /// The number of lines that were suppressed before this one; `None` suppresses it too.
    fn admit(&mut self, hash: u64, now: Instant) -> Option<u64> {
        if self.ends.is_none_or(|ends| now >= ends) {
            self.ends = Some(now + WINDOW);
            self.passed.clear();
        }
        let equal = self.passed.iter().filter(|it| **it == hash).count();
        if equal >= MAX_EQUAL || self.passed.len() >= MAX_SIMILAR {
            self.suppressed += 1;
            return None;
        }
        self.passed.push(hash);
        Some(std::mem::take(&mut self.suppressed))
    }
}

/// Ports and timestamps differ in every repeat.
fn without_long_numbers(text: &str) -> Vec<u8> {
    let runs = text
        .as_bytes()
        .chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit());
    runs.filter(|it| it.len() < 4 || !it[0].is_ascii_digit())
        .flatten()
        .copied()
        .collect()
}

impl<S, N> FormatEvent<S, N> for LimitRepeats
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        if *event.metadata().level() > Level::WARN {
            return self.format.format_event(context, writer, event);
        }
        let mut fields = Vec::new();
        event.record(&mut |_: &Field, value: &dyn fmt::Debug| {
            fields.push(without_long_numbers(&format!("{value:?}")))
        });
        let admitted = {
            let mut callsites = self
                .callsites
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            let window = callsites.entry(event.metadata().callsite()).or_default();
            window.admit(self.hasher.hash_one(fields), Instant::now())
        };
        let Some(suppressed) = admitted else {
            return Ok(());
        };
        self.format.format_event(context, writer.by_ref(), event)?;
        match suppressed {
            0 => Ok(()),
            _ => writeln!(
                writer,
                "  ({suppressed} similar messages before it were suppressed)"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seven_errors_a_second_are_three_lines_a_minute_and_all_are_counted() {
        let (mut window, start) = (Window::default(), Instant::now());
        let admitted =
            (0..=60 * 7).filter_map(|at| window.admit(1, start + Duration::from_secs(at) / 7));
        assert_eq!(admitted.collect::<Vec<_>>(), [0, 0, 0, 417]);
    }

    #[test]
    fn a_port_or_a_time_makes_no_new_line() {
        assert_eq!(
            without_long_numbers("192.0.2.1:39664 at 1811521751"),
            b"192.0.2.1: at "
        );
    }

    #[test]
    fn lines_that_differ_pass_up_to_a_higher_limit() {
        let (mut window, now) = (Window::default(), Instant::now());
        assert_eq!(
            (0..1_000)
                .filter_map(|hash| window.admit(hash, now))
                .count(),
            MAX_SIMILAR
        );
    }
}
