//! Stores the agent's session in the cluster, because its next pod may start on another node, without its files.
//!
//! Without the session, the leads would treat the new agent as a duplicate and admit it only after the old lease
//! expired. Leads, nodes and the API server resend all other state.

use std::{
    fmt, io,
    sync::{Mutex, MutexGuard, PoisonError},
};

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
};
use serde_json::json;
use tokio::runtime::Handle;
use weft_agent_driver::lease::BootClock;
use weft_agent_kubernetes::manifest::MANAGER;

use crate::{
    cluster::LeadSession,
    store::{Folder, StateStorage, Work},
};

/// The state file that contains the session.
const LEAD_SESSION: &str = "charge.json";
/// The ConfigMap, in the agent's own namespace.
const NAME: &str = "weft-agent-session";
const KEY: &str = "session";

/// The agent's files, and its session in a ConfigMap.
pub(crate) struct ConfigMapStorage {
    files: Folder,
    maps: Api<ConfigMap>,
    runtime: Handle,
    /// The ConfigMap's current content.
    kept: Mutex<Option<String>>,
}

impl ConfigMapStorage {
    /// Loads the previous agent's session.
    pub(crate) async fn open(files: Folder) -> Result<Self, kube::Error> {
        let client = Client::try_default().await?;
        let maps: Api<ConfigMap> = Api::default_namespaced(client);
        let map = maps.get_opt(NAME).await?;
        let kept = map.and_then(|map| map.data?.remove(KEY));
        Ok(Self {
            files,
            maps,
            runtime: Handle::current(),
            kept: Mutex::new(kept),
        })
    }

    fn kept(&self) -> MutexGuard<'_, Option<String>> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn keep(&self, session: String) -> io::Result<()> {
        if self.kept().as_ref() == Some(&session) {
            return Ok(());
        }
        let map = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": NAME }, "data": { KEY: session },
        });
        let params = PatchParams::apply(MANAGER).force();
        let map = Patch::Apply(map);
        let patched = self.maps.patch(NAME, &params, &map);
        self.runtime.block_on(patched).map_err(io::Error::other)?;
        *self.kept() = Some(session);
        Ok(())
    }
}

/// Extracts the part of the state file that identifies this agent to the leads.
fn session(lead_session: &[u8]) -> Option<String> {
    let lead_session: LeadSession = serde_json::from_slice(lead_session).ok()?;
    lead_session.session?;
    let own = LeadSession {
        session: lead_session.session,
        lease: lead_session.lease,
        ..LeadSession::default()
    };
    serde_json::to_string(&own).ok()
}

impl fmt::Debug for ConfigMapStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConfigMapStorage").finish_non_exhaustive()
    }
}

impl fmt::Display for ConfigMapStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.files.fmt(f)
    }
}

impl StateStorage for ConfigMapStorage {
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let found = self.files.read(name)?;
        let kept = || self.kept().clone().filter(|_| name == LEAD_SESSION);
        Ok(found.or_else(|| kept().map(String::into_bytes)))
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        self.files.list(folder)
    }

    fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.files.replace(name, bytes)?;
        match session(bytes).filter(|_| name == LEAD_SESSION) {
            Some(session) => self.keep(session),
            None => Ok(()),
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.files.sync()
    }

    fn run(&self, work: Work) -> BoxFuture<'static, ()> {
        self.files.run(work)
    }

    fn boot_clock(&self) -> Option<BootClock> {
        self.files.boot_clock()
    }

    fn remove_stale_copies(&self) {
        self.files.remove_stale_copies();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use control_api::stream::Assignments;

    use super::*;

    #[test]
    fn orders_which_may_hold_secrets_are_not_kept_in_the_cluster() {
        let orders =
            r#"{"revision":[0,7],"list":[],"revoked":{"holders":{"hush":1},"certificates":{}}}"#;
        let orders: Assignments = serde_json::from_str(orders).unwrap();
        let lead_session = LeadSession {
            session: Some(7),
            lease: Some(Duration::from_secs(10)),
            orders: Some(orders),
            ..LeadSession::default()
        };
        let kept = session(&serde_json::to_vec(&lead_session).unwrap()).unwrap();
        assert!(!kept.contains("hush"), "{kept}");
        let read: LeadSession = serde_json::from_str(&kept).unwrap();
        assert_eq!(
            (read.session, read.lease),
            (lead_session.session, lead_session.lease)
        );
        assert_eq!(session(b"{}"), None);
    }
}
