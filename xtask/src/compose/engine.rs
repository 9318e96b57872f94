//! Debian's Docker engine and conda-forge's Compose, run from the cache in namespaces of their own.

use std::{
    env,
    ffi::OsString,
    fs::{self, File},
    io::{Read, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::{self, Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_rig::{command::output, wait::wait};

use super::{
    case::{Action, Project},
    play::{Platform, logged},
    puppets::Puppets,
};
use crate::{
    arch::Arch,
    conda,
    debian::{Apt, cache, lock},
};

const PACKAGES: [&str; 4] = ["docker.io", "containerd", "runc", "tini"];
const COMPOSE: &str = "docker-compose=5.5.1";
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// containerd writes to `/run` and `/opt`. The PID namespace ends with this shell, and so when the test closes the pipe or dies.
const START: &str = "
    mount -t tmpfs run /run
    mount -t tmpfs opt /opt
    dockerd --config-file daemon.json &
    read -r _";

#[derive(Debug)]
pub(super) struct Programs {
    /// The unpacked packages.
    root: PathBuf,
    /// A `PATH` that has them first.
    path: OsString,
}

/// Ends with all its containers when it is dropped.
#[derive(Debug)]
pub(super) struct Engine {
    programs: Programs,
    dir: PathBuf,
    daemon: Child,
    puppets: Arc<Puppets>,
}

impl Programs {
    pub(super) fn fetch() -> Result<Self> {
        let cache = cache("docker")?;
        let _lock = lock(&cache)?;
        let (root, compose) = (cache.join("debian"), cache.join(COMPOSE.replace('=', "-")));
        if !root.exists() {
            Apt::stable(Arch::HOST)?.unpack(&PACKAGES, &root, "usr/sbin/dockerd")?;
        }
        if !compose.join("bin/docker-compose").exists() {
            conda::install(&[COMPOSE], &compose)?;
        }
        let own = [
            root.join("usr/bin"),
            root.join("usr/sbin"),
            compose.join("bin"),
        ];
        let others = env::var_os("PATH").unwrap_or_default();
        let path = env::join_paths(own.into_iter().chain(env::split_paths(&others)))?;
        Ok(Self { root, path })
    }
}

impl Engine {
    /// The caller's network namespace gets Docker's bridges.
    pub(super) fn start(programs: Programs, dir: &Path) -> Result<Self> {
        let init = programs.root.join("usr/bin/tini-static");
        let settings = json!({
            "hosts": [format!("unix://{}/docker.sock", dir.display())],
            "group": "root",
            "data-root": dir.join("data"),
            "deprecated-key-path": dir.join("key.json"),
            "cgroup-parent": cgroup(),
            "exec-opts": ["native.cgroupdriver=cgroupfs"],
            "init-path": init,
            // The default pools have 31 networks.
            "default-address-pools": [{ "base": "172.20.0.0/14", "size": 24 }],
            // Services call each other only by name, and the rules would take a third of the time.
            "iptables": false,
        });
        fs::write(dir.join("daemon.json"), settings.to_string())?;
        let log = File::create(dir.join("dockerd.log"))?;
        let daemon = Command::new("unshare")
            .args(["--mount", "--pid", "--fork", "--mount-proc"])
            .arg(init)
            .args(["--", "sh", "-ec", START])
            .current_dir(dir)
            .env("PATH", &programs.path)
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn();
        let engine = Self {
            daemon: daemon.context("failed to start unshare")?,
            programs,
            dir: dir.to_owned(),
            puppets: Puppets::watch("docker"),
        };
        wait("Docker answers", START_TIMEOUT, || {
            engine.get("/version").map(drop)
        })?;
        for archive in engine.puppets.images()? {
            let path = dir.join("image.tar");
            fs::write(&path, archive)?;
            output(engine.command("docker").args(["load", "-i"]).arg(path))?;
        }
        Ok(engine)
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        let socket = format!("unix://{}/docker.sock", self.dir.display());
        command.env_clear().env("PATH", &self.programs.path);
        command.env("DOCKER_HOST", socket).env("HOME", &self.dir);
        command
    }

    /// Asks the engine's API, which costs far less than its client.
    fn get(&self, path: &str) -> Result<Value> {
        let mut stream = UnixStream::connect(self.dir.join("docker.sock"))?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        let mut reply = String::new();
        stream.read_to_string(&mut reply)?;
        let (head, body) = reply.split_once("\r\n\r\n").unwrap_or_default();
        ensure!(head.starts_with("HTTP/1.0 200"), "GET {path}: {reply}");
        Ok(serde_json::from_str(body)?)
    }
}

impl Platform for Engine {
    fn puppets(&self) -> &Puppets {
        &self.puppets
    }

    fn act(&self, action: &Action, project: &Project, root: &Path) -> Result<Option<String>> {
        for network in project.external_networks() {
            if self.get(&format!("/networks/{network}")).is_err() {
                output(self.command("docker").args(["network", "create", network]))?;
            }
        }
        let mut command = self.command("docker-compose");
        project.enter(root, &mut command);
        command.args(project.file().into_iter().flat_map(|it| ["-f", it]));
        // Weft acts on the whole project, as Compose does with these flags.
        match action {
            Action::Restart(service) => command.args(["restart", service]),
            Action::Down => command.args(["--profile", "*", "down"]),
            _ => command.args(["up", "--detach", "--remove-orphans"]),
        };
        let output = logged(&mut command, root)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        let last = stderr.lines().last().unwrap_or_default();
        ensure!(output.status.success(), "{last}");
        Ok(None)
    }

    fn running(&self, project: &Project, _: &Path) -> Result<usize> {
        let filters = json!({ "label": [format!("com.docker.compose.project={}", project.name)] });
        let filters = String::from_iter(filters.to_string().bytes().map(|it| format!("%{it:02x}")));
        let containers = self.get(&format!("/containers/json?all=1&filters={filters}"))?;
        let states = containers.as_array().into_iter().flatten();
        let live = Vec::from_iter(states.map(|it| &it["State"]).filter(|it| *it != "exited"));
        ensure!(live.iter().all(|it| *it == "running"), "they are {live:?}");
        Ok(live.len())
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        // It closes the pipe first.
        let _ = self.daemon.wait();
        let hierarchies = fs::read_dir("/sys/fs/cgroup")
            .into_iter()
            .flatten()
            .flatten();
        for hierarchy in hierarchies
            .map(|it| it.path())
            .chain(["/sys/fs/cgroup".into()])
        {
            let own = hierarchy.join(&cgroup()[1..]);
            for container in fs::read_dir(&own).into_iter().flatten().flatten() {
                let _ = fs::remove_dir(container.path());
            }
            let _ = fs::remove_dir(own);
        }
    }
}

fn cgroup() -> String {
    format!("/weft-compose-{}", process::id())
}
