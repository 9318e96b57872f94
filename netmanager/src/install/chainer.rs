//! The thread that keeps the plugin's entry in the runtime's configuration.
//!
//! A node starts pods as soon as its primary CNI has written that file, and many rewrite it at each start. So the thread
//! waits for nothing: not for the enrolment, the programs or a table.

use std::{
    collections::BTreeSet,
    io,
    path::PathBuf,
    sync::{
        Arc,
        mpsc::{self, RecvTimeoutError},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use netmanager_api::causes::chain;
use tokio::sync::watch;

use super::Install;
use crate::store::{Store, StoreError};

/// The last known attached namespaces. After a reboot the agent's own pod may start later than theirs.
const NAMESPACES_FILE: &str = "namespaces.json";
/// The longest time for which a rewritten file lacks the entry.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

enum Message {
    Namespaces(BTreeSet<String>),
    Stop,
}

/// The handle of the thread, which ends on drop and leaves the entry in place.
#[derive(Debug)]
pub struct Chainer {
    messages: mpsc::Sender<Message>,
    error: watch::Receiver<Option<String>>,
    thread: Option<JoinHandle<()>>,
}

impl Chainer {
    /// Makes the first attempt before it returns.
    ///
    /// # Errors
    /// When the thread cannot be started.
    pub fn start(install: Install, socket: PathBuf, store: Arc<Store>) -> io::Result<Self> {
        let mut namespaces: Option<BTreeSet<String>> = store.load_cached(NAMESPACES_FILE);
        let (report, error) = watch::channel(None);
        let attempt = move |namespaces: Option<&BTreeSet<String>>| {
            let result = install.chain(&socket, namespaces);
            if matches!(result, Ok(true)) {
                tracing::info!("wrote the weft-cni entry to the node's CNI configuration");
            }
            let now = result.err().map(|error| chain(&error));
            if report.send_replace(now.clone()) != now
                && let Some(error) = now
            {
                tracing::error!(
                    error,
                    "failed to add weft-cni to the node's CNI configuration: new pods get no mesh interface (net1)"
                );
            }
        };
        attempt(namespaces.as_ref());
        let (messages, inbox) = mpsc::channel();
        let run = move || {
            loop {
                match inbox.recv_timeout(POLL_INTERVAL) {
                    Ok(Message::Namespaces(new)) if namespaces.as_ref() != Some(&new) => {
                        attempt(Some(&new));
                        if let Err(error) = store.save(NAMESPACES_FILE, &new) {
                            tracing::warn!(
                                error = chain(&error),
                                "failed to save the list of Kubernetes namespaces whose pods join the mesh"
                            );
                        }
                        namespaces = Some(new);
                    }
                    Ok(Message::Namespaces(_)) | Err(RecvTimeoutError::Timeout) => {
                        attempt(namespaces.as_ref());
                    }
                    Ok(Message::Stop) | Err(RecvTimeoutError::Disconnected) => return,
                }
            }
        };
        let thread = thread::Builder::new().name("chainer".into()).spawn(run)?;
        Ok(Self {
            messages,
            error,
            thread: Some(thread),
        })
    }

    /// Names the namespaces whose pods are all attached.
    pub fn set_namespaces(&self, namespaces: BTreeSet<String>) {
        // The thread ends only on drop.
        let _ = self.messages.send(Message::Namespaces(namespaces));
    }

    /// The error of the last attempt.
    #[must_use]
    pub fn error(&self) -> Option<String> {
        self.error.borrow().clone()
    }

    /// Clears the saved namespaces, which a later install must not inherit.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn forget(store: &Store) -> Result<(), StoreError> {
        store.save(NAMESPACES_FILE, &BTreeSet::<String>::new())
    }
}

impl Drop for Chainer {
    fn drop(&mut self) {
        let _ = self.messages.send(Message::Stop);
        // An interrupted write would leave its temporary file in the host's folder.
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!(
                "the thread that adds weft-cni to the node's CNI configuration panicked"
            );
        }
    }
}
