//! Leads as processes, as an operator starts them: `weft init`, `weft cert`, `weft lead`.

use std::{
    fs::{self, File},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
};

use anyhow::{Context, Result};

use crate::command::{Process, stdout_of};

pub const NAMES: [&str; 3] = ["a", "b", "c"];
/// The folder of an admin's credentials.
pub const ADMIN: &str = "user-ann";

/// A mesh's authority in the folder `dir`, and up to three leads, which are killed on drop.
#[derive(Debug)]
pub struct LeadGroup<D> {
    pub members: Vec<Lead>,
    pub addresses: Vec<SocketAddr>,
    /// The `weft` of commands.
    program: PathBuf,
    /// An absolute path, or a guard of one.
    pub dir: D,
}

#[derive(Debug)]
pub struct Lead {
    pub process: Option<Process>,
    /// The words before the arguments of `weft`: its path, behind any wrapper such as `nsenter`.
    pub launcher: Vec<String>,
    pub data: PathBuf,
}

impl<D: AsRef<Path>> LeadGroup<D> {
    /// Runs `weft init` with these options, and issues the certificates of an admin and of a lead for each address.
    pub fn init(
        program: &Path,
        dir: D,
        addresses: Vec<SocketAddr>,
        options: &[&str],
    ) -> Result<Self> {
        let names = &NAMES[..addresses.len()];
        let lead = |name| Lead {
            process: None,
            launcher: vec![program.display().to_string()],
            data: dir.as_ref().join(format!("data-{name}")),
        };
        let group = Self {
            members: names.iter().map(lead).collect(),
            addresses,
            program: program.to_owned(),
            dir,
        };
        stdout_of(group.weft(&["init", "--dir", "ca"]).args(options))?;
        for (role, name) in names
            .iter()
            .map(|it| ("lead", *it))
            .chain([("user", "ann")])
        {
            let mut cert = group.weft(&[
                "cert", "issue", "--ca", "ca", "--role", role, "--name", name,
            ]);
            cert.args((role == "user").then_some("--access=admin"));
            stdout_of(cert.arg(format!("--out={role}-{name}")))?;
        }
        Ok(group)
    }

    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.as_ref().join(name)
    }

    #[must_use]
    pub fn weft(&self, arguments: &[&str]) -> Command {
        weft(&self.program, self.dir.as_ref(), arguments)
    }

    /// A command of the admin's to any lead.
    #[must_use]
    pub fn command(&self, arguments: &[&str]) -> Command {
        let leads = Vec::from_iter(self.addresses.iter().map(ToString::to_string));
        let mut command = self.weft(arguments);
        command.args(["--lead", &leads.join(","), "--credentials", ADMIN]);
        command
    }

    /// The options that a lead needs at its first start.
    #[must_use]
    pub fn founding(&self) -> Vec<String> {
        let peers = NAMES.iter().zip(&self.addresses);
        let peers = peers.map(|(name, address)| format!("--peer={name}={address}"));
        let mesh = format!("--mesh={}", self.path("ca/mesh.json").display());
        peers.chain([mesh]).collect()
    }

    /// Starts a lead with further options, and does not wait for it.
    pub fn start_lead(&mut self, number: usize, options: &[impl AsRef<str>]) -> Result<()> {
        let (name, lead) = (NAMES[number], &self.members[number]);
        let log = self.path(&format!("{name}.log"));
        let mut command = Command::new(&lead.launcher[0]);
        command.args(&lead.launcher[1..]).current_dir(&self.dir);
        command
            .args(["lead", "--name", name, "--data"])
            .arg(&lead.data);
        command
            .arg("--credentials")
            .arg(self.path(&format!("lead-{name}")));
        command.arg(format!("--listen={}", self.addresses[number]));
        command.args(options.iter().map(AsRef::as_ref));
        command.stdin(Stdio::null()).stdout(Stdio::null());
        command.stderr(File::options().create(true).append(true).open(log)?);
        self.members[number].process = Some(Process::spawn(&mut command)?);
        Ok(())
    }

    /// Kills a lead and waits for its end.
    pub fn kill(&mut self, number: usize) {
        self.members[number].process = None;
    }

    /// The exit status of a lead that has ended by itself.
    pub fn ended(&mut self, number: usize) -> Result<Option<ExitStatus>> {
        let process = self.members[number].process.as_mut();
        Ok(process.context("the lead was killed")?.try_wait()?)
    }

    /// # Panics
    /// When a lead was killed.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        let processes = self.members.iter().map(|it| it.process.as_ref());
        processes
            .map(|it| it.expect("every lead runs").id())
            .collect()
    }

    /// A lead's output over all its starts.
    #[must_use]
    pub fn log(&self, number: usize) -> String {
        fs::read_to_string(self.path(&format!("{}.log", NAMES[number]))).unwrap_or_default()
    }
}

/// `weft` in a folder, without the caller's lab, leads and credentials.
#[must_use]
pub fn weft(program: &Path, dir: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.current_dir(dir).args(arguments).env("WEFT_LAB", "");
    command
        .env_remove("WEFT_LEAD")
        .env_remove("WEFT_CREDENTIALS");
    command
}
