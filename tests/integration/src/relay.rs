//! A real relay in a test's own process.

#![expect(
    clippy::unwrap_used,
    reason = "a step of a test that fails, fails the test, here as in its body"
)]

use std::{net::Ipv6Addr, path::Path};

use tokio::runtime::{Builder, Runtime};
use weft_identity::Credentials;
use weft_relay::Limits;

use crate::Netns;

/// A relay on one thread, as beside a lead. Dropping it closes its connections.
#[derive(Debug)]
pub struct Relay {
    _runtime: Runtime,
}

impl Relay {
    /// Listens on `port` of every address of `netns`, in both families, without a cap on rates.
    #[must_use]
    pub fn start(netns: &Netns, port: u16, credentials: &Path) -> Self {
        let credentials = Credentials::load(credentials).unwrap();
        let relay = weft_relay::Relay::new(&credentials, Limits::default()).unwrap();
        let runtime = runtime_in(netns);
        let listener = netns.run(|| {
            let _context = runtime.enter();
            weft_relay::listen((Ipv6Addr::UNSPECIFIED, port).into())
        });
        runtime.spawn(relay.serve(listener.unwrap()));
        Self { _runtime: runtime }
    }
}

/// A runtime whose one worker thread is in `netns`.
#[must_use]
pub fn runtime_in(netns: &Netns) -> Runtime {
    let build = || {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).enable_all().build()
    };
    netns.run(build).unwrap()
}
