//! Runs the restic program, in the same way for backups and restores.

use std::{
    collections::BTreeMap,
    env,
    ffi::OsStr,
    fs::{self, DirBuilder, File},
    io,
    num::NonZero,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread::{available_parallelism, sleep},
    time::{Duration, Instant},
};

use control_model::secret::Value;
use weft_volume::Space;

use super::sandbox::Sandbox;
use crate::{
    error::with_path,
    linux::{
        capabilities::{ACCESS_FILES, CapabilitySet, OWN_FILES},
        netns::on_thread,
    },
    oci::{DEFAULT_PATH, is_executable},
};
use control_model::secret::BACKUP_VARIABLES;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_LOCK_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The agent's variables that restic gets. It uses half of the cores, unless they say otherwise.
pub(crate) fn host_variables() -> impl Iterator<Item = (String, String)> {
    let names = [
        "PATH",
        "GOMAXPROCS",
        "SSL_CERT_FILE",
        "HTTP_PROXY",
        "HTTPS_PROXY",
        "NO_PROXY",
        "http_proxy",
        "https_proxy",
        "no_proxy",
    ];
    let cores = available_parallelism().map_or(1, NonZero::get).div_ceil(2);
    let own = names
        .into_iter()
        .filter_map(|name| Some((name.to_owned(), env::var(name).ok()?)));
    std::iter::once(("GOMAXPROCS".to_owned(), cores.to_string())).chain(own)
}

/// Reads a secret as an environment file. No error quotes it.
fn secret_variables(secret: &Value) -> io::Result<BTreeMap<String, String>> {
    let (text, mut variables) = (secret.reveal_lossy(), BTreeMap::new());
    for (number, pair) in control_model::secret::variables(&text) {
        let Some((name, value)) = pair.filter(|it| BACKUP_VARIABLES.contains(&it.0)) else {
            return Err(io::Error::other(format!(
                "backup.secret: line {number} is not NAME=VALUE with one of {}",
                BACKUP_VARIABLES.join(", ")
            )));
        };
        if variables
            .insert(name.to_owned(), value.to_owned())
            .is_some()
        {
            return Err(io::Error::other(format!(
                "backup.secret: line {number} sets {name} a second time: keep one of the lines"
            )));
        }
    }
    Ok(variables)
}

/// The program, set up for one repository.
#[derive(Clone)]
pub(crate) struct Restic<'a> {
    pub(super) program: &'a OsStr,
    pub(super) repository: &'a str,
    variables: BTreeMap<String, String>,
    /// Holds the volumes.
    pub(super) dir: &'a Path,
    /// Holds its cache and output.
    scratch: PathBuf,
    is_cancelled: &'a AtomicBool,
    /// It is stopped before it fills this.
    pub(super) space: Option<&'a Space>,
    /// Gets the reason of a lasting wait for a lock.
    pub(super) report_wait: Option<&'a (dyn Fn(&str) + Sync)>,
    /// The directory that a restore fills. It changes nothing else in `dir`.
    pub(super) target: Option<&'a Path>,
    /// For tests that run without root.
    #[cfg(test)]
    pub(super) is_unconfined: bool,
    #[cfg(feature = "testing")]
    pub(crate) fake: Option<&'a dyn FakeRestic>,
}

#[cfg(feature = "testing")]
pub trait FakeRestic: Sync {
    /// The standard output of `restic ARGS` in `dir`.
    ///
    /// # Errors
    /// If restic would fail.
    fn run(&self, repository: &str, dir: &Path, args: &[&str]) -> io::Result<String>;
}

impl<'a> Restic<'a> {
    pub(crate) fn new(
        repository: &'a str,
        secret: &Value,
        (dir, scratch): (&'a Path, &Path),
        is_cancelled: &'a AtomicBool,
    ) -> io::Result<Self> {
        // The slot's own part has four components.
        let base = Path::new(repository)
            .ancestors()
            .nth(4)
            .unwrap_or(Path::new(""));
        if !(repository.starts_with("s3:") || base.is_absolute() && base.is_dir()) {
            return Err(io::Error::other(format!(
                "backup.repository: this host has no directory {base:?}: make or mount it"
            )));
        }
        let variables = secret_variables(secret)?;
        // Without keys, restic would use the host's own role.
        let required = match repository.starts_with("s3:") {
            true => &BACKUP_VARIABLES[..3],
            false => &BACKUP_VARIABLES[..1],
        };
        let is_missing = |name: &&&str| variables.get(**name).is_none_or(String::is_empty);
        if let Some(name) = required.iter().find(is_missing) {
            return Err(io::Error::other(format!(
                "backup.secret: add the line {name}=..."
            )));
        }
        fs::create_dir_all(scratch)?;
        Ok(Self {
            program: OsStr::new("restic"),
            repository,
            variables,
            dir,
            scratch: scratch.to_owned(),
            is_cancelled,
            space: None,
            report_wait: None,
            target: None,
            #[cfg(test)]
            is_unconfined: false,
            #[cfg(feature = "testing")]
            fake: None,
        })
    }

    /// A client for another repository, which has the same base and secret.
    pub(super) fn at(&self, repository: &'a str) -> Self {
        Self {
            repository,
            ..self.clone()
        }
    }

    pub(super) fn check_cancelled(&self) -> io::Result<()> {
        if self.is_cancelled.load(Relaxed) {
            Err(io::ErrorKind::Interrupted.into())
        } else {
            Ok(())
        }
    }

    /// Runs a command that takes a lock, and waits up to `patience` for those of others. `--retry-lock` needs restic 0.16.
    pub(super) fn run_locking(
        &self,
        args: &[&str],
        timeout: Duration,
        patience: Duration,
    ) -> io::Result<String> {
        let (start, mut delay) = (Instant::now(), Duration::ZERO);
        loop {
            match self.run(args, timeout) {
                Err(error)
                    if error.kind() == io::ErrorKind::WouldBlock
                        && (delay.is_zero() || start.elapsed() < patience) =>
                {
                    // The first retry has outlasted the removal of stale locks.
                    if delay == POLL_INTERVAL {
                        tracing::info!(repository = self.repository, %error, "waiting for a repository's lock");
                        if let Some(report) = self.report_wait {
                            report(&format!(
                                "it waits for a lock on the repository: if its holder is dead, run restic unlock --remove-all: {error}"
                            ));
                        }
                    }
                    let until = Instant::now() + delay;
                    while Instant::now() < until {
                        self.check_cancelled()?;
                        sleep(POLL_INTERVAL);
                    }
                    // This removes only stale ones.
                    self.run(&["unlock"], timeout)?;
                    delay = (2 * delay + POLL_INTERVAL).min(MAX_LOCK_RETRY_DELAY);
                }
                outcome => return outcome,
            }
        }
    }

    fn find_program(&self) -> io::Result<PathBuf> {
        let path = env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into());
        let mut files = env::split_paths(&path).map(|it| it.join(self.program));
        let file = files.find(|it| is_executable(it)).ok_or_else(|| {
            io::Error::other("failed to start restic: it is not in PATH: install it on this host")
        })?;
        file.canonicalize()
    }

    /// The command, and the sandbox with only the folders and capabilities that it needs.
    fn prepare(&self, args: &[&str]) -> io::Result<(Command, Sandbox)> {
        let make = |path: &Path| {
            let made = DirBuilder::new().recursive(true).mode(0o700).create(path);
            made.and_then(|()| path.canonicalize())
                .map_err(with_path("make", path))
        };
        let scratch = |name| make(&self.scratch.join(name));
        let (program, dir) = (self.find_program()?, self.dir.canonicalize()?);
        let (cache, temporary) = (scratch("cache")?, scratch("tmp")?);
        let mut command = Command::new(&program);
        command
            .args(args)
            .current_dir(&dir)
            .env_clear()
            .envs(host_variables())
            .envs(&self.variables)
            .env("RESTIC_REPOSITORY", self.repository)
            .env("RESTIC_CACHE_DIR", &cache)
            .env("TMPDIR", &temporary)
            .stdin(Stdio::null());
        let mut sandbox = Sandbox {
            root: scratch("root")?,
            readable: vec![program, dir],
            writable: vec![cache, temporary],
            capabilities: ACCESS_FILES,
        };
        if let Some(file) = env::var_os("SSL_CERT_FILE").and_then(|it| fs::canonicalize(it).ok()) {
            command.env("SSL_CERT_FILE", &file);
            sandbox.readable.push(file);
        }
        let folder = Path::new(self.repository);
        if folder.is_absolute() && (args[0] == "init" || folder.exists()) {
            let folder = make(folder)?;
            command.env("RESTIC_REPOSITORY", &folder);
            match args.contains(&"--no-lock") {
                true => sandbox.readable.push(folder),
                false => sandbox.writable.push(folder),
            }
        }
        if let Some(target) = self.target {
            sandbox.writable.push(target.canonicalize()?);
            // A file's capabilities are one of its extended attributes.
            sandbox.capabilities = OWN_FILES | CapabilitySet::SETFCAP;
        }
        if args[0] == "unlock" {
            // It takes the lock of a process that it cannot signal for stale.
            sandbox.capabilities |= CapabilitySet::KILL;
        }
        Ok((command, sandbox))
    }

    fn spawn(&self, args: &[&str], output: File, errors: File) -> io::Result<Child> {
        let (mut command, sandbox) = self.prepare(args)?;
        command.stdout(output).stderr(errors);
        #[cfg(test)]
        if self.is_unconfined {
            return command.spawn();
        }
        on_thread(|| sandbox.enter().and_then(|()| command.spawn()))
            .map_err(|error| io::Error::other(format!("failed to start restic: {error}")))
    }

    /// Returns its standard output. Another process's lock gives [`io::ErrorKind::WouldBlock`].
    pub(super) fn run(&self, args: &[&str], timeout: Duration) -> io::Result<String> {
        self.check_cancelled()?;
        #[cfg(feature = "testing")]
        if let Some(fake) = self.fake {
            return fake.run(self.repository, self.dir, args);
        }
        let (output, errors, deadline) = (
            self.scratch.join("output"),
            self.scratch.join("errors"),
            Instant::now() + timeout,
        );
        // A restic that has outlived its agent may still have the old files open.
        let fresh = |path| {
            let _ = fs::remove_file(path);
            File::create(path)
        };
        let mut child = self.spawn(args, fresh(&output)?, fresh(&errors)?)?;
        let _scavenger = weft_scavenger::Scavenger::of_process(child.id());
        while child.try_wait()?.is_none() {
            if let Some(Err(error)) = self.space.map(Space::check_reserve) {
                child.kill().and_then(|()| child.wait())?;
                return Err(io::Error::other(error));
            }
            if self.check_cancelled().is_err() || Instant::now() >= deadline {
                // It removes its lock then.
                let _ = rustix::process::kill_process(
                    rustix::process::Pid::from_child(&child),
                    rustix::process::Signal::INT,
                );
                sleep(30 * POLL_INTERVAL);
                child.kill()?;
            }
            sleep(POLL_INTERVAL / 5);
        }
        if child.wait()?.success() && Instant::now() < deadline {
            return fs::read_to_string(output);
        }
        let errors = String::from_utf8_lossy(&fs::read(errors)?).into_owned();
        let verb = if Instant::now() < deadline {
            "failed"
        } else {
            "timed out"
        };
        let kind = match errors.contains("repository is already locked") {
            true => io::ErrorKind::WouldBlock,
            false => io::ErrorKind::Other,
        };
        let errors = Vec::from_iter(errors.split_whitespace()).join(" ");
        Err(io::Error::new(
            kind,
            format!("restic {} {verb}: {errors:.400}", args[0]),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_read_as_people_save_it_and_names_no_command() {
        let read = |text: &str| secret_variables(&Value::new(text.as_bytes()));
        assert_eq!(
            read("\u{feff}# note\r\nexport RESTIC_PASSWORD='a=b'\r\n").unwrap()["RESTIC_PASSWORD"],
            "a=b"
        );
        let latin_1 = secret_variables(&Value::new(b"RESTIC_PASSWORD=gr\xf6\xdfe")).unwrap();
        assert_eq!(latin_1["RESTIC_PASSWORD"], "gr\u{fffd}\u{fffd}e");
        for text in [
            "hunter2",
            "RESTIC_PASSWORD=a\nRESTIC_PASSWORD_COMMAND=hunter2",
        ] {
            assert!(!read(text).unwrap_err().to_string().contains("hunter2"));
        }
    }

    #[test]
    fn a_key_is_refused_if_it_is_missing_empty_or_given_twice() {
        let (dir, never) = (tempfile::tempdir().unwrap(), AtomicBool::new(false));
        let keys = "RESTIC_PASSWORD=a\nAWS_ACCESS_KEY_ID=hunter2\nAWS_SECRET_ACCESS_KEY=";
        for (text, words) in [
            (String::new(), "add the line RESTIC_PASSWORD="),
            (keys.to_owned(), "add the line AWS_SECRET_ACCESS_KEY="),
            (
                format!("{keys}hunter2\nexport AWS_ACCESS_KEY_ID ="),
                "line 4 sets AWS_ACCESS_KEY_ID a second time",
            ),
        ] {
            let (secret, dirs) = (Value::new(text.as_bytes()), (dir.path(), dir.path()));
            let made = Restic::new("s3:https://s3.invalid/b", &secret, dirs, &never);
            let error = made.err().expect(words).to_string();
            assert!(
                error.contains(words) && !error.contains("hunter2"),
                "{error}"
            );
        }
    }

    #[test]
    fn restic_gets_a_limit_on_cores() {
        assert!(host_variables().any(|it| it.0 == "GOMAXPROCS"));
    }
}
