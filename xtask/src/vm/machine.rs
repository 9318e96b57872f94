//! Boots a guest and counts the tests that it reports.

use std::{
    fs,
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{self, Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
};

use anyhow::{Context, Result};
use weft_rig::command::output;

use super::{initramfs, kernel::Kernel};
use crate::{arch::Arch, debian, host, tally::Tally};

/// Ends a guest that hangs. One guest with all tests of a kernel takes about a third of it.
const TIMEOUT: &str = "6h";
/// The disk is a sparse file.
pub(super) const DISK_SIZE: &str = "8G";
pub(super) const HARNESS: &str = include_str!("harness.sh");

/// A guest's clock. In real time, emulated daemons miss their heartbeats. A counted clock advances with the instructions
/// of a single processor, however slow or busy the host is.
#[derive(Clone, Copy, Debug)]
pub(super) enum Clock {
    /// 1 ns an instruction.
    Counted1Ns,
    /// 2 ns an instruction, which halves the cost of a second under load.
    Counted2Ns,
}

impl Clock {
    const fn options(self) -> [&'static str; 4] {
        match self {
            Self::Counted1Ns => ["-accel", "tcg", "-icount", "shift=0"],
            Self::Counted2Ns => ["-accel", "tcg", "-icount", "shift=1"],
        }
    }
}

/// An emulated machine with an ext4 disk, two serial lines and no network.
#[derive(Debug)]
pub(super) struct Machine<'a> {
    pub(super) kernel: &'a Kernel,
    /// The folder that the guest sees as `/`. Its changes do not reach the folder.
    pub(super) root: &'a Path,
}

impl Machine<'_> {
    /// Runs `script` as the guest's first process. The disk is empty.
    pub(super) fn run(
        &self,
        clock: Clock,
        variables: &[(&str, String)],
        script: &str,
    ) -> Result<Tally> {
        let scratch = Scratch::new("machine")?;
        let (initramfs, disk) = (scratch.0.join("initramfs"), scratch.0.join("disk"));
        let content = initramfs::build(self.kernel, &self.script(variables, script))?;
        fs::write(&initramfs, content)
            .with_context(|| format!("failed to write {}", initramfs.display()))?;
        output(
            Command::new("mkfs.ext4")
                .arg("-q")
                .arg(&disk)
                .arg(DISK_SIZE),
        )?;
        let shares = [("root", self.root), ("host", Path::new("/"))];
        let shares = shares.map(|(tag, path)| share(tag, path) + ",readonly=on");
        self.boot(clock, &initramfs, &disk, &shares)
    }

    /// Boots from a `disk` that holds the root, with the root's own initramfs. The guest finds `script` as `run.sh`
    /// in `folder`, which it may write to.
    pub(super) fn run_from_disk(
        &self,
        disk: &Path,
        folder: &Path,
        variables: &[(&str, String)],
        script: &str,
    ) -> Result<Tally> {
        let initramfs = format!("boot/initrd.img-{}", self.kernel.release);
        fs::write(folder.join("run.sh"), self.script(variables, script))?;
        self.boot(
            Clock::Counted2Ns,
            &self.root.join(initramfs),
            disk,
            &[share("share", folder)],
        )
    }

    /// Gives a script `variables` and these: `OUTPUT` is the serial line for the tests' output, `MODULES` the host's
    /// folder of kernel modules.
    fn script(&self, variables: &[(&str, String)], script: &str) -> String {
        let line = match self.kernel.arch {
            Arch::Amd64 => "/dev/ttyS1",
            Arch::Arm64 => "/dev/ttyS0",
        };
        let own = [
            ("OUTPUT", line.to_owned()),
            ("MODULES", self.kernel.modules().display().to_string()),
        ];
        let exports = variables.iter().chain(&own);
        let exports = exports.map(|(name, value)| format!("export {name}={}\n", quoted(value)));
        format!("#!/bin/sh\n{}{script}", exports.collect::<String>())
    }

    fn boot(
        &self,
        clock: Clock,
        initramfs: &Path,
        disk: &Path,
        shares: &[String],
    ) -> Result<Tally> {
        let release = &self.kernel.release;
        let log = debian::cache("vm/run")?.join(unique(release) + ".log");
        println!("Linux {release}");
        let mut command = Command::new("timeout");
        command
            .arg(TIMEOUT)
            .arg(format!("qemu-system-{}", self.kernel.arch.machine()))
            .args(clock.options())
            .args(["-m", "3072"])
            .args(["-nodefaults", "-no-reboot", "-display", "none"])
            .arg("-kernel")
            .arg(self.kernel.image())
            .arg("-initrd")
            .arg(initramfs)
            .arg("-drive")
            .arg(format!(
                "file={},format=raw,if=virtio,cache=unsafe",
                disk.display()
            ))
            .arg("-serial")
            .arg(format!("file:{}", log.display()));
        let console = match self.kernel.arch {
            Arch::Amd64 => {
                command.args(["-machine", "q35", "-cpu", "Nehalem", "-serial", "stdio"]);
                "ttyS0 no_timer_check"
            }
            // The processor of a Raspberry Pi 5. The board has only one serial line of its own.
            Arch::Arm64 => {
                command
                    .args(["-machine", "virt", "-cpu", "cortex-a76"])
                    .args(["-chardev", "stdio,id=output"])
                    .args(["-device", "pci-serial,chardev=output"]);
                "ttyAMA0"
            }
        };
        // At random addresses, the emulator would translate a program anew each time that it starts.
        command.arg("-append").arg(format!(
            "root=/dev/vda console={console} loglevel=5 panic=-1 mitigations=off norandmaps \
             systemd.show_status=error systemd.default_timeout_start_sec=600"
        ));
        command.args(shares.iter().flat_map(|it| ["-virtfs", it]));
        let tally = count(command, &log)?;
        if tally.failed == 0 {
            fs::remove_file(&log)?;
        } else {
            println!("the kernel's log is in {}", log.display());
        }
        Ok(tally)
    }
}

/// QEMU's options for a folder that the guest mounts over 9p.
fn share(tag: &str, path: &Path) -> String {
    let path = path.display();
    format!("local,path={path},mount_tag={tag},security_model=none,multidevs=remap")
}

/// Extends `name` so that no other running guest has it.
fn unique(name: &str) -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("{name}-{}-{number}", process::id())
}

/// A folder that is removed on drop.
pub(super) struct Scratch(pub(super) PathBuf);

impl Scratch {
    pub(super) fn new(name: &str) -> Result<Self> {
        debian::cache(&format!("vm/run/{}", unique(name))).map(Self)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Runs the emulator to its end. A warning in the kernel's `log` counts as a failure.
fn count(mut qemu: Command, log: &Path) -> Result<Tally> {
    let mut child = qemu
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .context("failed to start qemu")?;
    let output = child.stdout.take().expect("standard output was piped");
    let mut tally = Tally::default();
    let mut end = None;
    for line in BufReader::new(output).split(b'\n') {
        let line = line.context("failed to read the guest's output")?;
        let line = String::from_utf8_lossy(&line);
        let line = line.trim_end_matches('\r');
        println!("{line}");
        if let Some(count) = Tally::parse(line) {
            tally += count;
        }
        end = failures(line).or(end);
    }
    let status = child.wait().context("failed to wait for qemu")?;
    let logged = fs::read(log).with_context(|| format!("failed to read {}", log.display()))?;
    let logged = String::from_utf8_lossy(&logged);
    for alarm in logged.lines().filter(|line| host::is_alarm(line)) {
        println!("the kernel: {}", alarm.trim_end());
        tally.failed += 1;
    }
    match end {
        Some(failed) => tally.failed = tally.failed.max(failed),
        None => {
            println!("the guest ended before its tests did ({status})");
            tally.failed += 1;
        }
    }
    Ok(tally)
}

/// Quotes a shell word.
fn quoted(value: &str) -> String {
    format!("'{}'", value.replace('\'', r"'\''"))
}

/// Parses the number of failures from the guest's last line.
fn failures(line: &str) -> Option<u32> {
    line.strip_prefix("weft-vm: ")?
        .strip_suffix(" failed")?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_guests_last_line_says_how_many_failed() {
        assert_eq!(failures("weft-vm: 2 failed"), Some(2));
        assert_eq!(failures("weft-vm: /target/debug/deps/node-1"), None);
        assert_eq!(failures("test result: ok. 1 passed; 0 failed"), None);
    }

    #[test]
    fn a_quote_in_a_value_stays_in_it() {
        assert_eq!(quoted("it's"), r"'it'\''s'");
    }
}
