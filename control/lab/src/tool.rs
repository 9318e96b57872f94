//! The system's programs that a lab is made with.

use std::{
    io::{self, ErrorKind, Write},
    process::{Command, Stdio},
};

use crate::{error::LabError, process};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Tool {
    program: &'static str,
    /// The Debian package that holds it.
    package: &'static str,
}

impl Tool {
    pub(crate) const IP: Self = Self::new("ip", "iproute2");
    pub(crate) const NFT: Self = Self::new("nft", "nftables");
    pub(crate) const CONNTRACK: Self = Self::new("conntrack", "conntrack");
    pub(crate) const RUNC: Self = Self::new("runc", "runc");
    pub(crate) const CRUN: Self = Self::new("crun", "crun");

    const fn new(program: &'static str, package: &'static str) -> Self {
        Self { program, package }
    }

    /// Fails if the program is not installed.
    pub(crate) fn check(self) -> Result<(), LabError> {
        self.run(&["-V"], "")
    }

    /// Runs it inside the namespace `netns`.
    pub(crate) fn run_in(self, netns: &str, args: &[&str], input: &str) -> Result<(), LabError> {
        process::inside(netns, || self.run(args, input))
    }

    /// Runs it to its successful end.
    pub(crate) fn run(self, args: &[&str], input: &str) -> Result<(), LabError> {
        let Self { program, package } = self;
        let start = |source: io::Error| match source.kind() {
            ErrorKind::NotFound => LabError::NoTool { program, package },
            _ => LabError::Start {
                program: program.into(),
                source,
            },
        };
        let mut child = Command::new(program)
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(start)?;
        if let Some(mut stdin) = child.stdin.take() {
            // A program that ends early says why on standard error.
            let _ = stdin.write_all(input.as_bytes());
        }
        let output = child.wait_with_output().map_err(start)?;
        if output.status.success() {
            return Ok(());
        }
        Err(LabError::Failed {
            what: format!("{program} {}", args.join(" ")),
            stderr: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_program_is_reported_with_its_package() {
        let error = Tool::new("weft-absent", "some-package").check();
        assert_eq!(
            error.unwrap_err().to_string(),
            "weft-absent was not found: apt-get install -y --no-install-recommends some-package"
        );
    }
}
