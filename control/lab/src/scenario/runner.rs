//! Deploys a scenario's applications, then plays its events while loads and samplers record.

use std::{
    collections::BTreeSet,
    fs,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use netmanager_api::causes::chain;
use serde_json::{Map, Value, json};

use super::{
    application::merge,
    check::Scenario,
    cli::Cli,
    document::{Application, Claim, Event, Target},
    image,
    load::Generator,
    progress,
    recording::{Instance, Phase, Placement, Recording, State, Verdict, rounded},
};
use crate::{
    down, error::LabError, faults, folder::Traffic, interrupt, mesh, process::inside, spec::Kind,
    up,
};

/// The limit for each step of the setup, and for each command of an event.
const SETUP_TIMEOUT: Duration = Duration::from_secs(300);
/// The limit for the first round trips between nodes, and for a load's first response.
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(30);
const PLACEMENT_INTERVAL: Duration = Duration::from_millis(500);
const FOOTPRINT_INTERVAL: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs the scenario. The recording is returned also if the run ends early.
pub(super) fn run(cli: &Cli<'_>, scenario: &Scenario) -> (Recording, Result<(), LabError>) {
    let generators = match set_up(cli, scenario) {
        Ok(generators) => generators,
        Err(error) => return (Recording::default(), Err(error)),
    };
    let runner = Runner {
        cli,
        generators,
        origin: Instant::now(),
        is_over: AtomicBool::new(false),
        killed: Mutex::default(),
        recording: Mutex::default(),
    };
    let ended = runner.record(&scenario.document.events);
    let mut recording = runner
        .recording
        .into_inner()
        .unwrap_or_else(PoisonError::into_inner);
    recording
        .requests
        .sort_by(|a, b| a.time_s.total_cmp(&b.time_s));
    (recording, ended)
}

fn set_up<'a>(cli: &Cli<'_>, scenario: &'a Scenario) -> Result<Vec<Generator<'a>>, LabError> {
    progress(&format!(
        "lab {} is up; deploying the applications",
        cli.lab.id
    ));
    image::load_all(cli, scenario)?;
    // Placement needs round trips. A topology may have pairs without a path, so this wait may run out.
    let start = Instant::now();
    while !cli.has_all_round_trips().unwrap_or(false) && start.elapsed() < WARM_UP_TIMEOUT {
        interrupt::sleep(POLL_INTERVAL)?;
    }
    let namespaces: BTreeSet<_> = scenario
        .goals
        .iter()
        .map(|it| it.name.namespace.as_str())
        .collect();
    for namespace in namespaces {
        cli.weft(&["publish", "allow", namespace], SETUP_TIMEOUT)?;
    }
    for application in &scenario.document.applications {
        apply(cli, application, &["--wait", "--no-trial"])?;
    }
    let mut generators = Vec::new();
    for load in &scenario.document.loads {
        let (generator, start) = (Generator::new(load, cli.server(load)?), Instant::now());
        while let Err(error) = inside(&cli.lab.netns(&load.from), || Ok(generator.fetch()))? {
            if start.elapsed() > WARM_UP_TIMEOUT {
                return Err(LabError::failed(format!(
                    "load {} failed to call {}",
                    load.name.0, load.to
                ))(error));
            }
            interrupt::sleep(POLL_INTERVAL)?;
        }
        generators.push(generator);
    }
    Ok(generators)
}

fn apply(cli: &Cli<'_>, application: &Application, flags: &[&str]) -> Result<(), LabError> {
    let path = cli.lab.path("patched.yaml").display().to_string();
    let files = match &application.patched {
        Some(goal) => {
            fs::write(&path, goal).map_err(LabError::file(&path))?;
            vec!["--file", &path]
        }
        None => application.arguments(),
    };
    cli.weft(&[&["apply"], &files[..], flags].concat(), SETUP_TIMEOUT)
        .map(drop)
}

/// Changes an agent's file, which the agent reads again by itself.
fn set_facts(cli: &Cli<'_>, cluster: &str, facts: Value) -> Result<(), LabError> {
    let path = cli.lab.path(format!("config/agent-{cluster}.yaml"));
    let text = fs::read(&path).map_err(LabError::file(&path))?;
    let subject = format!("failed to change the facts of {cluster}");
    let mut config = serde_json::from_slice(&text).map_err(LabError::failed(&subject))?;
    merge(&mut config, &Map::from_iter([("facts".to_owned(), facts)]))
        .map_err(LabError::failed(subject))?;
    fs::write(&path, format!("{config:#}\n")).map_err(LabError::file(&path))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Runner<'a> {
    cli: &'a Cli<'a>,
    generators: Vec<Generator<'a>>,
    origin: Instant,
    is_over: AtomicBool,
    /// The machines that are down.
    killed: Mutex<BTreeSet<String>>,
    recording: Mutex<Recording>,
}

impl Runner<'_> {
    fn now_s(&self) -> f64 {
        rounded(self.origin.elapsed().as_secs_f64())
    }

    fn say(&self, text: &str) {
        progress(&format!("{:>6.1} s  {text}", self.now_s()));
    }

    fn record(&self, events: &[Event]) -> Result<(), LabError> {
        thread::scope(|scope| {
            let loads: Vec<_> = self
                .generators
                .iter()
                .map(|it| scope.spawn(|| self.send(it)))
                .collect();
            scope.spawn(|| {
                self.sample(PLACEMENT_INTERVAL, |time_s| {
                    let instances = self.instances()?;
                    lock(&self.recording)
                        .placements
                        .push(Placement { time_s, instances });
                    Ok(())
                })
            });
            scope.spawn(|| {
                self.sample(FOOTPRINT_INTERVAL, |time_s| {
                    let killed = lock(&self.killed).clone();
                    let footprint = self.cli.footprint(time_s, &killed)?;
                    lock(&self.recording).footprints.push(footprint);
                    Ok(())
                })
            });
            let played = self.play(events);
            lock(&self.recording).end_s = self.now_s();
            self.is_over.store(true, Ordering::Relaxed);
            played.and(
                loads
                    .into_iter()
                    .try_for_each(|it| it.join().expect("a load does not panic")),
            )
        })
    }

    fn send(&self, generator: &Generator<'_>) -> Result<(), LabError> {
        let netns = self.cli.lab.netns(&generator.load.from);
        let requests = inside(&netns, || Ok(generator.run(self.origin, &self.is_over)))?;
        lock(&self.recording).requests.extend(requests);
        Ok(())
    }

    /// Takes samples until the run is over. One that fails, as during an election, is left out.
    fn sample(&self, interval: Duration, take: impl Fn(f64) -> Result<(), LabError>) {
        while !self.is_over.load(Ordering::Relaxed) {
            if let Err(error) = take(self.now_s()) {
                tracing::debug!(%error, "failed to sample the mesh's state");
            }
            thread::sleep(interval);
        }
    }

    fn instances(&self) -> Result<Vec<Instance>, LabError> {
        let killed = lock(&self.killed).clone();
        self.cli.instances(&killed)
    }

    fn play(&self, events: &[Event]) -> Result<(), LabError> {
        let time_of = |index: usize| Some(events.get(index)?.at?.0);
        let until = |time: Duration| time.saturating_sub(self.origin.elapsed());
        interrupt::sleep(until(time_of(0).unwrap_or_default()))?;
        let mut start_s = self.now_s();
        for (index, event) in events.iter().enumerate() {
            self.say(&event.name);
            self.act(event)?;
            let next = time_of(index + 1);
            let verdicts = self.await_claims(&event.claims, start_s, next)?;
            interrupt::sleep(next.map_or(event.hold(), until))?;
            let span = start_s..self.now_s();
            start_s = span.end;
            lock(&self.recording).phases.push(Phase { span, verdicts });
        }
        Ok(())
    }

    fn act(&self, event: &Event) -> Result<(), LabError> {
        let lab = self.cli.lab;
        for generator in &self.generators {
            if let Some(rate) = event.rate.get(generator.load.name.0.as_str()) {
                generator.set_rate(*rate);
            }
        }
        for (cluster, facts) in &event.facts {
            set_facts(self.cli, cluster, json!(facts))?;
        }
        for (site, location) in &event.locations {
            mesh::move_site(lab, site, location.0)?;
        }
        for (site, line) in &event.lines {
            faults::change_line(lab, site, &line.0)?;
        }
        for delay in &event.delays {
            faults::change_delay(lab, &delay.between, delay.delay.0)?;
        }
        for site in &event.renumber {
            faults::renumber(lab, site)?;
        }
        if let Some(target) = &event.kill {
            let machines = self.machines(target)?;
            down::kill_on(lab, &machines, None)?;
            self.say(&format!("  killed {}", machines.join(", ")));
            lock(&self.killed).extend(machines);
        }
        if let Some(target) = &event.start {
            let machines = self.machines(target)?;
            up::restart(lab, &machines)?;
            lock(&self.killed).retain(|it| !machines.contains(it));
        }
        if let Some(sites) = &event.heal {
            faults::heal(lab, sites)?;
        }
        if let Some(sites) = &event.cut {
            faults::cut(lab, sites, Traffic::All)?;
        }
        if let Some(application) = &event.apply {
            apply(self.cli, application, &[])?;
        }
        if let Some(program) = &event.run {
            let output = self.cli.run(program, SETUP_TIMEOUT)?;
            output
                .lines()
                .for_each(|line| self.say(&format!("  {line}")));
        }
        Ok(())
    }

    fn machines(&self, target: &Target) -> Result<Vec<String>, LabError> {
        let spec = &self.cli.manifest.spec;
        Ok(match target {
            Target::Machine(name) => vec![name.clone()],
            Target::Cluster(name) => {
                let machines = spec.machines_at(spec.site(name)?).into_iter();
                machines
                    .filter(|it| it.kind != Kind::Lead)
                    .map(|it| it.name)
                    .collect()
            }
            Target::Leader => vec![self.cli.leader()?],
            Target::NodeOf { service, cluster } => {
                let found = self.instances()?.into_iter().find(|it| {
                    it.service() == service
                        && it.state == State::Ready
                        && cluster.as_ref().is_none_or(|name| *name == it.cluster)
                });
                let failed = LabError::failed(format!("failed to find the node of {service}"));
                vec![
                    found
                        .ok_or("no ready instance matches")
                        .map_err(failed)?
                        .node,
                ]
            }
            Target::Killed => lock(&self.killed).iter().cloned().collect(),
        })
    }

    /// Waits for all claims on the mesh's state at once, but not beyond the time of the `next` event.
    fn await_claims(
        &self,
        claims: &[Claim],
        start_s: f64,
        next: Option<Duration>,
    ) -> Result<Vec<Option<Verdict>>, LabError> {
        let acted_s = self.now_s();
        let wait = |claim: &Claim| {
            let deadline = (Duration::from_secs_f64(start_s) + claim.within())
                .min(next.unwrap_or(Duration::MAX));
            let mut verdict = Verdict::of(false, "no measurement within the time limit".to_owned());
            while let Some(left) = deadline.checked_sub(self.origin.elapsed()) {
                let observed = self.observe(claim, acted_s, left);
                verdict = observed
                    .filter(|_| self.origin.elapsed() <= deadline)
                    .unwrap_or(verdict);
                if verdict.holds {
                    verdict.after_s = Some(rounded(self.now_s() - start_s));
                    break;
                }
                interrupt::sleep(
                    POLL_INTERVAL.min(deadline.saturating_sub(self.origin.elapsed())),
                )?;
            }
            self.say(&format!(
                "  {}: {}",
                if verdict.holds { "ok" } else { "FAILED" },
                claim.that
            ));
            Ok(verdict)
        };
        thread::scope(|scope| {
            let waits = claims
                .iter()
                .map(|it| scope.spawn(|| it.requests.is_none().then(|| wait(it)).transpose()));
            let waits: Vec<_> = waits.collect();
            waits
                .into_iter()
                .map(|it| it.join().expect("a wait does not panic"))
                .collect()
        })
    }

    /// Judges a claim by the present state; `None` while there is no sample since `since_s`.
    fn observe(&self, claim: &Claim, since_s: f64, timeout: Duration) -> Option<Verdict> {
        if let Some(instances) = &claim.instances {
            let recording = lock(&self.recording);
            let sample = recording
                .placements
                .last()
                .filter(|it| it.time_s > since_s)?;
            return Some(instances.judge(&sample.instances));
        }
        if let Some(limits) = &claim.footprint {
            let recording = lock(&self.recording);
            return Some(
                limits.judge(
                    recording
                        .footprints
                        .last()
                        .filter(|it| it.time_s > since_s)?,
                ),
            );
        }
        let verdict = match &claim.succeeds {
            Some(program) => self
                .cli
                .run(program, timeout)
                .map(|_| Verdict::of(true, "exit status: 0".to_owned())),
            None => self.cli.leader().map(|it| {
                Verdict::of(
                    !lock(&self.killed).contains(&it),
                    format!("the leader is {it}"),
                )
            }),
        };
        Some(verdict.unwrap_or_else(|error| Verdict::of(false, chain(&error))))
    }
}
