//! An operator's folder and machine: an authority, a shell with `weft`, leads, and an `/etc/hosts` of their own.

use std::{collections::BTreeMap, env, fs, process::Command, thread, time::Duration};

use tempfile::TempDir;
use weft_rig::command::Process;
use weft_tests::{Netns, binary, wait_for};

const LIMIT: Duration = Duration::from_secs(90);

pub(super) struct Workstation {
    leads: BTreeMap<String, Process>,
    pub(super) machine: Netns,
    dir: TempDir,
}

impl Workstation {
    pub(super) fn new(label: &str) -> Self {
        let desk = Self {
            leads: BTreeMap::new(),
            machine: Netns::new(label).unwrap(),
            dir: tempfile::tempdir().unwrap(),
        };
        fs::write(desk.dir.path().join("hosts"), "127.0.0.1 localhost\n").unwrap();
        desk.done(
            "weft init --dir ca --mesh demo && weft cert issue --ca ca --role user --name ann --access admin --out ann &&
            for lead in a b c; do weft cert issue --ca ca --role lead --name $lead --out lead-$lead; done",
        );
        desk.write_goals("small", 1, 3);
        desk
    }

    /// Writes `name.yaml` with so many applications of `size` bytes each, which no compression of ours shrinks.
    pub(super) fn write_goals(&self, name: &str, count: usize, size: usize) {
        self.done(&format!(
            r#"for i in $(seq {count}); do
            echo "--- {{ apiVersion: weft.dev/v1alpha1, kind: MeshApplication, metadata: {{ name: {name}-$i }}, \
            spec: {{ services: [{{ name: web, command: [echo, x$(base64 -w0 /dev/urandom | head -c {size})] }}] }} }}"
            done >{name}.yaml"#
        ));
    }

    fn shell(&self, line: &str) -> Command {
        let weft = binary("weft");
        let mut command = Command::new("unshare");
        command
            .args([
                "--mount",
                "sh",
                "-c",
                &format!("mount --bind hosts /etc/hosts || exit; {line}"),
            ])
            .current_dir(self.dir.path())
            .env(
                "PATH",
                format!(
                    "{}:{}",
                    weft.parent().unwrap().display(),
                    env::var("PATH").unwrap()
                ),
            )
            .env("DONT_FAKE_MONOTONIC", "1")
            .env("WEFT_LEAD", "127.0.0.1:7001")
            .env("WEFT_CREDENTIALS", "ann");
        command
    }

    /// Runs a line of the shell, here or on another machine: its output, or its errors.
    pub(super) fn run(&self, other: Option<&Netns>, line: &str) -> Result<String, String> {
        let output = other
            .unwrap_or(&self.machine)
            .output(&mut self.shell(line))
            .unwrap();
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
        }
    }

    #[track_caller]
    pub(super) fn done(&self, line: &str) -> String {
        self.run(None, line).unwrap()
    }

    /// Repeats a line until it succeeds.
    #[track_caller]
    pub(super) fn soon(&self, line: &str) -> String {
        wait_for(line, LIMIT, || {
            self.run(None, line)
                .inspect_err(|printed| print!("{printed}"))
                .ok()
        })
    }

    pub(super) fn start(&mut self, other: Option<&Netns>, env: &str, name: &str, options: &str) {
        let line = format!(
            "exec env {env} weft lead --name {name} --data data-{name} --credentials lead-{name} {options} 2>>{name}.log"
        );
        let lead = other
            .unwrap_or(&self.machine)
            .spawn(&mut self.shell(&line))
            .unwrap();
        self.leads.insert(name.to_owned(), lead);
    }

    pub(super) fn kill(&mut self, name: &str) {
        self.leads.remove(name);
    }

    pub(super) fn exit_code(&mut self, name: &str) -> Option<i32> {
        let Process(lead) = self.leads.get_mut(name).unwrap();
        wait_for("the lead ends", LIMIT, || lead.try_wait().unwrap()).code()
    }
}

impl Drop for Workstation {
    fn drop(&mut self) {
        if thread::panicking() {
            println!("{}", self.run(None, "tail -n 20 *.log").unwrap_or_default());
        }
    }
}
