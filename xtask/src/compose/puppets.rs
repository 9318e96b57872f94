//! Finds the services' programs in `/proc`, and talks to them through their FIFOs.
//!
//! Neither Docker nor Weft takes part in that, so both are observed alike and by the main process's own eyes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
    process,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        mpsc::{self, Receiver, Sender},
    },
    thread,
    time::Duration,
};

use anyhow::{Context, Result};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use serde_json::json;

use crate::registry::images;

pub(super) const PROGRAM: &str = include_str!("puppet.sh");
/// The FIFOs' folder in a container.
pub(super) const HOME: &str = "/dev/shm/.puppet";
const SCAN_INTERVAL: Duration = Duration::from_millis(100);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(120);

/// A probe and its answer.
pub(super) type Reading = (String, String);

#[derive(Clone, Debug)]
pub(super) enum Event {
    Started,
    Reported(Reading),
}

/// The programs that run from the images of one side.
#[derive(Debug)]
pub(super) struct Puppets {
    /// The images' `SIDE`, which no other run has.
    side: String,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    running: BTreeMap<u32, Arc<Puppet>>,
    /// Each with the ID of its service, `PROJECT/SERVICE`.
    events: Vec<(String, Event)>,
}

#[derive(Debug)]
pub(super) struct Puppet {
    id: String,
    input: File,
    /// `None` ends the answers to one line.
    answers: Mutex<Receiver<Option<Reading>>>,
}

impl Puppets {
    /// Watches for new programs until the result is dropped.
    pub(super) fn watch(side: &str) -> Arc<Self> {
        let puppets = Arc::new(Self {
            side: format!("{side}-{}", process::id()),
            state: Mutex::default(),
        });
        let weak = Arc::downgrade(&puppets);
        thread::spawn(move || {
            while Weak::upgrade(&weak).inspect(Self::scan).is_some() {
                thread::sleep(SCAN_INTERVAL);
            }
        });
        puppets
    }

    /// Archives of the images `box`, and `app`, which sets all that an image can.
    pub(super) fn images(&self) -> Result<[Vec<u8>; 2]> {
        let env = [
            "PATH=/usr/bin",
            "PRESET=image",
            &format!("SIDE={}", self.side),
        ];
        let plain = json!({ "Env": env, "Cmd": ["puppet", "image"] });
        let full = json!({
            "Env": env,
            "Entrypoint": ["puppet", "entry"],
            "Cmd": ["image"],
            "User": "app",
            "WorkingDir": "/seeded",
            "Volumes": { "/state": {} },
            "StopSignal": "SIGHUP",
        });
        Ok([
            images::puppet(PROGRAM, plain)?.archive("box:latest")?,
            images::puppet(PROGRAM, full)?.archive("app:latest")?,
        ])
    }

    pub(super) fn running(&self, id: &str) -> Vec<Arc<Puppet>> {
        let state = self.state();
        let own = state.running.values().filter(|it| it.id == id);
        own.cloned().collect()
    }

    /// The number of events so far.
    pub(super) fn cursor(&self) -> usize {
        self.state().events.len()
    }

    pub(super) fn events_since(&self, cursor: usize) -> Vec<(String, Event)> {
        self.state().events[cursor..].to_vec()
    }

    fn scan(self: &Arc<Self>) {
        let known: BTreeSet<u32> = self.state().running.keys().copied().collect();
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|it| it.file_name().to_str()?.parse().ok());
        for pid in pids.filter(|it| !known.contains(it)) {
            if fs::read(format!("/proc/{pid}/comm")).is_ok_and(|it| it == b"puppet-waiting\n") {
                // It may be another side's, or have ended meanwhile.
                let _ = self.attach(pid);
            }
        }
    }

    fn attach(self: &Arc<Self>, pid: u32) -> Result<()> {
        let environment = fs::read_to_string(format!("/proc/{pid}/environ"))?;
        let variable = |name| environment.split('\0').find_map(|it| it.strip_prefix(name));
        variable("SIDE=")
            .filter(|it| *it == self.side)
            .context("it is another side's")?;
        let id = variable("ID=").context("it has no ID")?.to_owned();
        let home = format!("/proc/{pid}/root{HOME}");
        let home = Path::new(&home);
        let mut options = File::options();
        // Opening a FIFO whose other end has gone would block.
        options.read(true).custom_flags(OFlag::O_NONBLOCK.bits());
        let output = options.open(home.join("out"))?;
        fcntl(&output, FcntlArg::F_SETFL(OFlag::empty()))?;
        let input = options.write(true).open(home.join("in"))?;
        let (sender, answers) = mpsc::channel();
        let puppet = Arc::new(Puppet {
            id: id.clone(),
            input,
            answers: Mutex::new(answers),
        });
        puppet.send("attach")?;
        let mut state = self.state();
        state.events.push((id.clone(), Event::Started));
        state.running.insert(pid, puppet);
        let puppets = Arc::clone(self);
        thread::spawn(move || {
            puppets.listen(&id, output, &sender);
            puppets.state().running.remove(&pid);
        });
        Ok(())
    }

    /// Returns once the container has ended.
    fn listen(&self, id: &str, output: File, answers: &Sender<Option<Reading>>) {
        let mut is_attached = false;
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            let reading = line.get(2..).and_then(|it| it.split_once('\t'));
            match reading.map(|(probe, answer)| (probe.to_owned(), answer.to_owned())) {
                Some(reading) if line.starts_with('!') => {
                    let event = (id.to_owned(), Event::Reported(reading));
                    self.state().events.push(event);
                }
                None if !is_attached => is_attached = true,
                reading => drop(answers.send(reading)),
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Puppet {
    /// Runs a line of shell, and returns what it says.
    pub(super) fn ask(&self, line: &str) -> Result<Vec<Reading>> {
        let answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner);
        self.send(line)?;
        let mut readings = Vec::new();
        loop {
            let answer = answers.recv_timeout(ANSWER_TIMEOUT);
            match answer.with_context(|| format!("{} does not answer", self.id))? {
                Some(reading) => readings.push(reading),
                None => return Ok(readings),
            }
        }
    }

    /// Makes the program exit, and waits for that.
    pub(super) fn crash(&self, code: u8) {
        // The only answer is the end of the FIFO.
        let _ = self.ask(&format!("exit {code}"));
    }

    fn send(&self, line: &str) -> Result<()> {
        Ok((&self.input).write_all(format!("{line}\n").as_bytes())?)
    }
}
