//! Runs docs/install.md and docs/install-manual.md on fresh hosts (`tests/hosts.sh`) and checks what they promise.
//!
//! The first line of each command block names its host. `STRING` stands for the oldest join string that is unused.

mod by_hand;
mod by_joining;

use std::{
    collections::VecDeque,
    path::PathBuf,
    process::{self, Command, Stdio},
    thread,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::ValueEnum;
use weft_rig::command::{output, stdout_of};

use crate::{build, demo::report::Report, host, manual::Manual};

const A: &str = "host-a";
const B: &str = "host-b";
const C: &str = "host-c";

type Story = fn(&mut Hosts) -> Result<()>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Page {
    Install,
    InstallManual,
}

pub(super) fn test(packages: &[PathBuf], only: Option<Page>) -> Result<()> {
    host::check(host::Needs::CONTAINERS)?;
    host::check(host::Needs::REGISTRY)?;
    if only != Some(Page::InstallManual) {
        test_page("docs/install.md", by_joining::STORIES, packages)?;
    }
    if only != Some(Page::Install) {
        test_page("docs/install-manual.md", by_hand::STORIES, packages)?;
    }
    Ok(())
}

fn test_page(page: &str, stories: &[Story], packages: &[PathBuf]) -> Result<()> {
    let mut hosts = Hosts {
        manual: Manual::read(page)?,
        report: Report::new(false),
        strings: VecDeque::new(),
        commands: 0,
    };
    output(script().arg("up").args(packages))?;
    let result = stories.iter().try_for_each(|story| story(&mut hosts));
    if result.is_err() {
        for host in [A, B, C] {
            let journal = on(host, "journalctl --unit 'weft-*' --lines 40");
            eprintln!("{}", journal.unwrap_or_default());
        }
    }
    result?;
    let left = hosts.manual.left();
    ensure!(left.is_empty(), "commands were not run: {left:?}");
    hosts.report.say(&format!("{page} holds"));
    Ok(())
}

/// Checks that the purged package has left no process, no setting and nothing in the kernel.
fn check_clean(host: &str) -> Result<()> {
    let left = on(
        host,
        "pgrep -af '^(/proc/self/exe|[^ ]*weft|[^ ]*runc|nginx)' || true
        ip -brief link | grep -v '^lo \\|^eth0@\\| DOWN ' || true
        ip -brief link | grep weft || true
        ip route | grep -v eth0 || true
        nft list tables
        grep ' /run/weft/\\| /var/lib/weft/' /proc/mounts || true
        find /etc/systemd /sys/fs/bpf -path '*weft?*'
        test ! -d /etc/weft || find /etc/weft -maxdepth 1 -type f",
    )?;
    ensure!(left.is_empty(), "left on {host}: {left}");
    Ok(())
}

/// Removes the hosts when dropped.
struct Hosts {
    manual: Manual,
    report: Report,
    /// The join strings that were printed and not pasted yet.
    strings: VecDeque<String>,
    /// The commands of the page that have run, counted once per host.
    commands: usize,
}

impl Hosts {
    /// Runs the remaining blocks under a heading and returns their output.
    fn follow(&mut self, heading: &str) -> Result<String> {
        let mut printed = self.next_block(heading)?;
        while self.manual.left().contains(&heading) {
            printed += &self.next_block(heading)?;
        }
        Ok(printed)
    }

    fn next_block(&mut self, heading: &str) -> Result<String> {
        self.report.step(heading);
        let mut block = self.manual.take(heading)?;
        if block.contains("STRING") {
            let string = self.strings.pop_front().context("no join string is left")?;
            block = block.replace("STRING", &string);
        }
        let hosts: &[&str] = match block.lines().next() {
            Some("# on host-a") => &[A],
            Some("# on host-b") => &[B],
            Some("# on host-c") => &[C],
            Some("# on both hosts") => &[A, B],
            Some("# on all hosts") => &[A, B, C],
            _ => bail!("a block under {heading} names no host"),
        };
        self.commands += hosts.len() * count_commands(&block);
        let printed = thread::scope(|scope| {
            let runs: Vec<_> = hosts
                .iter()
                .map(|it| scope.spawn(|| on(it, &block)))
                .collect();
            let outputs = runs
                .into_iter()
                .map(|it| it.join().expect("running a block does not panic"));
            outputs.collect::<Result<String>>()
        })?;
        let strings = printed
            .lines()
            .filter(|it| it.starts_with("weft-") && it.contains("join://"));
        self.strings.extend(strings.map(str::to_owned));
        Ok(printed)
    }
}

/// Counts each part of a list, a pipeline or a substitution as a command.
fn count_commands(block: &str) -> usize {
    let lines = block.lines().filter(|it| !it.starts_with('#'));
    let parts = lines.flat_map(|it| it.split([';', '|', '&', '(', '`']));
    parts.filter(|it| !it.trim().is_empty()).count()
}

impl Drop for Hosts {
    fn drop(&mut self) {
        if let Err(error) = output(script().arg("down")) {
            eprintln!("the hosts stay: {error:#}");
        }
    }
}

/// Runs shell commands on a host and returns their output; each must succeed.
pub(crate) fn on(host: &str, commands: &str) -> Result<String> {
    let shell = ["timeout", "120", "bash", "-exc", commands];
    stdout_of(script().args(["on", host]).args(shell)).map_err(|error| anyhow!("{host}: {error:#}"))
}

pub(crate) fn script() -> Command {
    let mut command = Command::new(build::root().join("tests/hosts.sh"));
    command.env("WEFT_HOSTS", process::id().to_string());
    command.stdin(Stdio::null());
    command
}
