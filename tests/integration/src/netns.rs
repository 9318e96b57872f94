//! One network namespace per machine of a test, removed on drop.
//!
//! Work inside a namespace runs on a thread of its own that enters it and ends there, so that no thread of
//! the test harness ever changes its namespace. Processes that such a thread starts are born inside.

use std::{
    any::Any,
    fs::File,
    panic::resume_unwind,
    path::{Path, PathBuf},
    process::{Command, Output},
    sync::atomic::{AtomicU32, Ordering},
    thread,
};

use anyhow::{Context, Result, anyhow};
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, setns},
};
use tokio::runtime::Builder;
use weft_rig::command::{Process, capture, filter, text};

/// iproute2's directory of named namespaces.
const NAMES: &str = "/run/netns";
static NEXT: AtomicU32 = AtomicU32::new(0);

/// A network namespace with loopback up; removed, with all its links, on drop.
#[derive(Debug)]
pub struct Netns {
    name: String,
}

impl Netns {
    /// Makes a namespace whose unique name contains `label`.
    ///
    /// # Errors
    /// When iproute2 is missing or the capability to make namespaces is.
    pub fn new(label: &str) -> Result<Self> {
        // Start its threads outside: they never exit and would keep the namespace and its links alive.
        let _ = weft_testkit::still::stood_still();
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("weft-t-{label}-{}-{number}", std::process::id());
        succeed(
            Command::new("ip").args(["netns", "add", &name]),
            "",
            "the host",
        )?;
        let netns = Self { name };
        netns.ip("link set lo up")?;
        Ok(netns)
    }

    /// Gives the namespace at `path` a name of its own. Dropping it removes only that name.
    ///
    /// # Errors
    /// When `path` is missing, or the capability to mount is.
    pub fn alias(label: &str, path: &Path) -> Result<Self> {
        let netns = Self::new(label)?;
        let none = None::<&str>;
        umount2(&netns.path(), MntFlags::MNT_DETACH)
            .and_then(|()| mount(Some(path), &netns.path(), none, MsFlags::MS_BIND, none))
            .with_context(|| format!("failed to mount {}", path.display()))?;
        Ok(netns)
    }

    /// The name, as `ip netns` knows it.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The file that stands for the namespace.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        Path::new(NAMES).join(&self.name)
    }

    /// Runs `work` inside and returns what it returns.
    ///
    /// # Panics
    /// When the namespace cannot be entered, and when `work` does, with its own message.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let path = self.path();
        thread::scope(|scope| {
            scope
                .spawn(move || {
                    enter(&path);
                    work()
                })
                .join()
                .unwrap_or_else(|panic: Box<dyn Any + Send>| resume_unwind(panic))
        })
    }

    /// Runs a future inside to its end.
    pub fn block_on<T: Send>(&self, work: impl Future<Output = T> + Send) -> T {
        self.run(|| {
            let runtime = Builder::new_current_thread().enable_all().build();
            runtime
                .expect("a runtime of one thread needs only memory")
                .block_on(work)
        })
    }

    /// Runs `command` inside to its end and returns its output, whatever its status.
    pub fn output(&self, command: &mut Command) -> Result<Output> {
        self.run(|| capture(command))
    }

    /// Runs a program inside to its successful end and returns its standard output.
    pub fn succeed(&self, program: &str, args: &[&str]) -> Result<String> {
        self.run(|| succeed(Command::new(program).args(args), "", &self.name))
    }

    /// Runs `ip` with the words of `args` inside.
    pub fn ip(&self, args: &str) -> Result<String> {
        self.succeed("ip", &args.split_whitespace().collect::<Vec<_>>())
    }

    /// Runs the lines as commands of one `ip`, in order.
    ///
    /// # Errors
    /// When one of them ends with an error; those before it stay done.
    pub fn ip_batch(&self, lines: &[String]) -> Result<()> {
        let batch = format!("{}\n", lines.join("\n"));
        // One process instead of one per line: a mesh is hundreds of lines.
        let ip = || succeed(Command::new("ip").args(["-batch", "-"]), &batch, &self.name);
        self.run(ip).map(drop)
    }

    /// Starts `command` inside and leaves it running; it is killed when the guard is dropped.
    pub fn spawn(&self, command: &mut Command) -> Result<Process> {
        self.run(|| Process::spawn(command))
    }

    /// Sets a value below `/proc/sys/net`, for instance `ipv4.ip_forward`.
    ///
    /// # Errors
    /// When the kernel does not know the name or refuses the value.
    pub fn sysctl(&self, name: &str, value: &str) -> Result<()> {
        let path = Path::new("/proc/sys/net").join(name.replace('.', "/"));
        self.run(|| std::fs::write(&path, value))
            .with_context(|| format!("failed to set {name} to {value:?} in {}", self.name))
    }

    /// Sends bridged frames through netfilter. Loads `br_netfilter` if the host has not, as Docker and Kubernetes do.
    pub fn filter_bridges(&self) -> Result<()> {
        if !self.run(|| Path::new("/proc/sys/net/bridge").exists()) {
            succeed(Command::new("modprobe").arg("br_netfilter"), "", "the host")?;
        }
        self.sysctl("bridge.bridge-nf-call-iptables", "1")?;
        self.sysctl("bridge.bridge-nf-call-ip6tables", "1")
    }
}

impl Drop for Netns {
    fn drop(&mut self) {
        if let Err(error) = succeed(
            Command::new("ip").args(["netns", "delete", &self.name]),
            "",
            "the host",
        ) {
            eprintln!("{error}");
        }
    }
}

/// Moves the calling thread into a namespace.
pub fn enter(path: &Path) {
    let file = File::open(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    setns(file, CloneFlags::CLONE_NEWNET).unwrap_or_else(|error| {
        panic!(
            "failed to enter {}: {error}: CAP_SYS_ADMIN is needed: cargo xtask netns",
            path.display()
        )
    });
}

/// A command's output for `input`; its error names the command and where it ran.
fn succeed(command: &mut Command, input: &str, place: &str) -> Result<String> {
    let output = filter(command, input.as_bytes());
    let output = output.map_err(|error| anyhow!("{command:?} {input} in {place}: {error:#}"));
    Ok(text(&output?))
}
