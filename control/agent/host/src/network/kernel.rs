//! Access to the calling thread's network namespace: entering one, its sysctls, and rtnetlink.

use std::{
    fs::{self, File},
    io,
    path::Path,
};

use nix::sched::{CloneFlags, setns};
use rtnetlink::Handle;
use tokio::task::JoinHandle;

/// Keeps the calling thread in another network namespace until it is dropped.
#[derive(Debug)]
pub(super) struct NetnsGuard {
    previous: File,
}

impl NetnsGuard {
    pub(super) fn enter(netns: &File) -> io::Result<Self> {
        let previous = File::open("/proc/thread-self/ns/net")?;
        setns(netns, CloneFlags::CLONE_NEWNET)?;
        Ok(Self { previous })
    }
}

impl Drop for NetnsGuard {
    fn drop(&mut self) {
        setns(&self.previous, CloneFlags::CLONE_NEWNET)
            .expect("a thread that could leave its namespace can return to it");
    }
}

/// A task that is aborted on drop.
#[derive(Debug)]
pub(super) struct Task(JoinHandle<()>);

impl Task {
    pub(super) fn spawn(work: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::spawn(work))
    }

    pub(super) fn is_finished(&self) -> bool {
        self.0.is_finished()
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// An rtnetlink connection. It stays in the namespace in which it was opened.
#[derive(Debug)]
pub(super) struct Netlink {
    pub(super) handle: Handle,
    _connection: Task,
}

impl Netlink {
    pub(super) fn open() -> io::Result<Self> {
        let (connection, handle, _) = rtnetlink::new_connection()?;
        Ok(Self {
            handle,
            _connection: Task::spawn(connection),
        })
    }
}

/// Converts a netlink error and names the step that failed. The error's kind is kept.
pub(super) fn failed_to(step: &'static str) -> impl Fn(rtnetlink::Error) -> io::Error {
    move |error| {
        let error = match error {
            rtnetlink::Error::NetlinkError(message) => message.to_io(),
            other => io::Error::other(other),
        };
        io::Error::new(error.kind(), format!("failed to {step}: {error}"))
    }
}

/// Treats "it exists" as success.
pub(super) fn or_existing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

pub(super) const SYSCTLS: &str = "/proc/sys/net";

/// A numeric sysctl such as `ipv4/conf/eth0/forwarding`; `None` if there is none.
pub(super) fn sysctl(key: &str) -> Option<i32> {
    let text = fs::read_to_string(Path::new(SYSCTLS).join(key)).ok()?;
    text.trim().parse().ok()
}

/// Sets a sysctl unless it has that value. One that does not exist, as of a link that has just gone, is skipped.
pub(super) fn set_sysctl(key: &str, value: i32) -> io::Result<()> {
    if sysctl(key).is_none_or(|present| present == value) {
        return Ok(());
    }
    match fs::write(Path::new(SYSCTLS).join(key), value.to_string()) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io::Error::other(format!(
            "failed to set {SYSCTLS}/{key} to {value}: {error}"
        ))),
        _ => Ok(()),
    }
}
