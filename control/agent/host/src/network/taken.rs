//! Keeps published ports from displacing the host's own servers.
//!
//! A port that was taken looks free while its server restarts, and at boot. If the agent bound it then, that server
//! could not start again, and it may be the lead without which nobody can withdraw the port.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use control_model::goal::Protocol;
use weft_atomic_file::{AtomicFile, Fsync};

/// The time for which a taken port must have been free.
const RESTART_GRACE: Duration = Duration::from_secs(10);
/// Replaces [`RESTART_GRACE`] after the agent's start, which may be part of a boot.
const BOOT_GRACE: Duration = Duration::from_secs(60);

pub(super) type Key = (Protocol, u16);

/// The user of a port that is never published: the host would be cut off, and that user need not hold it all the time.
pub(super) fn essential_user(key: Key) -> Option<&'static str> {
    match key {
        (Protocol::Tcp, 22) => Some("SSH"),
        (Protocol::Udp, 68 | 546) => Some("the DHCP client"),
        (Protocol::Udp, 27_460 | 27_461) => Some("Weft's tunnel"),
        _ => None,
    }
}

/// The ordered ports that other programs have had, in a file that survives a reboot.
#[derive(Debug)]
pub(super) struct TakenPorts {
    path: PathBuf,
    kept_until: BTreeMap<Key, Instant>,
}

impl TakenPorts {
    pub(super) fn load(path: &Path, now: Instant) -> Self {
        let bytes = fs::read(path).unwrap_or_default();
        let keys: Vec<Key> = serde_json::from_slice(&bytes).unwrap_or_default();
        Self {
            path: path.to_owned(),
            kept_until: keys
                .into_iter()
                .map(|key| (key, now + BOOT_GRACE))
                .collect(),
        }
    }

    pub(super) fn is_kept(&self, key: Key, now: Instant) -> bool {
        self.kept_until.get(&key).is_some_and(|until| now < *until)
    }

    pub(super) fn contains(&self, key: Key) -> bool {
        self.kept_until.contains_key(&key)
    }

    /// Notes that another program has the port now.
    pub(super) fn insert(&mut self, key: Key, now: Instant) {
        if self.kept_until.insert(key, now + RESTART_GRACE).is_none() {
            self.save();
        }
    }

    pub(super) fn remove(&mut self, key: Key) {
        if self.kept_until.remove(&key).is_some() {
            self.save();
        }
    }

    fn save(&self) {
        let write = || -> io::Result<()> {
            let keys: Vec<_> = self.kept_until.keys().collect();
            fs::create_dir_all(self.path.parent().unwrap_or(&self.path))?;
            AtomicFile::new(&self.path, Fsync::Nothing).write(&serde_json::to_vec(&keys)?)
        };
        if let Err(error) = write() {
            tracing::warn!(path = %self.path.display(), %error, "failed to record the host ports in use");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_taken_port_is_kept_through_its_servers_restart_and_a_reboot() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("network/n1.json");
        let (key, now) = ((Protocol::Tcp, 7_000), Instant::now());
        let mut taken = TakenPorts::load(&path, now);
        assert!(!taken.is_kept(key, now));
        taken.insert(key, now);
        assert!(taken.is_kept(key, now + RESTART_GRACE / 2));
        assert!(!taken.is_kept(key, now + RESTART_GRACE));

        let mut taken = TakenPorts::load(&path, now);
        assert!(taken.is_kept(key, now + RESTART_GRACE));
        assert!(!taken.is_kept(key, now + BOOT_GRACE));
        taken.remove(key);
        assert!(!TakenPorts::load(&path, now).contains(key));
    }
}
