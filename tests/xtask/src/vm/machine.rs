//! Boots a guest and counts the tests that it reports.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{self, Command, Stdio},
};

use anyhow::{Context, Result};

use super::{initramfs, kernel::Kernel};
use crate::{
    arch::Arch,
    debian::{self, output},
    host,
    tally::Tally,
};

/// All tests of one kernel take about half of it on two busy cores.
const TIMEOUT_S: u32 = 7200;
/// The disk is a sparse file.
const DISK_BYTES: u64 = 8 << 30;

/// Two emulated processors, an empty ext4 disk, two serial lines and no network.
#[derive(Debug)]
pub(super) struct Machine<'a> {
    pub(super) kernel: &'a Kernel,
    /// The folder that the guest sees as `/`. Its changes stay in memory.
    pub(super) root: &'a Path,
}

impl Machine<'_> {
    /// Runs `script` as the guest's first process, with `variables` and these:
    /// `OUTPUT` is the serial line for the tests' output, `MODULES` the host's folder of kernel modules.
    pub(super) fn run(&self, variables: &[(&str, String)], script: &str) -> Result<Tally> {
        let Kernel { release, arch, .. } = self.kernel;
        let line = match arch {
            Arch::Amd64 => "/dev/ttyS1",
            Arch::Arm64 => "/dev/ttyS0",
        };
        let own = [
            ("OUTPUT", line.to_owned()),
            ("MODULES", self.kernel.modules().display().to_string()),
        ];
        let exports = variables.iter().chain(&own);
        let exports = exports.map(|(name, value)| format!("export {name}={}\n", quoted(value)));
        let script = format!("#!/bin/sh\n{}{script}", exports.collect::<String>());

        let folder = debian::cache("vm/run")?;
        let scratch = Scratch(debian::cache(&format!("vm/run/{}", process::id()))?);
        let (initramfs, disk) = (scratch.0.join("initramfs"), scratch.0.join("disk"));
        fs::write(&initramfs, initramfs::build(self.kernel, &script)?)
            .and_then(|()| File::create(&disk)?.set_len(DISK_BYTES))
            .with_context(|| format!("failed to write to {}", scratch.0.display()))?;
        output(Command::new("mkfs.ext4").arg("-q").arg(&disk))?;
        let log = folder.join(format!("{release}-kernel.log"));
        println!("Linux {release}");
        count(self.qemu(&initramfs, &disk, &log), &log)
    }

    fn qemu(&self, initramfs: &Path, disk: &Path, log: &Path) -> Command {
        let mut command = Command::new("timeout");
        command
            .arg(TIMEOUT_S.to_string())
            .arg(format!("qemu-system-{}", self.kernel.arch.machine()))
            .args(["-accel", "tcg,thread=multi", "-smp", "2", "-m", "3072"])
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
        command.arg("-append").arg(format!(
            "console={console} loglevel=5 panic=-1 mitigations=off"
        ));
        for (tag, path) in [("root", self.root), ("host", Path::new("/"))] {
            command.arg("-virtfs").arg(format!(
                "local,path={},mount_tag={tag},security_model=none,readonly=on,multidevs=remap",
                path.display()
            ));
        }
        command
    }
}

/// A folder that is removed on drop.
struct Scratch(PathBuf);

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
        end = failed_programs(line).or(end);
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
            println!(
                "the guest ended before its tests did ({status}); see {}",
                log.display()
            );
            tally.failed += 1;
        }
    }
    Ok(tally)
}

/// Quotes a shell word.
fn quoted(value: &str) -> String {
    format!("'{}'", value.replace('\'', r"'\''"))
}

/// Parses the number of failed programs from the guest's last line.
fn failed_programs(line: &str) -> Option<u32> {
    line.strip_prefix("weft-vm: ")?
        .strip_suffix(" failed")?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_guests_last_line_says_how_many_programs_failed() {
        assert_eq!(failed_programs("weft-vm: 2 failed"), Some(2));
        assert_eq!(failed_programs("weft-vm: /target/debug/deps/node-1"), None);
        assert_eq!(failed_programs("test result: ok. 1 passed; 0 failed"), None);
    }

    #[test]
    fn a_quote_in_a_value_stays_in_it() {
        assert_eq!(quoted("it's"), r"'it'\''s'");
    }
}
