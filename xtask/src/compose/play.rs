//! Takes a case's steps on a platform, and probes the containers after each.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::Write,
    path::Path,
    process::{Command, Output},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use weft_rig::{command::capture, wait::wait_every};

use super::{
    answers::{Answers, Facts, OR},
    case::{Action, Case, Project, Service, Step, Storage},
    deliberate,
    draw::SHARED_ALIAS,
    puppets::{Event, Puppets},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Names reach an instance a moment after a change, so an answer is wrong only once it has stayed so for this long.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(20);

/// Docker or a lab.
pub(super) trait Platform {
    fn puppets(&self) -> &Puppets;
    /// Runs the user's command for `up`, `restart` or `down`. Returns the reason if the project is refused.
    fn act(&self, action: &Action, project: &Project, root: &Path) -> Result<Option<String>>;
    /// The number of the project's containers that it counts as running. Fails while one is starting or stopping.
    fn running(&self, project: &Project, root: &Path) -> Result<usize>;
}

#[derive(Debug)]
pub(super) enum Verdict {
    Same,
    Refused(String),
    Differs(Vec<String>),
}

/// A case under way. Dropping it takes its projects down.
struct Play<'a> {
    platform: &'a dyn Platform,
    case: &'a Case,
    root: &'a Path,
    /// The index of the present step.
    index: usize,
    /// The number of events before it.
    cursor: usize,
}

pub(super) fn record(docker: &dyn Platform, case: &Case, root: &Path) -> Result<Answers> {
    let mut play = Play::new(docker, case, root)?;
    let steps = case.steps.iter().enumerate().map(|(index, step)| {
        let facts = play.take(index).and_then(|_| play.observe());
        facts.with_context(|| step.title())
    });
    Ok(Answers(steps.collect::<Result<_>>()?))
}

/// Reports each probe at the first step after which it differs.
pub(super) fn compare(
    lab: &dyn Platform,
    case: &Case,
    docker: &Answers,
    root: &Path,
) -> Result<Verdict> {
    let mut play = Play::new(lab, case, root)?;
    let (mut lines, mut reported) = (Vec::new(), BTreeSet::new());
    for (index, step) in case.steps.iter().enumerate() {
        if deliberate::fails_to_update(step) {
            break;
        }
        let title = format!("step {index}, {}", step.title());
        let found = match play.take(index) {
            Ok(Some(reason)) if lines.is_empty() => return Ok(Verdict::Refused(reason)),
            Ok(Some(_)) => break,
            Ok(None) => play.differences(docker, &reported),
            Err(error) => Err(error),
        };
        let Ok(found) = found.inspect_err(|it| lines.push(format!("{title}: {it:#}"))) else {
            break;
        };
        // All else follows from a missing or a further container.
        let is_decisive = found.keys().any(|it| it.ends_with(" running"));
        for (probe, [docker, weft]) in found {
            if !is_decisive || probe.ends_with(" running") || probe.ends_with(" starts") {
                lines.push(format!(
                    "{title}: {probe}: Docker {docker:?}, Weft {weft:?}"
                ));
            }
            reported.insert(probe);
        }
        if is_decisive {
            break;
        }
    }
    Ok(match lines.is_empty() {
        true => Verdict::Same,
        false => Verdict::Differs(lines),
    })
}

/// Runs a command, and adds it and its output to the case's log.
pub(super) fn logged(command: &mut Command, root: &Path) -> Result<Output> {
    let words = Vec::from_iter(command.get_args().map(|it| it.to_string_lossy())).join(" ");
    let output = capture(command)?;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
    log(
        root,
        &format!("$ {words}\n{stderr}{stdout}{}", output.status),
    )?;
    Ok(output)
}

fn log(root: &Path, text: &str) -> Result<()> {
    let mut file = (File::options().append(true).create(true)).open(root.join("log"))?;
    Ok(writeln!(file, "{text}")?)
}

/// The line of shell that probes a server after a step.
pub(super) fn probes(step: &Step, service: &Service) -> String {
    let mut lines = vec!["process".to_owned(), "hosts".to_owned()];
    lines.extend(service.probes.iter().cloned());
    for (path, storage) in &service.places {
        lines.push(format!("place {path}"));
        lines.extend((*storage == Storage::Memory).then(|| format!("memory {path}")));
    }
    if step.action != Action::Write {
        let services = step.projects.iter().flat_map(|it| it.services.values());
        let names = BTreeSet::from_iter(services.flat_map(|it| &it.names));
        let calls = names.into_iter().map(|name| {
            // One address may lead to several services.
            let repeats = if name == SHARED_ALIAS { 12 } else { 1 };
            format!("name {name} {repeats} & ")
        });
        lines.push(format!("({}wait)", String::from_iter(calls)));
    }
    lines.join("; ")
}

impl<'a> Play<'a> {
    fn new(platform: &'a dyn Platform, case: &'a Case, root: &'a Path) -> Result<Self> {
        fs::create_dir_all(root)?;
        for project in &case.steps[0].projects {
            project.save(root, None)?;
        }
        Ok(Self {
            platform,
            case,
            root,
            index: 0,
            cursor: 0,
        })
    }

    fn step(&self) -> &'a Step {
        &self.case.steps[self.index]
    }

    /// Takes a step. Returns the reason if the project is refused.
    fn take(&mut self, index: usize) -> Result<Option<String>> {
        let (before, puppets) = (self.step(), self.platform.puppets());
        (self.index, self.cursor) = (index, puppets.cursor());
        let (step, project) = (self.step(), self.step().project());
        log(self.root, &format!("--- step {index}, {}", step.title()))?;
        match &step.action {
            Action::Write => {
                for (id, service) in step.services() {
                    let mark = format!("w{index}-{}", id.replace('/', "-"));
                    for puppet in puppets.running(&id) {
                        puppet.ask(&format!("write {mark} /etc/hosts {}", service.paths()))?;
                    }
                }
            }
            Action::Crash(service, code) => {
                for puppet in puppets.running(&project.id(service)) {
                    puppet.crash(*code);
                }
            }
            action => {
                if let Action::Up(Some(_)) = action {
                    project.save(self.root, Some(&before.projects[step.target]))?;
                }
                return self.platform.act(action, project, self.root);
            }
        }
        Ok(None)
    }

    /// Both answers to each probe that differs, but for those in `known`.
    fn differences(
        &self,
        docker: &Answers,
        known: &BTreeSet<String>,
    ) -> Result<BTreeMap<String, [String; 2]>> {
        let (mut since, mut pause) = (None, POLL_INTERVAL);
        loop {
            let facts = self.observe()?;
            let mut found = deliberate::unexplained(self.case, docker, self.index, &facts);
            found.retain(|probe, _| !known.contains(probe));
            let waited = since.get_or_insert_with(Instant::now).elapsed();
            if found.is_empty() || waited > CONVERGENCE_TIMEOUT {
                return Ok(found);
            }
            thread::sleep(pause);
            pause *= 2;
        }
    }

    fn observe(&self) -> Result<Facts> {
        let mut facts = Facts::new();
        wait_every(POLL_INTERVAL, "it is at rest", SETTLE_TIMEOUT, || {
            self.check_settled()?;
            facts = self.probe()?;
            Ok(())
        })?;
        Ok(facts)
    }

    /// Checks that the platform has started all that it is going to, and that no job runs.
    fn check_settled(&self) -> Result<()> {
        let project = self.step().project();
        let counted = self.platform.running(project, self.root)?;
        let servers = project.services.iter().filter(|it| it.1.ends.is_none());
        let puppets = self.platform.puppets();
        let found: usize = (servers.map(|it| puppets.running(&project.id(it.0)).len())).sum();
        ensure!(
            counted == found,
            "{counted} containers should run, and {found} servers do"
        );
        Ok(())
    }

    fn probe(&self) -> Result<Facts> {
        let (step, puppets) = (self.step(), self.platform.puppets());
        let mut facts = BTreeMap::<String, BTreeSet<String>>::new();
        let mut add = |id: &str, probe: &str, answer: String| {
            let answers = facts.entry(format!("{id} {probe}")).or_default();
            answers.insert(answer);
        };
        for (id, service) in step.services() {
            for puppet in puppets.running(&id) {
                for (probe, answer) in puppet.ask(&probes(step, service))? {
                    add(&id, &probe, answer);
                }
            }
        }
        let events = puppets.events_since(self.cursor);
        let all = self.case.steps.iter().flat_map(Step::services);
        for id in BTreeSet::from_iter(all.map(|it| it.0)) {
            let mut starts = 0;
            for (_, event) in events.iter().filter(|it| it.0 == id) {
                match event {
                    Event::Started => starts += 1,
                    // Compose orders stops only in `down`.
                    Event::Reported((probe, _))
                        if probe.starts_with("stop ") && step.action != Action::Down => {}
                    Event::Reported((probe, answer)) => add(&id, probe, answer.clone()),
                }
            }
            for (probe, count) in [("starts", starts), ("running", puppets.running(&id).len())] {
                if count > 0 {
                    add(&id, probe, count.to_string());
                }
            }
        }
        if self.case.is_fresh_start(self.index) {
            let project = step.project();
            for (name, service) in &project.services {
                for other in waited_for(project, name, service, &events) {
                    add(
                        &project.id(name),
                        &format!("after {other}"),
                        "yes".to_owned(),
                    );
                }
            }
        }
        let joined =
            (facts.into_iter()).map(|(it, answers)| (it, Vec::from_iter(answers).join(OR)));
        Ok(joined.filter(|(_, answer)| !answer.is_empty()).collect())
    }
}

impl Drop for Play<'_> {
    fn drop(&mut self) {
        for project in self.step().projects.iter().rev() {
            // The whole platform goes in the end.
            let _ = self.platform.act(&Action::Down, project, self.root);
        }
    }
}

/// The dependencies that were healthy or had completed when a service started.
fn waited_for<'a>(
    project: &Project,
    name: &str,
    service: &'a Service,
    events: &[(String, Event)],
) -> Vec<&'a str> {
    let own = project.id(name);
    let start = events.iter().position(|it| it.0 == own).unwrap_or(0);
    let dependencies = service.dependencies().into_iter();
    let met = dependencies.filter(|(other, condition)| {
        let other = project.id(other);
        let mut earlier = events[..start].iter().filter(|it| it.0 == other);
        earlier.any(|(_, event)| match event {
            Event::Started => *condition == "service_healthy",
            Event::Reported((probe, _)) => {
                probe == "exit" && *condition == "service_completed_successfully"
            }
        })
    });
    met.map(|it| it.0).collect()
}
