//! The watch client behind `weft get KIND --watch` and `--wait`. It fails over between leads.

mod board;

use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use control_api::{
    http::Problem,
    watch::{Revision, WatchEvent},
};
use control_model::text::printable_json;
use http::StatusCode;
use netmanager_api::dial::HostPort;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};
use weft_lead::dial::{Lines, dial_by, follow};

use self::board::PrintedRows;
use crate::{
    client::{
        ApiRequest, Leads, RESPONSE_TIMEOUT, Refused, RequestAuth, connect_failure, explain,
        runtime,
    },
    show::Rows,
    terminal::{self, Pipe},
};

/// Idle timeout; a lead sends a line every five seconds.
const SILENCE: Duration = Duration::from_secs(20);
/// Retry delay after all leads failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// One table row per visible change.
    Rows,
    /// The raw event lines.
    Lines,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchControl {
    More,
    Enough,
}

/// Consumes the events of a watch.
pub(crate) trait Listener<T> {
    /// Receives each raw line before it is processed.
    fn line(&mut self, _line: &[u8]) -> anyhow::Result<WatchControl> {
        Ok(WatchControl::More)
    }

    /// Receives the changes up to a bookmark, by key; `None` is a deletion. `is_all` marks a full list. Called every
    /// few seconds even without changes.
    async fn step(
        &mut self,
        changes: Vec<(String, Option<T>)>,
        is_all: bool,
    ) -> anyhow::Result<WatchControl>;
}

/// Prints the resources of a kind and their changes until the output closes. `within` filters by key prefix.
pub(crate) fn run<T>(
    leads: &Leads,
    kind: &str,
    form: Form,
    within: Option<String>,
) -> anyhow::Result<()>
where
    T: Rows + DeserializeOwned,
{
    let mut writer = Writer {
        form,
        board: PrintedRows::default(),
    };
    let watch = Watch::<T, _> {
        within,
        ..Watch::new(kind, &mut writer)
    };
    runtime()?.block_on(watch.run(leads))
}

/// Feeds the resources of a kind and their changes to `listener` until it asks to stop.
pub(crate) async fn listen<T: DeserializeOwned, L: Listener<T>>(
    leads: &Leads,
    kind: &str,
    listener: &mut L,
) -> anyhow::Result<()> {
    Watch::new(kind, listener).run(leads).await
}

/// Prints events.
struct Writer {
    form: Form,
    board: PrintedRows,
}

impl Writer {
    fn write(text: &str) -> anyhow::Result<WatchControl> {
        Ok(match terminal::write(text)? {
            Pipe::Open => WatchControl::More,
            Pipe::Closed => WatchControl::Enough,
        })
    }
}

impl<T: Rows> Listener<T> for Writer {
    fn line(&mut self, line: &[u8]) -> anyhow::Result<WatchControl> {
        match self.form {
            Form::Rows => Ok(WatchControl::More),
            Form::Lines => Self::write(&format!("{}\n", printable_json(str::from_utf8(line)?))),
        }
    }

    async fn step(
        &mut self,
        changes: Vec<(String, Option<T>)>,
        is_all: bool,
    ) -> anyhow::Result<WatchControl> {
        match self.form {
            Form::Rows => Self::write(&terminal::fitted(self.board.rows(changes, is_all))),
            Form::Lines => Ok(WatchControl::More),
        }
    }
}

/// The reason a watch at one lead ended.
enum WatchEnd {
    /// It did not answer, or cannot serve the watch now.
    Unheard(String),
    /// The stream ended after it delivered events.
    Ended,
    /// The listener asked to stop.
    Enough,
}

struct Watch<'a, T, L> {
    kind: &'a str,
    listener: &'a mut L,
    /// Changes since the last bookmark.
    changes: Vec<(String, Option<T>)>,
    /// The last bookmark.
    from: Option<Revision>,
    /// The key prefix to filter by.
    within: Option<String>,
}

impl<'a, T: DeserializeOwned, L: Listener<T>> Watch<'a, T, L> {
    fn new(kind: &'a str, listener: &'a mut L) -> Self {
        Self {
            kind,
            listener,
            changes: Vec::new(),
            from: None,
            within: None,
        }
    }

    async fn run(mut self, leads: &Leads) -> anyhow::Result<()> {
        let (mut was_heard, mut is_waiting) = (false, false);
        loop {
            let mut failures = String::new();
            let mut is_heard = false;
            for lead in &leads.leads {
                // Reload the credentials, which may have been rotated.
                match self.at(lead, &leads.proof()?).await? {
                    WatchEnd::Enough => return Ok(()),
                    WatchEnd::Ended => is_heard = true,
                    WatchEnd::Unheard(why) => failures += &format!("\n  lead {lead}: {why}"),
                }
            }
            was_heard |= is_heard;
            if !was_heard {
                bail!("no lead served the watch:{failures}");
            }
            if !is_heard && !is_waiting {
                eprintln!("no lead is available for the watch; retrying:{failures}");
            }
            is_waiting = !is_heard;
            if is_waiting {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Watches at one lead for as long as it goes.
    async fn at(&mut self, lead: &HostPort, proof: &RequestAuth) -> anyhow::Result<WatchEnd> {
        // The lead resends a partly received revision.
        self.changes.clear();
        let from = self.from.map(|from| format!("?from={from}"));
        let path = format!("/v1/watch/{}{}", self.kind, from.unwrap_or_default());
        let channel = dial_by(proof.tls.clone(), lead);
        let answer = follow(channel, proof.request(&ApiRequest::get(&path))?);
        let (status, mut lines) = match timeout(RESPONSE_TIMEOUT, answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(error)) => {
                return Ok(WatchEnd::Unheard(connect_failure(&anyhow::anyhow!(error))));
            }
            Err(_) => {
                return Ok(WatchEnd::Unheard(format!(
                    "no answer within {RESPONSE_TIMEOUT:?}"
                )));
            }
        };
        if !status.is_success() {
            return self.refused(status, &mut lines).await;
        }
        let mut left = WatchEnd::Unheard("the lead sent no events".to_owned());
        // After any failure, the next lead resumes from the bookmark.
        while let Ok(Ok(Some(line))) = timeout(SILENCE, lines.next()).await {
            if self.hear(&line).await? == WatchControl::Enough {
                return Ok(WatchEnd::Enough);
            }
            left = WatchEnd::Ended;
        }
        Ok(left)
    }

    async fn refused(&mut self, status: StatusCode, lines: &mut Lines) -> anyhow::Result<WatchEnd> {
        let answer = timeout(RESPONSE_TIMEOUT, lines.next()).await;
        let answer = answer.ok().and_then(Result::ok).flatten();
        let answer = answer.unwrap_or_default();
        match status {
            StatusCode::GONE => {
                let problem = serde_json::from_slice(&answer).unwrap_or_default();
                let end = WatchEvent::<()>::End {
                    from: None,
                    problem,
                };
                let line = Bytes::from(serde_json::to_vec(&end)?);
                Ok(match self.hear(&line).await? {
                    WatchControl::More => WatchEnd::Ended,
                    WatchControl::Enough => WatchEnd::Enough,
                })
            }
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => {
                Ok(WatchEnd::Unheard(explain(&answer)))
            }
            _ => Err(Refused::new(&answer).into()),
        }
    }

    /// Processes one event line.
    async fn hear(&mut self, line: &[u8]) -> anyhow::Result<WatchControl> {
        const UNREADABLE: &str =
            "failed to parse the lead's response: check that its version matches this command's";
        // Inside a tagged enum, serde reads no map with numbers as keys, which a node has.
        let event: WatchEvent<serde_json::Value> =
            terminal::for_display(line).context(UNREADABLE)?;
        if let (WatchEvent::Put { key, .. } | WatchEvent::Delete { key }, Some(within)) =
            (&event, &self.within)
            && !key.starts_with(within)
        {
            return Ok(WatchControl::More);
        }
        if self.listener.line(line)? == WatchControl::Enough {
            return Ok(WatchControl::Enough);
        }
        match event {
            WatchEvent::Put { key, item } => {
                let item = serde_json::from_value(item).context(UNREADABLE)?;
                self.changes.push((key, Some(item)));
            }
            WatchEvent::Delete { key } => self.changes.push((key, None)),
            WatchEvent::Bookmark { revision } => {
                let changes = std::mem::take(&mut self.changes);
                let is_all = self.from.replace(revision).is_none();
                return self.listener.step(changes, is_all).await;
            }
            WatchEvent::End { from, problem } => self.end(from, &problem),
        }
        Ok(WatchControl::More)
    }

    fn end(&mut self, from: Option<Revision>, problem: &Problem) {
        self.changes.clear();
        self.from = from;
        if from.is_none() {
            eprintln!("restarting the watch: {}", problem.error);
        }
    }
}
