//! Fits the listeners' connection limits into `RLIMIT_NOFILE` (getrlimit(2)).
//!
//! The soft limit is usually 1,024 for the sake of select(2); a lead raises it. If the hard limit is low too, the main
//! listener accepts fewer connections: the disk and Raft must never wait for a descriptor.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::{
    LeadError,
    listener::{CONNECTIONS, CONNECTIONS_BY_TOKEN},
};

/// Descriptors for the database, snapshots and connections to peers.
const OWN: usize = 256;
/// The lowest useful connection limit of the main listener.
const FEWEST: usize = 64;

/// Raises the soft limit as needed and returns the main listener's connection limit.
pub(crate) fn raise() -> Result<usize, LeadError> {
    let wanted = (CONNECTIONS + CONNECTIONS_BY_TOKEN + OWN) as u64;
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
            Err(error) => tracing::warn!(%error, limit, "failed to raise the limit of descriptors"),
        }
    }
    let room = room(limit).ok_or(LeadError::Descriptors {
        limit,
        needed: (FEWEST + CONNECTIONS_BY_TOKEN + OWN) as u64,
        wanted,
    })?;
    if room < CONNECTIONS {
        tracing::warn!(
            limit,
            wanted,
            connections = room,
            "few descriptors: raise the hard limit (LimitNOFILE= of systemd)"
        );
    }
    Ok(room)
}

/// The main listener's connection limit; `None` if it would be too low.
fn room(limit: u64) -> Option<usize> {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let room = limit.checked_sub(CONNECTIONS_BY_TOKEN + OWN)?;
    (room >= FEWEST).then_some(room.min(CONNECTIONS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_door_holds_what_the_limit_leaves() {
        for (limit, want) in [
            (0, None),
            (575, None),
            (576, Some(64)),
            (1_024, Some(512)),
            (4_608, Some(4_096)),
            (u64::MAX, Some(4_096)),
        ] {
            assert_eq!(room(limit), want, "{limit}");
        }
    }
}
