//! The record of a job: an instance whose `restart` is not `always`. It is on disk, because the run directory does not
//! survive a reboot, and stays until the agent forgets the instance.
//!
//! ```text
//!  DATA_DIR/jobs/NAMESPACE.APPLICATION.SERVICE.INSTANCE.EPOCH/
//!      start.json   written before its process starts
//!      exit.json    written by its fence (fence.rs), which sees the exit even if no agent runs
//!      log, log.1   its output, once it has completed
//! ```

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use control_model::{goal::runtime::Restart, name::InstanceId};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use weft_agent_driver::{State, Status};

use super::pod::{Pod, PodRecord};
use crate::linux::{durable, removal::remove_all};

/// The folder of all records, below the data directory.
const JOBS: &str = "jobs";

/// The end of a job's process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Exit {
    /// 128 plus the signal, if one ended it.
    pub(crate) code: i32,
    pub(crate) reason: String,
    /// False if the process has ended by itself.
    #[serde(default)]
    pub(crate) is_interrupted: bool,
}

impl Exit {
    pub(crate) fn with(code: i32) -> Self {
        let reason = format!("exited with code {code}");
        Self {
            code,
            reason,
            is_interrupted: false,
        }
    }

    /// The end of a process that was told to stop. It has not finished its work, so it fails even if it exits with 0.
    pub(crate) fn interrupted(code: i32, signal: Signal, cause: &str) -> Self {
        let code = if code == 0 { 128 + signal as i32 } else { code };
        let reason = format!("interrupted with code {code}: {cause}");
        Self {
            code,
            reason,
            is_interrupted: true,
        }
    }

    /// The end of a process that left no exit code.
    fn lost() -> Self {
        let cause = "it was killed, or its machine went down";
        Self::interrupted(0, Signal::SIGKILL, cause)
    }

    /// True if the job is not started again. `life` counts its starts, this one included.
    pub(crate) fn completes(&self, restart: Restart, life: u64, max_restarts: Option<u32>) -> bool {
        let is_last = !self.is_interrupted && max_restarts.is_some_and(|it| life > it.into());
        match restart {
            Restart::Always => false,
            Restart::OnFailure => self.code == 0 || is_last,
            Restart::Never => true,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Start {
    id: InstanceId,
    node: String,
    life: u64,
    restart: Restart,
    #[serde(default)]
    max_restarts: Option<u32>,
}

#[derive(Clone, Debug)]
pub(crate) struct Job {
    dir: PathBuf,
}

impl Job {
    pub(crate) fn of(data: &Path, pod: &Pod) -> Self {
        let dir = data.join(JOBS).join(pod.name());
        Self { dir }
    }

    /// The names of the pods that have a record.
    pub(crate) fn list(data: &Path) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(data.join(JOBS)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        names.collect()
    }

    /// Records that its next process is about to start.
    pub(crate) fn begin(&self, record: &PodRecord) -> io::Result<()> {
        self.remove()?;
        fs::create_dir_all(&self.dir)?;
        let start = Start {
            id: record.id.clone(),
            node: record.node.clone(),
            life: record.starts + 1,
            restart: record.run.runtime.restart_policy(),
            max_restarts: record.run.runtime.options().max_restarts,
        };
        durable::write(&self.start_path(), &start)
    }

    fn start_path(&self) -> PathBuf {
        self.dir.join("start.json")
    }

    pub(crate) fn exit_path(&self) -> PathBuf {
        self.dir.join("exit.json")
    }

    /// The exit of its process, which has ended. `child_code` is the exit code of its fence, if this agent started that.
    pub(crate) fn exit(&self, child_code: Option<i32>) -> Exit {
        let recorded = durable::read(&self.exit_path()).ok().flatten();
        recorded
            .or(child_code.map(Exit::with))
            .unwrap_or_else(Exit::lost)
    }

    /// The instance and its status if it has completed, given that no process of it runs.
    pub(crate) fn completed(&self) -> io::Result<Option<(InstanceId, Status)>> {
        let Some(start) = durable::read::<Start>(&self.start_path())? else {
            return Ok(None);
        };
        let exit = self.exit(None);
        if !exit.completes(start.restart, start.life, start.max_restarts) {
            return Ok(None);
        }
        let status = Status {
            life: start.life,
            ..Status::new(&start.node, State::Completed(exit.code), &exit.reason)
        };
        Ok(Some((start.id, status)))
    }

    /// The current and the rotated log file.
    pub(crate) fn logs(&self) -> [PathBuf; 2] {
        ["log", "log.1"].map(|name| self.dir.join(name))
    }

    /// Copies the pod's logs, which go with its folder.
    pub(crate) fn archive_logs(&self, pod: &Pod) -> io::Result<()> {
        pod.drain_output()?;
        let mut pairs = pod.logs().into_iter().zip(self.logs());
        pairs.try_for_each(|(from, to)| match fs::copy(from, to) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        })
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        remove_all(&self.dir)
    }
}
