//! A pull in a child process, so that the agent keeps neither its memory nor its sockets.
//!
//! ```text
//!  Pull --stdin: the job, one line of JSON; then it stays open--> serve_pull
//!       <-stdout: one event per line-----------------------------
//! ```
//!
//! The child ends when its standard input closes, which the kernel does when the parent dies.

mod endpoint;
mod helper;
mod oauth;
mod puller;
mod registry;
mod retry_after;

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Write},
    net::IpAddr,
    path::PathBuf,
    process::{self, Child, Command, ExitCode, Stdio},
    sync::mpsc::{self, Receiver, TryRecvError},
    thread,
    time::{Duration, Instant},
};

use control_model::image::ResolvedImage;
use nix::sched::{CloneFlags, setns};
use serde::{Deserialize, Serialize};

use crate::{
    error::{Error, ErrorKind, PathContext},
    reference::ip_of,
    request::Request,
    settings::Settings,
    store::{Image, Store},
};

/// Each change of the progress becomes an entry of the leads' log.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PullJob {
    pub store: Store,
    pub settings: Settings,
    /// The holder of the image's lease.
    pub holder: String,
    pub request: Request,
    /// The network namespace to pull in, instead of the spawning thread's.
    pub netns: Option<PathBuf>,
}

impl PullJob {
    /// The address of the mirror or registry that is asked first, unless it has a name.
    #[must_use]
    pub fn first_address(&self) -> Option<IpAddr> {
        let registry = self.request.reference().ok()?.registry;
        let mirrors = self.settings.mirrors_of(&registry).ok()?;
        ip_of(mirrors.first().map_or(&registry, |it| &it.host))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PullStatus {
    /// Known once the manifest is, even if the pull then fails.
    pub resolved: Option<ResolvedImage>,
    /// One line for the user. It changes at most once in two seconds.
    pub progress: String,
    /// `None` while the pull runs. A pull that does not advance ends by itself.
    pub outcome: Option<Result<Image, Error>>,
}

#[derive(Serialize, Deserialize)]
enum Event {
    Resolved(ResolvedImage),
    Progress(String),
    Finished(Box<Result<Image, Error>>),
}

impl Event {
    fn send(&self) {
        // After a failure there is no parent to tell, and the end of the input ends this process.
        if let Ok(line) = serde_json::to_string(self) {
            let _ = writeln!(io::stdout().lock(), "{line}");
        }
    }
}

/// A running pull. Dropping it kills the process; the next pull resumes its downloads.
#[derive(Debug)]
pub struct Pull {
    child: Child,
    events: Receiver<Event>,
    image: String,
    status: PullStatus,
    pending_progress: Option<String>,
    progress_changed: Instant,
}

impl Pull {
    /// `command` is a program that calls [`serve_pull`].
    pub fn spawn(mut command: Command, job: &PullJob) -> Result<Self, Error> {
        let program = PathBuf::from(command.get_program());
        let line = serde_json::to_string(job).at(&program)?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().at(&program)?;
        let mut input = child.stdin.take().expect("standard input is piped");
        let output = child.stdout.take().expect("standard output is piped");
        let (sender, events) = mpsc::channel();
        let image = job.request.image.clone();
        let pull = Self {
            child,
            events,
            status: PullStatus {
                progress: format!("pulling {image}"),
                ..PullStatus::default()
            },
            image,
            pending_progress: None,
            progress_changed: Instant::now(),
        };
        let relay = move || {
            // A child that does not take its job has ended, which `poll` reports.
            let _ = writeln!(input, "{line}");
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if let Ok(event) = serde_json::from_str(&line) {
                    let _ = sender.send(event);
                }
            }
        };
        let thread = thread::Builder::new().name("pull".to_owned());
        thread.spawn(relay).at(&program)?;
        Ok(pull)
    }

    /// The process's ID.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The present state. It never blocks.
    pub fn poll(&mut self) -> PullStatus {
        while self.status.outcome.is_none() {
            match self.events.try_recv() {
                Ok(Event::Resolved(resolved)) => self.status.resolved = Some(resolved),
                Ok(Event::Progress(text)) => self.pending_progress = Some(text),
                Ok(Event::Finished(outcome)) => {
                    if let Ok(image) = &*outcome {
                        self.status.resolved = Some(image.resolved.clone());
                    }
                    self.finish(*outcome);
                }
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => {
                    let end = match self.child.try_wait() {
                        Ok(None) => break,
                        Ok(Some(status)) => status.to_string(),
                        Err(error) => error.to_string(),
                    };
                    let message = format!("the image pull process exited ({end})");
                    self.finish(Err(Error::new(ErrorKind::Io, message)));
                }
            }
        }
        if self.progress_changed.elapsed() >= PROGRESS_INTERVAL
            && let Some(text) = self.pending_progress.take()
        {
            self.status.progress = format!("pulling {}: {text}", self.image);
            self.progress_changed = Instant::now();
        }
        self.status.clone()
    }

    fn finish(&mut self, outcome: Result<Image, Error>) {
        let described = |error: Error| error.context(format!("failed to pull {}", self.image));
        self.status.outcome = Some(outcome.map_err(described));
    }
}

impl Drop for Pull {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The main function of a pull's process. No other thread may run yet, nor an async runtime.
#[must_use]
pub fn serve_pull() -> ExitCode {
    let outcome = read_job().and_then(|job| {
        if let Some(path) = &job.netns {
            setns(File::open(path).at(path)?, CloneFlags::CLONE_NEWNET).at(path)?;
        }
        thread::spawn(|| {
            let _ = io::copy(&mut io::stdin(), &mut io::sink());
            process::exit(1)
        });
        let _scavenger = weft_scavenger::Scavenger::of_process(process::id());
        puller::pull(&job)
    });
    let code = u8::from(outcome.is_err());
    Event::Finished(Box::new(outcome)).send();
    code.into()
}

fn read_job() -> Result<PullJob, Error> {
    let line = io::stdin().lines().next().and_then(Result::ok);
    // The parser's message could quote a secret.
    let job = line.and_then(|line| serde_json::from_str(&line).ok());
    job.ok_or_else(|| {
        let message = "the pull's process cannot read its job: restart the agent after an upgrade";
        Error::new(ErrorKind::Io, message)
    })
}
