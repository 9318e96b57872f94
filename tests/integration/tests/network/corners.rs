//! Corner cases of the data path, with real packets between real nodes. Every test also checks the underlay for
//! cleartext.

#![expect(
    clippy::unwrap_used,
    reason = "a step of a test that fails, fails the test, here as in its body"
)]

mod any_port;
mod clear_text;
mod clients;
mod flows;
mod foreign;
mod host;
mod refusals;
mod routing;
mod spoof;
