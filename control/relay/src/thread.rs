//! Runs a relay beside a lead, so that relayed traffic delays no lease and no election.
//!
//! The relay has one thread with a runtime of its own, at a lower priority. The lead only reads the ClientHello; the
//! handshake and all later I/O happen here. The lead's threads take no lock that this thread holds for long.

use std::{io, net::SocketAddr};

use tokio::{
    net::TcpStream,
    runtime::{Builder, Handle},
    sync::oneshot,
};
use tokio_rustls::StartHandshake;

use crate::server::Relay;

/// A busy thread at this level gets two thirds of the time of a normal one (sched(7)). With much less, a busy lead
/// delays relayed probes until their peers count as unreachable.
const NICENESS: i32 = 2;

/// Dropping it ends the thread and closes its connections.
#[derive(Debug)]
pub struct RelayThread {
    relay: Relay,
    runtime: Handle,
    _stop: oneshot::Sender<()>,
}

impl RelayThread {
    /// # Errors
    /// When the system refuses a thread or its descriptors.
    pub async fn spawn(relay: Relay) -> io::Result<Self> {
        let (stop, stopped) = oneshot::channel();
        let (started, runtime) = oneshot::channel();
        let run = move || {
            // On Linux, niceness belongs to the thread.
            if let Err(error) = rustix::process::nice(NICENESS) {
                tracing::warn!(%error, "failed to lower the CPU priority (nice) of the relay's thread");
            }
            // A send fails only if the caller is gone, and then `stopped` is ready.
            match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    let _ = started.send(Ok(runtime.handle().clone()));
                    let _ = runtime.block_on(stopped);
                }
                Err(error) => drop(started.send(Err(error))),
            }
        };
        let thread = std::thread::Builder::new().name("weft-relay".to_owned());
        thread.spawn(run)?;
        Ok(Self {
            relay,
            runtime: runtime.await.map_err(io::Error::other)??,
            _stop: stop,
        })
    }

    /// Takes over a connection whose client [asked for](crate::is_asked_for) the relay, or closes it at a limit.
    /// `group_size` is the number of leads.
    ///
    /// # Errors
    /// When the socket cannot be moved between the runtimes.
    pub fn take(
        &self,
        start: StartHandshake<TcpStream>,
        peer: SocketAddr,
        group_size: u32,
    ) -> io::Result<()> {
        let Some(admission) = self.relay.admit(peer) else {
            return Ok(());
        };
        // Otherwise the lead's reactor would go on handling the socket's events.
        let (hello, tcp) = (start.accepted, start.io.into_std()?);
        let relay = self.relay.clone();
        self.runtime.spawn(async move {
            match TcpStream::from_std(tcp) {
                Ok(tcp) => {
                    let start = StartHandshake::from_parts(hello, tcp);
                    let handshake = start.into_stream(relay.0.tls.clone());
                    relay.attend(handshake, admission, group_size).await;
                }
                Err(error) => tracing::warn!(%peer, %error, "failed to move a connection to the relay's thread"),
            }
        });
        Ok(())
    }

    /// [`Relay::metrics`], gathered on the relay's thread.
    pub async fn metrics(&self, name: String) -> String {
        let relay = self.relay.clone();
        let text = self
            .runtime
            .spawn(async move { relay.metrics(&name).part() });
        text.await.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::getpriority_process;

    use super::*;
    use crate::fixture::relay;

    #[tokio::test]
    async fn only_the_relay_s_thread_has_a_lower_priority() {
        let before = getpriority_process(None).unwrap();
        let thread = RelayThread::spawn(relay()).await.unwrap();
        let there = thread.runtime.spawn(async { getpriority_process(None) });
        assert_eq!(there.await.unwrap().unwrap(), (before + NICENESS).min(19));
        assert_eq!(getpriority_process(None).unwrap(), before);
    }
}
