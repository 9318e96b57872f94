//! A supervisor's work before a container starts: it assigns the GPUs, waits for uploads and pulls the image.

use std::{
    os::unix::process::CommandExt,
    process::Command,
    time::{Duration, Instant},
};

use control_model::{
    assignment::Run,
    image::{ImageStatus, ResolvedImage},
};
use weft_agent_driver::{State, lifecycle::Event};
use weft_image::{Error, ErrorKind, Image, Pull, PullJob, Request, Upload, UploadKind};

use super::Supervisor;
use crate::{
    container::{lab, uploads::Arrival},
    error::SpawnError,
    instance::pod::ContainerRecord,
    linux::netns::on_thread,
};

/// The time that a retry runs before it counts as pulling. One that fails sooner changes no status.
const RETRY_QUIET_TIME: Duration = Duration::from_secs(2);

/// The pulls of one instance.
#[derive(Default)]
pub(crate) struct PullState {
    running: Option<RunningPull>,
    /// The failure of the previous attempt.
    error: Option<Error>,
    /// The result of the last attempt that got as far as the manifest.
    resolved: Option<ResolvedImage>,
    is_advancing: bool,
    /// True while an upload arrives, or is expected to.
    is_receiving: bool,
}

struct RunningPull {
    pull: Pull,
    request: Request,
    since: Instant,
}

impl std::fmt::Debug for PullState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PullState")
            .field("error", &self.error)
            .finish_non_exhaustive()
    }
}

impl Supervisor {
    pub(super) fn image_status(&self) -> ImageStatus {
        let stored = self.record.image_status().resolved;
        ImageStatus {
            resolved: stored.or_else(|| self.pulls.resolved.clone()),
            is_pulling: self.pulls.running.is_some() && self.pulls.is_advancing
                || self.pulls.is_receiving,
            has_data: self.data.has_data(),
        }
    }

    /// Takes a newer order's digest and logins.
    pub(super) fn apply_image_order(&mut self, run: &Run) {
        let before = Request::of(&self.record.run);
        let ours = &mut self.record.run;
        if run.pinned_image.is_some() {
            ours.pinned_image.clone_from(&run.pinned_image);
        }
        for name in &ours.runtime.image_pull_secrets {
            if let Some(value) = run.secrets.get(name) {
                ours.secrets.insert(name.clone(), value.clone());
            }
        }
        if self.record.container.is_some() && Request::of(&self.record.run) != before {
            self.save_record();
        }
    }

    /// Cancels a pull that a stop has overtaken, and restarts a container that runs another digest than the pinned one.
    /// A job finishes, because a restart would run it twice.
    pub(super) fn reconcile_image(&mut self) {
        if !matches!(self.lifecycle.state(), State::Starting | State::Restarting) {
            (self.pulls.running, self.pulls.is_receiving) = (None, false);
        }
        if let Some(digest) = self.missing_digest()
            && self.record.run.runtime.restart.is_always()
        {
            let reason =
                format!("restarting with {digest}, which all instances of this version run");
            self.lifecycle.on(Event::Outdated(reason), Instant::now());
        }
    }

    /// The pinned digest, if the instance has another one.
    fn missing_digest(&self) -> Option<&str> {
        let pinned = &self.record.run.pinned_image.as_ref()?.digest;
        (self.record.image()?.resolved.digest != *pinned).then_some(pinned)
    }

    /// Advances the preparation of a container. Returns `None` once it can start, and for a host program.
    pub(super) fn prepare_container(&mut self) -> Option<Event> {
        let is_outdated = self.missing_digest().is_some();
        let container = self.record.container.as_mut()?;
        if is_outdated {
            container.image = None;
        }
        if self.pulls.running.is_none()
            && let Err(error) = self.assign_resources()
        {
            return Some(error.into());
        }
        if let Some(event) = self.await_uploads() {
            return Some(event);
        }
        if self.record.image().is_some() {
            return None;
        }
        Some(match self.poll_pull() {
            Ok(Pulled::Image(image)) => {
                self.pulls = PullState::default();
                self.update_container(|container| container.image = Some(*image));
                match self.missing_digest() {
                    Some(digest) => {
                        Event::PullFailed(format!("the pull did not yield the pinned {digest}"))
                    }
                    None => Event::Pulled,
                }
            }
            Ok(Pulled::Progress(progress)) => Event::Pulling(progress),
            Err(error) => {
                let reason = self.describe_pull_error(&error);
                tracing::warn!(
                    pod = self.pod.name(),
                    reason,
                    help = "see the failures in images.md",
                    "failed to pull an image"
                );
                let event = match error.is_permanent() {
                    true => Event::StartRefused(reason),
                    false => Event::PullFailed(reason),
                };
                (self.pulls.running, self.pulls.error) = (None, Some(error));
                event
            }
        })
    }

    /// Returns `None` once the folders of its volumes, and its image if that was pushed, are on this machine.
    fn await_uploads(&mut self) -> Option<Event> {
        let (id, run) = (&self.record.id, &self.record.run);
        let is_first = self.record.starts == 0;
        let volumes = run
            .runtime
            .volumes
            .iter()
            .filter(|it| it.upload.is_some() && (is_first || it.empty_dir));
        let volumes = volumes.filter(|it| self.shared.volumes.needs_upload((id, run), it));
        let folders = volumes.filter_map(|it| Some((it.upload.clone()?, UploadKind::Folder)));
        let image = run.pushed_image().filter(|_| self.record.image().is_none());
        let wanted: Vec<_> = folders
            .chain(image.map(|it| (it.clone(), UploadKind::Image)))
            .collect();
        let namespace = id.service.split('/').next().unwrap_or_default().to_owned();
        let (mut waits, was_receiving) = (Vec::new(), std::mem::take(&mut self.pulls.is_receiving));
        for (digest, kind) in wanted {
            let upload = Upload {
                namespace: namespace.clone(),
                digest,
            };
            match self
                .shared
                .containers
                .await_upload(self.pod.name(), &upload, kind)
            {
                Ok(Arrival::Stored(image)) if kind == UploadKind::Image => {
                    self.pulls = PullState::default();
                    self.update_container(|container| container.image = Some(*image));
                }
                Ok(Arrival::Stored(image)) => {
                    _ = self.folders.insert(upload.digest, image.folder())
                }
                Ok(Arrival::Awaited(reason)) => waits.push((true, reason)),
                Ok(Arrival::Overdue(reason)) => waits.push((false, reason)),
                Err(error) if error.is_permanent() => {
                    return Some(Event::StartRefused(error.message));
                }
                Err(error) => return Some(Event::PullFailed(error.message)),
            }
        }
        let Some((is_receiving, reason)) = waits.into_iter().min() else {
            return was_receiving.then_some(Event::Pulled);
        };
        self.pulls.is_receiving = is_receiving;
        Some(Event::Pulling(reason))
    }

    /// Records the runtime and the GPUs for the next start, so that no pull is made for a container that cannot run.
    fn assign_resources(&mut self) -> Result<(), SpawnError> {
        let host = &self.shared.containers;
        let runtime = host.runtime().map_err(SpawnError::Permanent)?;
        let (gpus, _) = host.assign_gpus(self.pod.name(), self.record.run.requests.gpus)?;
        self.update_container(|container| (container.runtime, container.gpus) = (runtime, gpus));
        Ok(())
    }

    fn update_container(&mut self, update: impl FnOnce(&mut ContainerRecord)) {
        let before = self.record.container.clone();
        self.record.container.as_mut().map(update);
        if self.record.container != before {
            self.save_record();
        }
    }

    fn poll_pull(&mut self) -> Result<Pulled, Error> {
        let request = Request::of(&self.record.run).expect("a container has an image");
        let resolved = &self.pulls.resolved;
        // The pin of the digest that it is pulling changes nothing.
        let current = self.pulls.running.take().filter(|running| {
            let is_same = request.pinned == running.request.pinned || request.pinned == *resolved;
            is_same && request.secrets == running.request.secrets
        });
        let mut running = match current {
            Some(running) => running,
            None => match self
                .shared
                .containers
                .store
                .acquire(self.pod.name(), &request)?
            {
                Some(image) => return Ok(Pulled::Image(Box::new(image))),
                None => self.start_pull(request)?,
            },
        };
        let status = running.pull.poll();
        let is_resolved = status.resolved.is_some();
        self.pulls.resolved = status.resolved.or(self.pulls.resolved.take());
        if let Some(outcome) = status.outcome {
            return outcome.map(|image| Pulled::Image(Box::new(image)));
        }
        self.pulls.is_advancing = self.pulls.error.as_ref().is_none_or(|error| {
            let has_lasted = running.since.elapsed() >= RETRY_QUIET_TIME;
            has_lasted && (is_resolved || error.kind == ErrorKind::RateLimited)
        });
        self.pulls.running = Some(running);
        Ok(Pulled::Progress(match self.pulls.is_advancing {
            true => status.progress,
            false => self.lifecycle.reason().to_owned(),
        }))
    }

    /// Starts `weft pull` in the node's network namespace.
    fn start_pull(&self, request: Request) -> Result<RunningPull, Error> {
        let host = &self.shared.containers;
        let mut job = PullJob {
            store: host.store.clone(),
            settings: host.settings.clone(),
            holder: self.pod.name().to_owned(),
            request: request.clone(),
            netns: None,
        };
        let mut command = Command::new(&self.shared.weft);
        command.arg0("weft").arg("pull");
        lab::route_pull(&mut job, &mut command);
        let plugin = self.shared.plugin(&self.record.node);
        let spawned = on_thread(|| {
            let entered = plugin.map_or(Ok(()), |plugin| plugin.enter());
            entered.map_err(std::io::Error::other)?;
            Ok(Pull::spawn(command, &job))
        });
        let pull = spawned.map_err(|error| Error {
            kind: ErrorKind::Io,
            message: format!("failed to start the pull: {error}"),
        })??;
        let since = Instant::now();
        Ok(RunningPull {
            pull,
            request,
            since,
        })
    }

    /// The error's message, with any pull secret that is not set.
    fn describe_pull_error(&self, error: &Error) -> String {
        let run = &self.record.run;
        let mut names = run.runtime.image_pull_secrets.iter();
        let namespace = self.record.id.service.split('/').next().unwrap_or_default();
        match names.find(|name| !run.secrets.contains_key(*name)) {
            Some(name) => {
                format!(
                    "{}; {error}",
                    control_model::secret::missing(namespace, name)
                )
            }
            None => error.to_string(),
        }
    }
}

enum Pulled {
    Image(Box<Image>),
    Progress(String),
}
