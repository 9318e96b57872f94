//! Services that Debian's packages bring: neither started when they are installed, nor at the next boot.

use std::{
    fs::{self, OpenOptions},
    io::{self, ErrorKind, Write},
    os::unix::fs::OpenOptionsExt,
    process::{self, Command},
};

use weft_rig::command::stdout_of;

/// Packages consult this script before starting a service; exit code 101 forbids it (Debian Policy, section 9.3.3.1).
const POLICY: &str = "/usr/sbin/policy-rc.d";

/// Holds back the services of packages that are installed meanwhile.
#[derive(Debug)]
pub(super) struct ServiceStartBlocker {
    /// Whether the policy is ours: the machine's own is left as it is.
    is_ours: bool,
}

impl ServiceStartBlocker {
    /// From now on no package starts a service.
    pub(super) fn hold() -> io::Result<Self> {
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o755)
            .open(POLICY);
        match file {
            Ok(mut file) => {
                // The script becomes inert if this process is killed before removing it.
                let own = process::id();
                writeln!(file, "#!/bin/sh\n[ -d /proc/{own} ] && exit 101\nexit 0")?;
                Ok(Self { is_ours: true })
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(Self { is_ours: false }),
            Err(error) => Err(error),
        }
    }

    /// Keeps the services of `packages` from starting at the next boot, where there are any.
    pub(super) fn disable(self, packages: &[&str]) {
        for package in packages {
            // The one package whose service has another name.
            let package = if *package == "etcd-server" {
                "etcd"
            } else {
                package
            };
            // systemd's units and System V's scripts; a package may have either, both or none.
            for command in [
                ["systemctl", "disable", package],
                ["update-rc.d", package, "disable"],
            ] {
                let _ = stdout_of(Command::new(command[0]).args(&command[1..]));
            }
        }
    }
}

impl Drop for ServiceStartBlocker {
    fn drop(&mut self) {
        if self.is_ours
            && let Err(error) = fs::remove_file(POLICY)
        {
            eprintln!("{POLICY} stays: {error}");
        }
    }
}
