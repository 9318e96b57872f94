//! Fits the listeners' connection limits into `RLIMIT_NOFILE` (getrlimit(2)).
//!
//! The soft limit is usually 1,024 for the sake of select(2); a lead raises it. If the hard limit is low too, the main
//! listener accepts fewer connections: the disk and Raft must never wait for a descriptor.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::{
    error::LeadError,
    listener::{CONNECTIONS, CONNECTIONS_BY_TOKEN},
};

/// Descriptors for the database, snapshots and connections to peers.
const OWN: usize = 256;
/// The lowest useful connection limit of the main listener.
const FEWEST: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ConnectionLimits {
    pub(crate) main: usize,
    pub(crate) relay: usize,
}

/// Raises the soft limit as needed, also for `relay` connections of nodes.
pub(crate) fn raise(relay: usize) -> Result<ConnectionLimits, LeadError> {
    let wanted = (CONNECTIONS + relay + CONNECTIONS_BY_TOKEN + OWN) as u64;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let reachable = maximum.unwrap_or(u64::MAX).min(wanted);
    let mut limit = current.unwrap_or(u64::MAX);
    if limit < reachable {
        let raised = Rlimit {
            current: Some(reachable),
            maximum,
        };
        match setrlimit(Resource::Nofile, raised) {
            Ok(()) => limit = reachable,
            Err(error) => tracing::warn!(%error, limit, "failed to raise the open file limit"),
        }
    }
    let room = room(limit, relay).ok_or(LeadError::Descriptors {
        limit,
        needed: (FEWEST + CONNECTIONS_BY_TOKEN + OWN) as u64,
        wanted,
    })?;
    if room.main < CONNECTIONS || room.relay < relay / 2 {
        tracing::warn!(
            limit,
            wanted,
            connections = room.main,
            relay_connections = room.relay,
            "the open file limit is low: raise the hard limit (LimitNOFILE= of systemd)"
        );
    }
    Ok(room)
}

/// `None` if the main listener's limit would be too low. The relay gets what that leaves, or a quarter if that is more.
fn room(limit: u64, relay: usize) -> Option<ConnectionLimits> {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let room = limit.checked_sub(CONNECTIONS_BY_TOKEN + OWN)?;
    let quarter = room.checked_sub(FEWEST)? / 4;
    let relay = relay.min(room.saturating_sub(CONNECTIONS).max(quarter));
    let main = (room - relay).min(CONNECTIONS);
    Some(ConnectionLimits { main, relay })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_listener_gets_the_descriptors_that_the_limit_leaves() {
        for (limit, want) in [
            (0, None),
            (575, None),
            (576, Some(64)),
            (1_024, Some(512)),
            (12_800, Some(12_288)),
            (u64::MAX, Some(12_288)),
        ] {
            assert_eq!(room(limit, 0).map(|it| it.main), want, "{limit}");
        }
    }

    #[test]
    fn the_relay_has_descriptors_of_its_own() {
        for (limit, main, relay) in [
            (576, 64, 0),
            (1_024, 400, 112),
            (20_000, 12_288, 7_200),
            (u64::MAX, 12_288, 16_384),
        ] {
            assert_eq!(room(limit, 16_384), Some(ConnectionLimits { main, relay }));
        }
    }
}
