//! Deterministic simulation of leads and agents: the same seed gives the same run.
//!
//! ```text
//!  seed --> faults: cuts, weather, crashes, failed syncs, sleeps, jumps of the time of day, drifting clocks
//!             |
//!  clients ---+--> network --> lead 0, 1, 2: the product's routes, Raft, log, state machine
//!             |       |           '--> redb on a simulated disk
//!             |       '------> agents: the product's stream, engine, store --> simulated processes and nodes --> one writer?
//!             |                 '--> workers: the product's stream and reconciler --> the same --> failover in 10 s?
//!             '--> history --> linearizable?     states --> equal? VIPs unique?     acknowledged --> still there?
//! ```
//!
//! A run is a single thread in virtual time, which advances when all tasks wait. Each run has its own process, because
//! tokio and others keep counters in statics. `cargo xtask sim --seed N` replays a run and prints its trace.

mod agent;
mod clients;
mod disk;
mod entropy;
mod faults;
mod host;
mod judge;
mod lies;
mod line;
mod machine;
mod network;
#[path = "../../../../control/agent/tests/agent/node_messages.rs"]
mod node_messages;
mod plant;
mod restic;
mod run;
mod state_dir;
mod takeover;
mod time;
mod trace;
mod users;
mod watch;
mod worker;

use std::{
    fs,
    ops::Range,
    panic,
    path::PathBuf,
    process::Command,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::{Duration, Instant},
};

use weft_rig::random;

use crate::{
    run::{Profile, Report, run},
    trace::Trace,
    users::{generate, liar, rollouts, shrink::shrink, story::Story},
};

/// Seeds in an ordinary test run.
const SEEDS: u64 = 8;
/// Seeds in `cargo xtask test --all`, among which a host dies while no lead runs.
const THOROUGH_SEEDS: u64 = 32;
/// Real-time limit of a run.
const STUCK: Duration = Duration::from_secs(300);

/// The seed that a process is to run.
const SEED: &str = "WEFT_SIM_SEED";
/// If set, the trace is not printed.
const QUIET: &str = "WEFT_SIM_QUIET";
/// If set, stop at the first failing seed.
const FIRST: &str = "WEFT_SIM_FIRST";
/// Overrides the profile, which otherwise depends on the seed.
const PROFILE: &str = "WEFT_SIM_PROFILE";

/// A story to run in place of the seed's.
const STORY: &str = "WEFT_SIM_STORY";
/// The folder for the stories that fail, once they are shrunk. Without it, none is.
const FOUND: &str = "WEFT_SIM_FOUND";

/// The seeds of generated users in an ordinary test run.
const USER_SEEDS: u64 = 12;
/// The seeds of the profile `liar` in an ordinary test run.
const LIAR_SEEDS: u64 = 4;
/// The seeds of the profile `fleets` in an ordinary test run.
const FLEET_SEEDS: [u64; 6] = [2, 7, 3070, 3080, 8153, 18339];
/// The failing stories of one run that are shrunk.
const MAX_SHRUNK: usize = 3;

/// Records a panic in any task, since tokio swallows them.
static PANIC: Mutex<Option<String>> = Mutex::new(None);

fn lock(panic: &Mutex<Option<String>>) -> MutexGuard<'_, Option<String>> {
    panic.lock().unwrap_or_else(PoisonError::into_inner)
}

fn profile_of(seed: u64) -> Profile {
    match std::env::var(PROFILE) {
        Ok(profile) => profile
            .parse()
            .unwrap_or_else(|why: String| panic!("{why}")),
        Err(_) => Profile::of(seed),
    }
}

/// `None` unless the seed's profile has a user.
fn story_of(seed: u64) -> Option<Story> {
    match profile_of(seed) {
        Profile::Users => Some(generate::story(seed)),
        Profile::Liar => Some(liar::story(seed)),
        Profile::Fleets => Some(rollouts::generate::story(seed)),
        _ => None,
    }
}

/// Runs a seed in this process.
fn play(seed: u64, trace: Trace) -> Report {
    let (sender, report) = mpsc::channel();
    panic::set_hook(Box::new(|panic| {
        *lock(&PANIC) = Some(panic.to_string());
    }));
    let story = match std::env::var(STORY) {
        Ok(text) => Some(text.parse::<Story>().expect("a story has numbers")),
        Err(_) => story_of(seed),
    };
    // The hosts sync each record of a volume, which costs nothing in memory.
    let disks = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let disks = disks.expect("there is a temporary directory");
    std::env::set_current_dir(&disks).expect("it has just been made");
    let play = move || {
        entropy::seed(story.as_ref().map_or(seed, |it| it.seed));
        entropy::set_time(0);
        // The receiver may have given up.
        let _ = sender.send(match story {
            Some(story) => users::run(&story, &trace),
            None => run(seed, profile_of(seed), trace),
        });
    };
    thread::Builder::new()
        .spawn(play)
        .expect("a thread can be made");
    let broken = match report.recv_timeout(STUCK) {
        Ok(report) if lock(&PANIC).is_none() => return report,
        Err(RecvTimeoutError::Timeout) => "a task never waits: time stands still".to_owned(),
        _ => lock(&PANIC).take().unwrap_or_default().replace('\n', " "),
    };
    Report {
        broken: Some(broken),
        ..Report::default()
    }
}

/// Runs a seed in a process of its own.
fn play_apart(seed: u64) -> Report {
    play_with(seed, None)
}

fn play_story(story: &Story) -> Report {
    play_with(story.seed, Some((STORY, &story.to_string())))
}

fn play_with(seed: u64, variable: Option<(&str, &str)>) -> Report {
    let program = std::env::current_exe().expect("a test program has a path");
    let output = Command::new(program)
        .args(["--exact", "the_given_seeds_keep_the_invariants"])
        .args(["--ignored", "--nocapture"])
        .env(SEED, seed.to_string())
        .env(QUIET, "1")
        .envs(variable)
        .output()
        .expect("a test program can be started");
    let output = String::from_utf8_lossy(&output.stdout);
    let report = output.lines().find_map(Report::parse);
    report.unwrap_or_else(|| Report {
        broken: Some(format!("no report: {output}")),
        ..Report::default()
    })
}

/// Seconds of a processor that the ended children of this process took: the 16th and 17th field (proc(5)), in hundredths.
fn processor_time() -> f64 {
    let stat = fs::read_to_string("/proc/self/stat").expect("the kernel says it");
    let (_, rest) = stat.rsplit_once(')').expect("a name in parentheses");
    let times = rest.split_whitespace().skip(13).take(2);
    times
        .filter_map(|time| time.parse::<f64>().ok())
        .sum::<f64>()
        / 100.0
}

/// Runs the seeds of a range on all cores, and panics with those that break something. Returns the number of
/// failovers from dead hosts, and of those without leads.
fn play_all(seeds: Range<u64>) -> (u64, u64) {
    let began = Instant::now();
    let next = AtomicU64::new(seeds.start);
    let cores = thread::available_parallelism().map_or(1, |cores| cores.get());
    let work = || {
        let mut reports = Vec::new();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return reports;
            }
            let report = play_apart(seed);
            if let Some(what) = &report.broken {
                println!("seed {seed}: {what}");
                if std::env::var_os(FIRST).is_some() {
                    next.store(seeds.end, Ordering::Relaxed);
                }
            }
            reports.push((seed, report));
        }
    };
    let mut reports: Vec<_> = thread::scope(|scope| {
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        let reports = workers.into_iter().map(|worker| worker.join());
        reports
            .flat_map(|reports| reports.expect("a worker only reports"))
            .collect()
    });
    reports.sort_by_key(|(seed, _)| *seed);
    let answered: u64 = reports.iter().map(|(_, report)| report.answered).sum();
    let unanswered: u64 = reports.iter().map(|(_, report)| report.unanswered).sum();
    let returns: u64 = reports.iter().map(|(_, report)| report.returns).sum();
    let replaced: u64 = reports.iter().map(|(_, report)| report.replaced).sum();
    let takeovers: u64 = reports.iter().map(|(_, report)| report.takeovers).sum();
    let transfers: u64 = reports.iter().map(|(_, report)| report.transfers).sum();
    let withheld: u64 = reports.iter().map(|(_, report)| report.withheld).sum();
    let confined: u64 = reports.iter().map(|(_, report)| report.confined).sum();
    let passes: u64 = reports.iter().map(|(_, report)| report.passes).sum();
    let moved: u64 = reports.iter().map(|(_, report)| report.failovers.0).sum();
    let offline: u64 = reports.iter().map(|(_, report)| report.failovers.1).sum();
    println!(
        "{} seeds in {:?}, {:.2} s of a processor each: {answered} operations answered, {unanswered} not, {returns} clusters lost and \
         returned, {replaced} leads with damaged data replaced, {moved} instances of dead hosts moved ({offline} without leads), {takeovers} agents replaced, {transfers} volumes moved, \
         {withheld} orders without their secrets, {confined} answers to restricted deployers, {passes} waves passed on their calls",
        reports.len(),
        began.elapsed(),
        processor_time() / reports.len() as f64
    );
    let failing = reports
        .iter()
        .filter_map(|(seed, it)| Some((*seed, it.broken.as_ref()?)));
    for (seed, violation) in failing
        .filter(|it| matches!(profile_of(it.0), Profile::Users | Profile::Fleets))
        .take(MAX_SHRUNK)
    {
        keep(seed, violation);
    }
    let broken: Vec<_> = reports
        .into_iter()
        .filter(|(_, report)| report.broken.is_some())
        .map(|(seed, _)| seed)
        .collect();
    assert!(
        broken.is_empty(),
        "seeds {broken:?}: cargo xtask sim --seed N prints a run"
    );
    (moved, offline)
}

/// Shrinks a seed's story, and writes it to the folder of findings.
fn keep(seed: u64, violation: &str) {
    let Some((folder, story)) = std::env::var_os(FOUND)
        .map(PathBuf::from)
        .zip(story_of(seed))
    else {
        return;
    };
    let (story, violation) = shrink(story, violation, |it| play_story(it).broken);
    let (file, text) = (
        folder.join(format!("{seed}.story")),
        format!("# {violation}\n{story}"),
    );
    fs::create_dir_all(folder)
        .and_then(|()| fs::write(&file, &text))
        .expect("the folder is writable");
    println!("\n{}:\n{text}", file.display());
}

#[test]
fn generated_users_find_no_fault() {
    let reports = Vec::from_iter((0..USER_SEEDS).map(|it| play_story(&generate::story(it))));
    for (seed, report) in reports.iter().enumerate() {
        assert_eq!(
            report.broken, None,
            "cargo xtask sim --profile users --seed {seed}"
        );
    }
    assert!(reports.iter().any(|it| it.takeovers > 0) && reports.iter().any(|it| it.transfers > 0));
    assert!(reports.iter().any(|it| it.withheld > 0) && reports.iter().any(|it| it.confined > 0));
}

#[test]
fn a_fleet_changes_only_through_waves_that_pass_on_evidence() {
    let reports = FLEET_SEEDS.map(|it| play_story(&rollouts::generate::story(it)));
    for (seed, report) in FLEET_SEEDS.iter().zip(&reports) {
        assert_eq!(
            report.broken, None,
            "cargo xtask sim --profile fleets --seed {seed}"
        );
    }
    assert!(reports.iter().any(|it| it.passes > 0));
}

#[test]
fn a_lying_agent_harms_only_its_own_site() {
    for seed in 0..LIAR_SEEDS {
        let broken = play_story(&liar::story(seed)).broken;
        assert_eq!(broken, None, "cargo xtask sim --profile liar --seed {seed}");
    }
}

#[test]
fn a_lying_agent_that_is_not_limited_pins_its_digest() {
    let is_caught = |seed| {
        let mut story = liar::story(seed);
        story.steps.retain(|it| it != liar::LIMIT);
        let lies = story.steps.iter_mut().filter(|it| it.starts_with("lie "));
        lies.for_each(|it| "lie Digests".clone_into(it));
        play_story(&story)
            .broken
            .is_some_and(|it| it.starts_with("honest:"))
    };
    assert!((0..20).any(is_caught));
}

#[test]
fn the_stories_of_past_faults_hold() {
    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/stories")).unwrap() {
        let path = entry.unwrap().path();
        let report = play_story(&fs::read_to_string(&path).unwrap().parse().unwrap());
        assert_eq!(
            report.broken,
            None,
            "cargo xtask sim --story {}",
            path.display()
        );
    }
}

#[test]
fn the_invariants_hold_whatever_a_seed_does() {
    let seeds = given("WEFT_SIM_SEEDS").unwrap_or(SEEDS);
    let (_, offline) = play_all(0..seeds);
    let is_usual = seeds >= THOROUGH_SEEDS && std::env::var_os(PROFILE).is_none();
    assert!(
        offline > 0 || !is_usual,
        "no run checked a failover without leads"
    );
}

#[test]
fn a_seed_runs_twice_alike_and_another_differently() {
    // A thorough run covers every kind of seed.
    let seeds = (given("WEFT_SIM_SEEDS").unwrap_or(SEEDS) / 4).max(2);
    let first: Vec<_> = (0..seeds).map(play_apart).collect();
    let again: Vec<_> = (0..seeds).map(play_apart).collect();
    assert_eq!(first, again);
    assert_ne!(first[0].hash, first[1].hash);
}

/// Prints what leads and agents log, as far as `RUST_LOG` says, between the lines of the trace.
fn print_logs() {
    let wanted = tracing_subscriber::EnvFilter::from_default_env();
    let printer = tracing_subscriber::fmt()
        .with_env_filter(wanted)
        .with_ansi(false)
        .without_time();
    printer.with_writer(std::io::stdout).init();
}

/// Reads a number from the environment.
fn given(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    let number = value.parse();
    Some(number.unwrap_or_else(|_| panic!("{name}={value} is no number")))
}

#[test]
#[ignore = "runs the seeds that it is given: cargo xtask sim"]
fn the_given_seeds_keep_the_invariants() {
    if let Some(seed) = given(SEED) {
        let quiet = given(QUIET).is_some();
        let trace = if quiet {
            Trace::default()
        } else {
            print_logs();
            Trace::printed()
        };
        let report = play(seed, trace);
        println!("\n{report}");
        assert!(
            quiet || report.broken.is_none(),
            "seed {seed} breaks something"
        );
        return;
    }
    let from = given("WEFT_SIM_FROM").unwrap_or(0);
    play_all(from..from + given("WEFT_SIM_SEEDS").unwrap_or(SEEDS));
}
