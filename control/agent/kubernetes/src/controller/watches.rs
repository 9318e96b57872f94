//! Watches that say when the API server does not let the agent follow their kind.

use std::{fmt::Debug, time::Duration};

use control_model::{
    declared::{Notice, Severity},
    goal::crd,
};
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use kube::{
    Api, Error, Resource,
    runtime::watcher::{self, Event},
};
use serde::de::DeserializeOwned;
use tokio::time::sleep;

use crate::{api::writes::Kind, cluster::observed};

/// The interval at which a missing or forbidden kind is looked for.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The reason why a kind is not followed. It holds until a whole list has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    Missing,
    Forbidden,
    Unlisted,
}

impl Failure {
    /// `None` if the watch resumes by itself.
    fn of(error: &watcher::Error) -> Option<Self> {
        use watcher::Error::{InitialListFailed, WatchError, WatchStartFailed};
        let code = match error {
            InitialListFailed(Error::Api(it)) | WatchStartFailed(Error::Api(it)) => it.code,
            WatchError(it) => it.code,
            _ => 0,
        };
        match code {
            404 => Some(Self::Missing),
            403 => Some(Self::Forbidden),
            _ => matches!(error, InitialListFailed(_)).then_some(Self::Unlisted),
        }
    }

    /// The finding for `weft diagnose`; `None` for a kind that a cluster need not have.
    pub(super) fn notice(self, kind: Kind) -> Option<Notice> {
        let plural = kind.resource().plural;
        let (message, remedy) = match (self, kind) {
            (Self::Missing, Kind::MeshApplication) => (
                format!(
                    "the CRD {plural}.{} is missing, so the cluster takes no MeshApplications",
                    crd::GROUP
                ),
                "restore it with helm upgrade",
            ),
            (Self::Missing, _) => return None,
            (Self::Forbidden, _) => (
                format!("the agent may not list or watch {plural}, so it misses their changes"),
                "restore its rights with helm upgrade",
            ),
            (Self::Unlisted, _) => (
                format!("the agent fails to list {plural}, so it misses their changes"),
                "read the log of Deployment weft-agent",
            ),
        };
        Some(Notice {
            severity: Severity::Warning,
            message,
            remedy: remedy.to_owned(),
        })
    }
}

pub(super) type Changes<K> = BoxStream<'static, Result<Event<K>, Failure>>;

/// The changes of the objects with these labels, for ever. A failure that lasts comes once.
pub(super) fn follow<K>(api: Api<K>, kind: Kind, labels: &'static str) -> Changes<K>
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    let watch = Watch {
        events: observed::follow(api.clone(), labels, |it| it),
        api,
        kind,
        labels,
        failure: None,
        has_begun_list: false,
    };
    let changes = stream::unfold(watch, |mut watch| async move {
        let change = watch.next().await?;
        Some((change, watch))
    });
    changes.boxed()
}

pub(super) fn is_not_found(error: &Error) -> bool {
    matches!(error, Error::Api(status) if status.code == 404)
}

struct Watch<K> {
    api: Api<K>,
    kind: Kind,
    labels: &'static str,
    events: BoxStream<'static, Result<Event<K>, watcher::Error>>,
    /// It is reported, and no whole list has come since.
    failure: Option<Failure>,
    /// The last event was `Init`, which precedes each attempt.
    has_begun_list: bool,
}

impl<K> Watch<K>
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    async fn next(&mut self) -> Option<Result<Event<K>, Failure>> {
        loop {
            let error = match self.events.next().await? {
                Ok(Event::Init) if self.has_begun_list => continue,
                Ok(event) => {
                    self.has_begun_list = matches!(event, Event::Init);
                    self.failure.take_if(|_| matches!(event, Event::InitDone));
                    return Some(Ok(event));
                }
                Err(error) => error,
            };
            let failure = Failure::of(&error);
            if let Some(Failure::Missing | Failure::Forbidden) = failure {
                // A watch that merely resumed would not say so.
                let (api, labels) = (self.api.clone(), self.labels);
                let later = async move {
                    sleep(POLL_INTERVAL).await;
                    observed::follow(api, labels, |it| it)
                };
                self.events = stream::once(later).flatten().boxed();
            }
            let is_new = failure.is_some() && failure != self.failure;
            if is_new && failure != Some(Failure::Missing) || failure.is_none() {
                tracing::warn!(
                    kind = ?self.kind,
                    %error,
                    help = "harmless if rare; else check the Kubernetes API, and restore missing rights with helm upgrade",
                    "an API server watch failed: keeping the cached objects"
                );
            }
            if is_new {
                self.failure = failure;
                return failure.map(Err);
            }
        }
    }
}
