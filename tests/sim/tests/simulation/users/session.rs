//! A user who goes through a story, and tells the oracles what each command allows.
//!
//! Beside commands and [faults](super::faults), the steps are `sleep SECONDS`, `docker push app:latest`, `replace leads`,
//! `expect SERVICE 1 2`, [`settle`](super::settle), [`follow N`](super::advice) and [`read NAMESPACE`](super::reads).
//! `COPY-N` stands for a copy that `weft get volumes` lists.

use std::collections::{BTreeMap, BTreeSet};

use control_api::{
    http::{Application, Cluster, Node},
    volume::Volume,
};
use http::Method;
use serde_json::Value;

use super::{
    Checked, command::Command, fleets::FLEET, mesh::Mesh, promises::Versions, story::Story,
};
use crate::{network::HostId, worker::host_of};

/// The time in which all hosts join, milliseconds.
const JOINING: u64 = 5_000;

pub(super) struct Session {
    pub(super) mesh: Mesh,
    pub(super) answered: u64,
    /// The answers to deployers of restricted namespaces.
    pub(super) confined: u64,
    /// The last refusal, with its command.
    pub(super) refusal: Option<(Command, String)>,
    /// True while nothing has happened since the mesh settled.
    pub(super) is_settled: bool,
    pub(super) versions: Versions,
    pub(super) reverted: BTreeSet<HostId>,
    /// The `spec` that each application was last given.
    pub(super) goals: BTreeMap<String, Value>,
    backup: Option<String>,
    /// The goals in it, unless the leads are new and so keep the clusters' later ones.
    backup_goals: BTreeMap<String, Value>,
}

/// The outcome of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Exit {
    Done,
    Refused(String),
    /// It was accepted, and its wait failed.
    Incomplete(String),
}

pub(super) fn services(spec: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let all = spec["services"].as_array().into_iter().flatten();
    all.filter_map(|it| Some((it["name"].as_str()?, it)))
}

impl Session {
    pub(super) fn new(mesh: Mesh) -> Self {
        Self {
            mesh,
            answered: 0,
            confined: 0,
            refusal: None,
            is_settled: false,
            versions: Versions::default(),
            reverted: BTreeSet::new(),
            goals: BTreeMap::new(),
            backup: None,
            backup_goals: BTreeMap::new(),
        }
    }

    pub(super) fn play(&mut self, story: &Story) -> Checked {
        self.mesh.sleep(JOINING)?;
        for step in &story.steps {
            self.step(step)?;
        }
        self.settle()?;
        self.delete_everything()
    }

    fn step(&mut self, line: &str) -> Checked {
        let words = Vec::from_iter(line.split(' '));
        if words[0] != "weft" {
            self.mesh.note(format_args!("$ {line}"));
        }
        let number = |word: &str| word.parse::<u64>().expect("a step has a number");
        match words[..] {
            ["sleep", seconds] => self.mesh.sleep(number(seconds) * 1_000),
            ["expect", service, ..] => self.mesh.starts.check_versions(service, &words[2..]),
            ["settle"] => self.settle(),
            ["follow", choice] => self.follow_advice(number(choice) as usize),
            ["read", namespace] => {
                self.confined += self.mesh.read_as_deployer(namespace)?;
                Ok(())
            }
            ["docker", "push", _] => {
                self.mesh
                    .site
                    .pushes
                    .fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                Ok(())
            }
            ["replace", "leads"] if self.backup.is_none() => Ok(()),
            ["replace", "leads"] => {
                self.step("wipe leads")?;
                // Agents reach the empty leads first, or not.
                self.mesh.sleep(self.answered % 3 * 4_000)?;
                self.step("weft restore mesh.backup")
            }
            ["weft", "backup", ..] => {
                let file = self.mesh.ask(&Method::GET, "/v1/backup", "")?;
                self.backup = file
                    .ok()
                    .map(|it| String::from_utf8_lossy(&it).into_owned());
                self.backup_goals = self.goals.clone();
                Ok(())
            }
            ["weft", ..] => {
                let command =
                    Command::parse(line).unwrap_or_else(|| panic!("{line:?} is no command"));
                match self.fill_in(command)? {
                    Some(command) => self.run(&command).map(drop),
                    None => Ok(()),
                }
            }
            _ => {
                assert!(self.mesh.inject(&words), "{line:?} is no step");
                match words[..] {
                    ["wipe", "leads"] => self.backup_goals.clear(),
                    ["revert", host] if host != "leads" => {
                        self.reverted.insert(host_of(host));
                        self.goals.clear();
                    }
                    _ => {}
                }
                (self.is_settled, self.versions) = Default::default();
                Ok(())
            }
        }
    }

    pub(super) fn copies(&mut self, command: &Command) -> Checked<Vec<Volume>> {
        let mut volumes = self.mesh.list::<Volume>("volumes")?;
        volumes.retain(|it| Some(&it.slot) == command.slot().as_ref());
        Ok(volumes)
    }

    /// Completes a command by what the user has at hand; `None` if that is lacking.
    fn fill_in(&mut self, mut command: Command) -> Checked<Option<Command>> {
        if command.verb == "restore" {
            command.body = self.backup.clone().unwrap_or_default();
            return Ok(self.backup.is_some().then_some(command));
        }
        // No certificate is revoked here, so a host that is removed must be gone.
        if command.verb == "node remove" && !self.mesh.faults.is_dead(host_of(&command.object)) {
            return Ok(None);
        }
        if let Some(number) = command
            .option("--copy")
            .and_then(|it| it.strip_prefix("COPY-"))
        {
            let copies = self.copies(&command)?;
            let chosen = copies
                .iter()
                .cycle()
                .nth(number.parse().expect("it is a number"));
            let Some(copy) = chosen.and_then(|it| it.copy.as_ref()) else {
                return Ok(None);
            };
            command = Command::parse(&command.line.replace(&format!("COPY-{number}"), copy))
                .expect("it was a command");
        }
        Ok(Some(command))
    }

    pub(super) fn run(&mut self, command: &Command) -> Checked<Exit> {
        self.mesh.note(format_args!("$ {}", command.line));
        let before = self.is_settled.then(|| self.fingerprint()).transpose()?;
        let is_dry = command.has("--dry-run");
        let heads = self
            .mesh
            .data
            .heads(&command.object, &self.mesh.view.processes);
        let (was_calm, was_settled) = (self.mesh.faults.is_calm(self.mesh.now), self.is_settled);
        let is_old_copy = command.verb == "volume delete" && self.names_old_copy(command)?;
        // The command may take effect before its answer arrives.
        if !is_dry {
            self.allow_restarts(command);
            self.mesh.secrets.note_request(command);
        }
        let pardons = self.mesh.data.clone();
        if !is_dry && !is_old_copy {
            self.allow_losses(command);
        }
        let body = match (command.verb.as_str(), command.object.split_once('/')) {
            ("secret set", Some((namespace, _))) => self.mesh.secrets.new_value(namespace),
            // This user confirms whatever stops a member.
            ("cluster set", _) => command.body.replace(r#""yes":false"#, r#""yes":true"#),
            _ => command.body.clone(),
        };
        let reply = self.mesh.ask(&command.method, &command.path, &body)?;
        let accepted = (reply.is_ok() && !is_dry).then_some(command);
        self.mesh.secrets.note_answer(accepted);
        self.answered += 1;
        if reply.is_err() || is_dry {
            self.mesh.data.withdraw_pardons(&pardons);
            let after = before.is_some().then(|| self.fingerprint()).transpose()?;
            if before != after && self.mesh.faults.is_calm(self.mesh.now) {
                return Err(format!(
                    "refusal: {} has changed {before:?} to {after:?}",
                    command.line
                ));
            }
            let Err(text) = reply else {
                return Ok(Exit::Done);
            };
            self.mesh.note(format_args!("  refused: {text}"));
            self.refusal = Some((command.clone(), text.clone()));
            return Ok(Exit::Refused(text));
        }
        (self.is_settled, self.refusal) = (false, None);
        match command.verb.as_str() {
            "apply" => {
                for application in self.applications_of(command) {
                    self.goals.insert(application, command.goal["spec"].clone());
                }
            }
            "scale" => self.note_scaling(command),
            "restore" => {
                let restored = self.restored_goals();
                self.goals.extend(restored);
            }
            _ => {}
        }
        let verdict = self.mesh.wait(command)?;
        if let Some(verdict) = &verdict {
            self.mesh.note(format_args!("  waited: {verdict:?}"));
        }
        let is_kept =
            verdict == Some(Ok(())) && was_calm && self.mesh.faults.is_calm(self.mesh.now);
        if is_kept && command.verb == "volume backup" {
            self.mesh.data.note_backup(heads);
        }
        self.check_promise(command, is_kept, was_settled)?;
        Ok(verdict
            .and_then(Result::err)
            .map_or(Exit::Done, Exit::Incomplete))
    }

    /// The applications that an `apply` changes.
    fn applications_of(&self, command: &Command) -> Vec<String> {
        match command.object.as_str() {
            FLEET => self.members(),
            application => vec![application.to_owned()],
        }
    }

    fn note_scaling(&mut self, command: &Command) {
        let body: Value = serde_json::from_str(&command.body).expect("it is JSON");
        let goal = self.goals.get_mut(&command.application());
        let all = goal
            .and_then(|it| it["services"].as_array_mut())
            .into_iter()
            .flatten();
        for service in all.filter(|it| it["name"].as_str() == command.object.rsplit('/').next()) {
            service["replicas"] = body["replicas"].clone();
        }
    }

    /// The part of the lists that a change would show in.
    fn fingerprint(&mut self) -> Checked<Vec<String>> {
        let applications = self.mesh.list::<Application>("applications")?.into_iter();
        let clusters = self.mesh.list::<Cluster>("clusters")?.into_iter();
        let nodes = self.mesh.list::<Node>("nodes")?.into_iter();
        let volumes = self.mesh.list::<Volume>("volumes")?.into_iter();
        let all = applications
            .map(|it| format!("{} {}", it.name, it.generation))
            .chain(clusters.map(|it| format!("{} {:?}", it.name, it.drained_since_ms)))
            .chain(nodes.map(|it| format!("{} {:?}", it.name, it.drained_since_ms)))
            .chain(volumes.map(|it| format!("{} {} {:?} {}", it.slot, it.name, it.copy, it.state)));
        // A binding that was scaled away before it had a process may end just now.
        Ok(all.map(|it| it.replace(" unused", " in_use")).collect())
    }

    fn names_old_copy(&mut self, command: &Command) -> Checked<bool> {
        let copies = self.copies(command)?;
        let mut named = copies
            .iter()
            .filter(|it| it.copy.as_deref() == command.option("--copy"))
            .peekable();
        Ok(named.peek().is_some()
            && named.all(|it| ["moved", "abandoned"].contains(&it.state.as_str())))
    }

    fn allow_losses(&mut self, command: &Command) {
        let (mesh, application) = (&mut self.mesh, command.application());
        let abandons = command.has("--abandon-data");
        match command.verb.as_str() {
            "migrate" if abandons => mesh.data.pardon(&application),
            "volume use" | "volume delete" => mesh.data.pardon(&application),
            "volume restore" => mesh.data.pardon_restore(&application),
            "node drain" | "node remove" if abandons => {
                _ = mesh.data.abandoned.insert(host_of(&command.object))
            }
            "cluster drain" if abandons => {
                let agents = mesh
                    .agents
                    .iter()
                    .filter(|it| crate::host::cluster_name(it.cluster) == command.object);
                mesh.data
                    .abandoned
                    .extend(agents.flat_map(|it| it.machines()).map(|it| it.id));
            }
            _ => {}
        }
    }

    fn allow_restarts(&mut self, command: &Command) {
        self.allow_departures(command);
        let (mesh, application, object) = (&mut self.mesh, command.application(), &command.object);
        match command.verb.as_str() {
            "apply" => {
                for application in self.applications_of(command) {
                    self.allow_update(&application, &command.goal["spec"]);
                }
            }
            "restore" => {
                for (application, spec) in self.restored_goals() {
                    self.allow_update(&application, &spec);
                }
            }
            "delete" => {
                mesh.traffic.exempt(object);
                mesh.starts.expect(object);
            }
            "scale" | "restart" | "rollback" => {
                mesh.starts.expect(object);
                if command.verb == "rollback" {
                    mesh.traffic.exempt_ports(object);
                } else if command.line.split(' ').any(|it| it == "0") {
                    mesh.traffic.exempt_service(object);
                } else if command.verb == "scale" {
                    mesh.allow_scaling(object);
                }
            }
            "migrate" | "volume restore" | "volume use" => mesh.starts.expect(&application),
            "publish deny" => mesh.traffic.exempt_ports(""),
            "cluster drain" | "node drain" | "node remove" | "cluster forget" | "cluster set" => {
                mesh.traffic.note_constraints("", mesh.now);
                mesh.starts.expect("")
            }
            _ => {}
        }
        // These stop an instance whether or not another can take its place.
        if command.has("--abandon-data") || command.verb == "volume use" {
            self.mesh.traffic.exempt(if command.slot().is_some() {
                &application
            } else {
                ""
            });
        }
    }

    /// The goals of the backup, with the services and replicas that were added since.
    fn restored_goals(&self) -> BTreeMap<String, Value> {
        let mut goals = self.backup_goals.clone();
        for (application, spec) in &mut goals {
            let all = spec["services"].as_array_mut().expect("a goal has them");
            let replicas = |it: &Value| it["replicas"].as_u64().unwrap_or(1);
            for (name, present) in self.goals.get(application).into_iter().flat_map(services) {
                match all.iter_mut().find(|it| it["name"] == name) {
                    Some(own) if replicas(own) >= replicas(present) => {}
                    Some(own) => own["replicas"] = present["replicas"].clone(),
                    None => all.push(present.clone()),
                }
            }
        }
        goals
    }

    fn allow_update(&mut self, application: &str, new: &Value) {
        let mesh = &mut self.mesh;
        let Some(old) = self.goals.get(application) else {
            mesh.traffic.exempt(application);
            return mesh.starts.expect(application);
        };
        mesh.traffic.exempt_ports(application);
        if new.get("priority").or(old.get("priority")).is_some() {
            mesh.traffic.exempt("");
        }
        for (name, before) in services(old) {
            let (service, after) = (
                format!("{application}/{name}"),
                services(new).find(|it| it.0 == name).map(|it| it.1),
            );
            let version = after.map(|it| &it["env"]["V"]).and_then(Value::as_str);
            let runs_other = mesh.view.processes.iter().any(|it| {
                it.id.service == service && it.run.env.get("V").map(String::as_str) != version
            });
            let runs_probed =
                mesh.view.processes.iter().any(|it| {
                    it.id.service == service && !it.run.runtime.lacks_probes(&it.run.ports)
                });
            let is_same = |field| after.is_some_and(|it| it[field] == before[field]);
            if runs_other
                || !is_same("env")
                || !is_same("replicas")
                || before.get("restart").is_some()
                || old["links"] != new["links"]
            {
                mesh.starts.expect(&service);
            }
            if !is_same("constraints") || !is_same("ingress") || old["links"] != new["links"] {
                mesh.traffic.note_constraints(application, mesh.now);
            }
            // `readiness: false` gives up the check by which an instance is ready only once it listens.
            let is_unprobed =
                |it: &Value| it["ports"][0]["readiness"] == false && it.get("readiness").is_none();
            let gives_up = |it: &Value| is_unprobed(it) && (runs_probed || !is_unprobed(before));
            if after.is_none_or(|it| it["replicas"] == 0 || gives_up(it)) || !is_same("backends") {
                mesh.traffic.exempt_service(&service);
            } else if !is_same("replicas") {
                mesh.allow_scaling(&service);
            }
        }
    }
}

impl Mesh {
    /// Scaling down keeps the lowest slots, which may wait for a dead host or run a broken version.
    fn allow_scaling(&mut self, service: &str) {
        match self.faults.has_dead() {
            true => self.traffic.exempt_service(service),
            false => self.traffic.note_scaling(service),
        }
    }
}
