//! An open-loop HTTP load: requests leave on schedule, whether or not earlier ones have been answered.

use std::{
    io,
    sync::{
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use control_model::text::shortened;

use super::{
    document::{Load, Rate},
    recording::{Request, rounded},
};
use crate::http;

const MAX_RESPONSE_BYTES: usize = 256;
/// The longest time until a new rate or the end of the run is noticed.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Generator<'a> {
    pub(super) load: &'a Load,
    server: String,
    /// The bits of the requests per second.
    rate: AtomicU64,
}

impl<'a> Generator<'a> {
    pub(super) fn new(load: &'a Load, server: String) -> Self {
        Self {
            load,
            server,
            rate: load.rate.0.to_bits().into(),
        }
    }

    pub(super) fn set_rate(&self, rate: Rate) {
        self.rate.store(rate.0.to_bits(), Ordering::Relaxed);
    }

    pub(super) fn fetch(&self) -> io::Result<String> {
        http::get(&self.server, self.load.path(), self.load.timeout())
    }

    /// Sends from the caller's network namespace until `is_over`, then waits for the requests in flight.
    pub(super) fn run(&self, origin: Instant, is_over: &AtomicBool) -> Vec<Request> {
        let (sender, requests) = mpsc::channel();
        // Latency counts from the scheduled time, so a stalled generator hides no delay.
        let record = |due_s: f64, response: io::Result<String>| {
            let _ = sender.send(Request {
                time_s: rounded(due_s),
                load: self.load.name.0.to_string(),
                latency_ms: rounded((origin.elapsed().as_secs_f64() - due_s) * 1e3),
                ok: response.is_ok(),
                response: shortened(
                    &response.unwrap_or_else(|it| it.to_string()),
                    MAX_RESPONSE_BYTES,
                )
                .into_owned(),
            });
        };
        thread::scope(|scope| {
            let (mut rate, mut due_s) = (0, 0.0);
            while !is_over.load(Ordering::Relaxed) {
                let (now_s, wanted) = (
                    origin.elapsed().as_secs_f64(),
                    self.rate.load(Ordering::Relaxed),
                );
                if wanted != rate {
                    (rate, due_s) = (wanted, now_s);
                }
                if f64::from_bits(rate) <= 0.0 {
                    thread::sleep(POLL_INTERVAL);
                } else if now_s < due_s {
                    thread::sleep(Duration::from_secs_f64(
                        POLL_INTERVAL.as_secs_f64().min(due_s - now_s),
                    ));
                } else {
                    let request = move || record(due_s, self.fetch());
                    if let Err(error) = thread::Builder::new().spawn_scoped(scope, request) {
                        record(due_s, Err(error));
                    }
                    due_s += f64::from_bits(rate).recip();
                }
            }
        });
        requests.try_iter().collect()
    }
}
