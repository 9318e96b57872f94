//! The watch route: streams the objects of a kind, then their changes.
//!
//! The client pulls the response. A stalled client costs nothing, and is cut off once it falls behind the retained
//! changes.

use std::{convert::Infallible, sync::Arc, time::Duration, vec};

use axum::{
    Extension,
    body::{Body, Bytes},
    extract::{
        Path, Query, State,
        rejection::{PathRejection, QueryRejection},
    },
    http::header::CONTENT_TYPE,
    response::{IntoResponse, Response},
};
use control_api::{
    http::Problem,
    permits::KeyedPermit,
    watch::{Item, Kind, Revision, WatchEvent, WatchQuery},
};
use futures::stream;
use tokio::time::{Instant, sleep, sleep_until};
use weft_lead_access::{
    caller::{Authorisation, TokenCheck},
    limits::Limits,
    problem::Refusal,
};
use weft_lead_leader::{Lead, ask::CATCH_UP};

use super::{Users, bad_query, scope::Scope};
use crate::watches::{self, CutOff, Line, Watcher, Watches};

/// Idle time after which a bookmark is sent as a keep-alive.
const QUIET: Duration = Duration::from_secs(5);
/// Interval at which the watcher's token is revalidated.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Chunk size of the initial listing, bytes.
const CHUNK: usize = 64 << 10;

/// Streams the objects of a kind and their changes, one event per line.
#[utoipa::path(get, path = "/v1/watch/{kind}", params(("kind" = inline(Kind), Path), WatchQuery),
    responses((status = 200, body = WatchEvent<Item>, content_type = "application/x-ndjson"), (status = 410, body = Problem)))]
pub(super) async fn watch(
    State(Users { lead, watches, .. }): State<Users>,
    (asking, scope): (Authorisation, Scope),
    standing: Option<Extension<TokenCheck>>,
    limits: Option<Extension<Arc<Limits>>>,
    kind: Result<Path<Kind>, PathRejection>,
    query: Result<Query<WatchQuery>, QueryRejection>,
) -> Result<Response, Refusal> {
    let Path(kind) = kind.map_err(|error| Refusal::field("kind", "", error.body_text()))?;
    let Query(query) = query.map_err(|error| bad_query(&error))?;
    // Their notices name other namespaces.
    if kind == Kind::Clusters {
        scope.check_unconfined()?;
    }
    let from = query.from.as_deref().map(|text| {
        let from = text.parse::<Revision>();
        from.map_err(|error| Refusal::field("from", text, error))
    });
    let from = from.transpose()?;
    let limits = limits.map(|Extension(limits)| limits);
    let place = limits.map(|limits| limits.watch(&asking.caller.name));
    let place = place.transpose()?;
    if !lead.is_in_touch() {
        return Err(Refusal::out_of_touch());
    }
    let (watcher, first) = begin(&lead, &watches, kind, from).await?;
    let stream = WatchStream {
        lead,
        standing: standing.map(|Extension(standing)| standing),
        scope: Some(scope).filter(|it| it.is_confined && kind != Kind::Nodes),
        watcher,
        first: Some(first.into_iter()),
        resume_from: from,
        is_over: false,
        _place: place,
    };
    let lines = stream::unfold(stream, |mut stream| async {
        let lines = stream.next().await?;
        Some((Ok::<_, Infallible>(lines), stream))
    });
    let body = Body::from_stream(lines);
    Ok(([(CONTENT_TYPE, "application/x-ndjson")], body).into_response())
}

/// Starts a watch once the replica has reached the watcher's revision.
async fn begin(
    lead: &Lead,
    watches: &Arc<Watches>,
    kind: Kind,
    from: Option<Revision>,
) -> Result<(Watcher, Vec<Line>), Refusal> {
    let now = || lead.replica.read(watches::revision);
    match from {
        None => lead.catch_up().await?,
        // Indexes of different incarnations are not comparable.
        Some(from) if from.incarnation < now().incarnation => {}
        Some(from) if lead.replica.reach(from.index, CATCH_UP).await => {}
        Some(from) => return Err(Refusal::behind(from, now())),
    }
    lead.replica.read(|base| {
        let now = watches::revision(base);
        if let Some(from) = from.filter(|from| from.incarnation != now.incarnation) {
            return Err(Refusal::other_incarnation(from, now));
        }
        let index = from.map(|from| from.index);
        let watched = watches.watch(base, kind, index);
        watched.map_err(|_| Refusal::compacted(from.unwrap_or_default()))
    })
}

struct WatchStream {
    lead: Arc<Lead>,
    standing: Option<TokenCheck>,
    /// Set if the events of other namespaces are left out.
    scope: Option<Scope>,
    watcher: Watcher,
    /// The rest of the initial listing.
    first: Option<vec::IntoIter<Line>>,
    /// The revision from which the watcher can resume.
    resume_from: Option<Revision>,
    is_over: bool,
    _place: Option<KeyedPermit<String>>,
}

impl WatchStream {
    async fn next(&mut self) -> Option<Bytes> {
        if self.is_over {
            return None;
        }
        let lines = self.lines().await.unwrap_or_else(|refusal| {
            self.is_over = true;
            let mut text = Vec::new();
            let end = WatchEvent::<Item>::End {
                from: self.resume_from,
                problem: refusal.into(),
            };
            watches::write(&mut text, &end);
            text.into()
        });
        let Some(scope) = &self.scope else {
            return Some(lines);
        };
        // All watchers share the encoded steps.
        let is_own = |line: &&[u8]| match serde_json::from_slice::<serde_json::Value>(line) {
            Ok(event) => event["key"].as_str().is_none_or(|it| scope.lists(it)),
            Err(_) => false,
        };
        let own = lines.split_inclusive(|it| *it == b'\n').filter(is_own);
        Some(own.flatten().copied().collect())
    }

    async fn lines(&mut self) -> Result<Bytes, Refusal> {
        let quiet = Instant::now() + QUIET;
        loop {
            // Check before sending anything, so that a revoked token gets no more events.
            self.check()?;
            if let Some(first) = self.first.take() {
                return Ok(self.begin(first));
            }
            if let Some(step) = self.watcher.take().map_err(|CutOff| self.cut_off())? {
                self.resume_from = Some(self.watcher.at());
                return Ok(step);
            }
            if Instant::now() >= quiet {
                return Ok(self.bookmark(Vec::new()));
            }
            tokio::select! {
                () = self.watcher.news() => {}
                () = self.lead.out_of_touch() => {}
                () = sleep(TOKEN_CHECK_INTERVAL) => {}
                () = sleep_until(quiet) => {}
            }
        }
    }

    fn check(&self) -> Result<(), Refusal> {
        if !self.lead.is_in_touch() {
            return Err(Refusal::out_of_touch());
        }
        let standing = self.standing.as_ref();
        standing.map_or(Ok(()), |standing| standing.check(&self.lead))
    }

    /// The next chunk of the initial listing.
    fn begin(&mut self, mut first: vec::IntoIter<Line>) -> Bytes {
        let mut text = Vec::with_capacity(CHUNK);
        while text.len() < CHUNK {
            match first.next() {
                Some(line) => line.write(&mut text),
                None => return self.bookmark(text),
            }
        }
        self.first = Some(first);
        text.into()
    }

    fn bookmark(&mut self, mut text: Vec<u8>) -> Bytes {
        let revision = self.watcher.at();
        self.resume_from = Some(revision);
        watches::write(&mut text, &WatchEvent::<Item>::Bookmark { revision });
        text.into()
    }

    fn cut_off(&mut self) -> Refusal {
        let (at, now) = (self.watcher.at(), self.lead.replica.read(watches::revision));
        if at.incarnation == now.incarnation {
            return Refusal::too_slow(at, now);
        }
        self.resume_from = None;
        Refusal::other_incarnation(at, now)
    }
}
