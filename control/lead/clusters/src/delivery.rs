//! Offers a lead's uploads to the instances that wait for them and to the other leads, and deletes those that nobody needs.
//!
//! Every lead does so on its own. A receiver takes an upload from one of them, and declines the others.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use axum::body::Bytes;
use control_api::call::{CHUNK, CallOperation, Frame, Opening, UPLOAD_TIMEOUT, UploadOffer};
use control_model::{
    name::{Atom, InstanceId, Name},
    report::Phase,
    table::BindingState,
};
use control_state::query::fleets;
use control_state::{base::KnowledgeBase, query::exposure};
use futures::Stream;
use netmanager_api::beat;
use tokio::{
    io::AsyncReadExt,
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    call_service::relay,
    state::Clusters,
    uploads::{Key, Uploads, refusal},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The pause before an instance gets the same offer again, unless its status changes.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The pause before the next offer to a lead that has the upload. The lead may have been replaced since.
const RECHECK_DELAY: Duration = Duration::from_secs(3_600);
/// The time for which an upload is kept although no goal names it.
const UNUSED_TIME: Duration = Duration::from_secs(3_600);
/// Leaves most of a cluster's calls to its users.
const MAX_TRANSFERS: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Receiver {
    Instance(Name, InstanceId),
    Lead(String, SocketAddr),
}

type Offer = (Receiver, Key);

/// The instances that may wait for one of the stored uploads, each with its status.
fn waiting(base: &KnowledgeBase, stored: &BTreeSet<Key>, namespace: &Name) -> Vec<(Offer, Atom)> {
    let mut offers = Vec::new();
    for (slot, bindings) in base
        .applications()
        .services_of_namespace(namespace)
        .flat_map(|(name, _)| base.bindings().range(name.slots()))
    {
        for (epoch, binding) in bindings.iter().filter(|(_, it)| {
            matches!(it.phase, Phase::Starting | Phase::NotReady)
                && it.state != BindingState::Stopping
                && !it.node.is_empty()
                && exposure::may_deliver(base, &slot.service, it)
                && (it.is_pulling() || it.endpoint.is_none())
        }) {
            let image = base
                .applications()
                .ordered_image(&slot.service, binding.version())
                .filter(|it| it.is_pushed);
            let digests = binding
                .version()
                .runtime
                .uploads()
                .cloned()
                .chain(image.map(|it| it.digest));
            let keys = digests
                .map(|it| (namespace.clone(), it))
                .filter(|it| stored.contains(it));
            let receiver = Receiver::Instance(binding.cluster.clone(), slot.at(*epoch));
            offers.extend(keys.map(|key| ((receiver.clone(), key), binding.reason.clone())));
        }
    }
    offers
}

impl Clusters {
    /// Keeps uploads in `dir` from now on.
    pub fn keep_uploads(&self, dir: PathBuf) {
        let uploads = self
            .uploads
            .get_or_init(|| Arc::new(Uploads::open(dir)))
            .clone();
        let this = self.clone();
        self.tasks.spawn(async move {
            this.shutdown
                .run_until_cancelled(this.deliver(&uploads))
                .await
        });
    }

    /// Stores a user's upload, within the allowance of a restricted namespace.
    pub async fn receive_user_upload(
        &self,
        offer: &UploadOffer,
        body: impl Stream<Item = Bytes> + Unpin,
        to: &mpsc::Sender<Frame>,
    ) {
        let is_restricted =
            |base: &KnowledgeBase| base.access().restricted().contains(&offer.namespace);
        let uploads = self.uploads.get();
        let uploads = uploads.filter(|_| self.lead.replica.read(is_restricted));
        match uploads.map(|it| it.reserve(offer)).transpose() {
            Ok(_reservation) => self.receive_upload(offer, body, to).await,
            Err(error) => {
                let _ = to.send(Frame::Taken).await;
                let _ = to.send(refusal(&error)).await;
            }
        }
    }

    /// Stores an upload. `to` gets every frame of the call.
    pub(crate) async fn receive_upload(
        &self,
        offer: &UploadOffer,
        body: impl Stream<Item = Bytes> + Unpin,
        to: &mpsc::Sender<Frame>,
    ) {
        if let Some(uploads) = self.uploads.get()
            && let Some(last) = self
                .shutdown
                .run_until_cancelled(uploads.receive(offer, body, to))
                .await
        {
            let _ = to.send(last).await;
        }
    }

    async fn deliver(&self, uploads: &Arc<Uploads>) {
        // The status that each offer was made for, and the time of the next; `None` while it is under way.
        let mut made: BTreeMap<Offer, (Atom, Option<Instant>)> = BTreeMap::new();
        let mut transfers = JoinSet::new();
        loop {
            let slowdown = if uploads.stored().is_empty() { 2 } else { 1 };
            beat::sleep(slowdown * POLL_INTERVAL).await;
            while let Some(Ok((offer, delay))) = transfers.try_join_next() {
                made.entry(offer)
                    .and_modify(|it| it.1 = Some(Instant::now() + delay));
            }
            made.retain(|_, (_, next)| next.is_none_or(|it| Instant::now() < it));
            for (offer, status) in self.offers(uploads).await {
                let is_due = made
                    .get(&offer)
                    .is_none_or(|(was, next)| next.is_some() && *was != status);
                if !is_due || transfers.len() >= MAX_TRANSFERS {
                    continue;
                }
                made.insert(offer.clone(), (status, None));
                let (this, path) = (self.clone(), uploads.path(&offer.1));
                transfers.spawn(async move {
                    let sent = this.send(&offer, path).await;
                    let sent = sent.inspect_err(|error| {
                        tracing::debug!(?offer, error, "failed to deliver an upload")
                    });
                    let is_copied = sent.is_ok() && matches!(offer.0, Receiver::Lead(..));
                    (
                        offer,
                        if is_copied {
                            RECHECK_DELAY
                        } else {
                            RETRY_DELAY
                        },
                    )
                });
            }
        }
    }

    /// Lists the offers that are worth making, instances first, and deletes the uploads that have long been unused.
    async fn offers(&self, uploads: &Uploads) -> Vec<(Offer, Atom)> {
        let stored: BTreeSet<Key> = uploads.stored().keys().cloned().collect();
        let namespaces: BTreeSet<&Name> = stored.iter().map(|it| &it.0).collect();
        let is_used =
            |base: &KnowledgeBase, key: &Key| fleets::uploads_in(base, &key.0).contains(&key.1);
        let (mut offers, mut used) = (Vec::new(), Vec::new());
        for namespace in namespaces {
            self.lead.replica.read(|base| {
                offers.extend(waiting(base, &stored, namespace));
                let keys = fleets::uploads_in(base, namespace)
                    .into_iter()
                    .map(|it| (namespace.clone(), it.clone()));
                used.extend(keys.filter(|it| stored.contains(it)));
            });
        }
        for key in used {
            let members = self.lead.members_by_id().into_iter().map(|it| it.1);
            let others = members.filter(|it| it.name != self.lead.name);
            offers.extend(others.map(|it| {
                (
                    (Receiver::Lead(it.name, it.address), key.clone()),
                    Atom::default(),
                )
            }));
            uploads.stored().insert(key, Instant::now());
        }
        let is_old = |since: &Instant| since.elapsed() > UNUSED_TIME;
        // A lead that is behind does not know what is in use.
        if uploads.stored().values().any(is_old) && self.lead.catch_up().await.is_ok() {
            let mut stored = uploads.stored();
            let unused = stored.extract_if(.., |key, since| {
                is_old(since) && !self.lead.replica.read(|it| is_used(it, key))
            });
            for (key, _) in unused {
                let _ = std::fs::remove_file(uploads.path(&key));
            }
        }
        offers
    }

    async fn send(
        &self,
        (receiver, (namespace, digest)): &Offer,
        path: PathBuf,
    ) -> Result<(), String> {
        let failed = |error: std::io::Error| error.to_string();
        let mut file = tokio::fs::File::open(path).await.map_err(failed)?;
        let bytes = file.metadata().await.map_err(failed)?.len();
        let operation = CallOperation::Upload(UploadOffer {
            namespace: namespace.clone(),
            digest: digest.clone(),
            bytes,
        });
        let mut line = match receiver.clone() {
            Receiver::Instance(cluster, instance) => {
                let called = self
                    .call(Opening {
                        cluster: cluster.to_string(),
                        instance,
                        operation,
                    })
                    .await;
                called.map_err(|it| control_api::http::Problem::from(it).error)?
            }
            Receiver::Lead(name, address) => {
                let instance = InstanceId {
                    service: String::new(),
                    instance: 0,
                    epoch: 0,
                };
                let opening = Opening {
                    cluster: String::new(),
                    instance,
                    operation,
                };
                let credentials = self
                    .credentials
                    .get()
                    .ok_or("this lead has no certificate")?;
                let relayed =
                    timeout(UPLOAD_TIMEOUT, relay(credentials, &name, address, &opening)).await;
                relayed
                    .map_err(|it| it.to_string())?
                    .map_err(|it| it.to_string())?
            }
        };
        let (asked, is_asked) = tokio::sync::oneshot::channel();
        let to = line.to.clone();
        let feed = async {
            let _ = is_asked.await;
            let mut chunk = vec![0; CHUNK];
            loop {
                let frame = match file.read(&mut chunk).await.map_err(failed)? {
                    0 => Frame::InputEnds,
                    count => Frame::Input(Bytes::copy_from_slice(&chunk[..count])),
                };
                let is_last = frame == Frame::InputEnds;
                let sent = timeout(UPLOAD_TIMEOUT, to.send(frame))
                    .await
                    .map_err(|it| it.to_string())?;
                if is_last || sent.is_err() {
                    // The receiver unpacks it now.
                    sleep(RECHECK_DELAY).await;
                    return Err("the receiver did not answer".to_owned());
                }
            }
        };
        let listen = async {
            let mut asked = Some(asked);
            loop {
                let wait = if asked.is_some() {
                    UPLOAD_TIMEOUT
                } else {
                    Duration::MAX
                };
                match timeout(wait, line.from.message()).await {
                    Ok(Ok(Some(Frame::Taken))) => {}
                    Ok(Ok(Some(Frame::Output(_)))) => _ = asked.take().map(|it| it.send(())),
                    Ok(Ok(Some(Frame::Ended(_)))) => return Ok(()),
                    Ok(Ok(Some(Frame::Refused(problem)))) => return Err(problem.error),
                    _ => return Err("the connection broke".to_owned()),
                }
            }
        };
        tokio::select! {
            fed = feed => fed,
            outcome = listen => outcome,
        }
    }
}

#[cfg(test)]
mod tests;
