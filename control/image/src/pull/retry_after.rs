//! The time for which a registry has asked to be left alone (RFC 9110, 10.2.3).

use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant, SystemTime},
};

use reqwest::{RequestBuilder, StatusCode, header::RETRY_AFTER};

/// A wrong clock or header holds a pull up for no longer.
const MAX_WAIT: Duration = Duration::from_secs(3_600);

#[derive(Default)]
pub(super) struct RetryAfter {
    end: Mutex<Option<Instant>>,
    /// The registry has refused without the header.
    is_unstated: AtomicBool,
}

impl RetryAfter {
    pub(super) fn remaining(&self) -> Duration {
        let end = *self.end.lock().unwrap_or_else(PoisonError::into_inner);
        end.map_or(Duration::ZERO, |it| {
            it.saturating_duration_since(Instant::now())
        })
    }

    /// Repeats a refused request for its header, which the registry's client drops.
    pub(super) async fn learn(&self, request: RequestBuilder) {
        if self.is_unstated.load(Relaxed) || !self.remaining().is_zero() {
            return;
        }
        let response = request.send().await.ok();
        let Some(refusal) = response.filter(|it| it.status() == StatusCode::TOO_MANY_REQUESTS)
        else {
            return;
        };
        let header = refusal.headers().get(RETRY_AFTER);
        let wait = header.and_then(|it| parse(it.to_str().ok()?, SystemTime::now()));
        self.is_unstated.store(wait.is_none(), Relaxed);
        *self.end.lock().unwrap_or_else(PoisonError::into_inner) =
            wait.map(|it| Instant::now() + it);
    }
}

fn parse(header: &str, now: SystemTime) -> Option<Duration> {
    let until_date = || {
        httpdate::parse_http_date(header)
            .ok()?
            .duration_since(now)
            .ok()
    };
    let wait = header.parse().ok().map(Duration::from_secs);
    Some(wait.or_else(until_date)?.min(MAX_WAIT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_has_seconds_or_a_date() {
        for (header, seconds) in [
            ("120", Some(120)),
            ("Thu, 01 Jan 1970 00:05:00 GMT", Some(300)),
            ("18446744073709551615", Some(3_600)),
            ("-1", None),
            ("soon", None),
        ] {
            let wait = parse(header, SystemTime::UNIX_EPOCH);
            assert_eq!(wait, seconds.map(Duration::from_secs), "{header}");
        }
    }
}
