//! Keeps CPUs from halting. A hypervisor gives a halted CPU to another guest, and every wake-up waits to get it back:
//! measured, three quarters of a ping-pong between two processes. A `SCHED_IDLE` busy loop (sched(7)) on each CPU runs
//! only when nothing else wants to.
//!
//! Use it only for pinned loads: a CPU with such a loop is never idle, and only an idle CPU pulls waiting tasks from
//! another. Measured with three leads, and with etcd alike: threads waited for a CPU while the loops took a third of
//! the time, a durable write took nine times as long, and throughput fell by a third.

use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use weft_rig::command::Process;

use crate::load::CPUS;

/// With autogroup (sched(7)) the kernel divides time between sessions first. The loop's session needs the lowest
/// priority, or it would take half of the CPU.
const LOOP: &str =
    "[ ! -e /proc/self/autogroup ] || echo 19 > /proc/self/autogroup; while :; do :; done";

/// The loops stop on drop, and whenever this process dies.
#[derive(Debug)]
pub(crate) struct IdleLoops {
    _loops: Vec<Process>,
}

impl IdleLoops {
    pub(crate) fn keep() -> Result<Self> {
        let loops = CPUS.map(|cpu| {
            Command::new("setsid")
                .args(["setpriv", "--pdeathsig", "KILL", "chrt", "--idle", "0"])
                .args(["taskset", "--cpu-list", &cpu.to_string()])
                .args(["sh", "-c", LOOP])
                .stdin(Stdio::null())
                .spawn()
                .map(Process)
                .context(
                    "failed to start setsid (package util-linux) with a loop of the idle class",
                )
        });
        Ok(Self {
            _loops: loops.into_iter().collect::<Result<_>>()?,
        })
    }
}
