//! `cargo xtask compose`: the same project and the same steps under Docker and in a lab must show its containers the same.
//!
//! ```text
//!  seed -> draw -> play under Docker, or read its recorded answers -> play in a lab -> compare, but for `deliberate`
//! ```

mod answers;
mod case;
mod deliberate;
mod draw;
mod engine;
mod lab;
mod play;
mod puppets;

use std::{
    env, fs,
    net::UdpSocket,
    path::{Path, PathBuf},
    process::{self, Command},
    sync::{Arc, Mutex},
    thread,
    time::{Instant, SystemTime},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use nix::sched::{CloneFlags, unshare};
use weft_rig::command::output;

use self::{
    answers::Answers, case::Case, engine::Engine, lab::Lab, play::Verdict, puppets::Puppets,
};
use crate::{build, debian::cache, host, stories::Binaries};

/// Labs at once. A change costs more, the more instances its lab has.
const LABS: usize = 3;
/// Cases in a lab at once. They mostly wait for the trials of updates.
const LAB_CASES: usize = 4;
/// Cases under Docker at once.
const DOCKER_CASES: usize = 8;

#[derive(Debug, Args)]
pub(crate) struct ComposeArgs {
    /// Runs these seeds. By default, those of tests/compose run, which need no Docker.
    #[arg(long, value_delimiter = ',')]
    seed: Vec<u64>,
    /// Runs this many seeds, from --seed on or else fresh ones.
    #[arg(long, value_name = "COUNT")]
    seeds: Option<u64>,
    /// Only asks Docker, and writes its answers to tests/compose.
    #[arg(long)]
    record: bool,
    #[command(flatten)]
    binaries: Binaries,
}

impl ComposeArgs {
    fn seeds(&self) -> Result<Vec<u64>> {
        let fresh = SystemTime::UNIX_EPOCH.elapsed()?.as_secs() % 1_000_000 * 1000;
        Ok(match (self.seeds, self.seed.first()) {
            (Some(count), first) => (*first.unwrap_or(&fresh)..).take(count as usize).collect(),
            (None, Some(_)) => self.seed.clone(),
            (None, None) => Answers::seeds_in(&recorded())?,
        })
    }
}

fn recorded() -> PathBuf {
    build::root().join("tests/compose")
}

pub(crate) fn run(args: &ComposeArgs) -> Result<()> {
    host::check(host::Needs::NETFILTER)?;
    host::check(host::Needs::RUNTIME)?;
    let cases = Vec::from_iter(args.seeds()?.into_iter().map(draw::case));
    ensure!(!cases.is_empty(), "there is no seed to run");
    let work = env::temp_dir().join(format!("weft-compose-{}", process::id()));
    let (start, cache) = (Instant::now(), cache("compose-answers")?);
    if args.record {
        return ask_docker(&Vec::from_iter(&cases), &work, &[&cache, &recorded()]);
    }
    let binaries = args.binaries.folder()?.canonicalize()?;
    let known =
        |case: &Case| Answers::load(&recorded(), case).or_else(|_| Answers::load(&cache, case));
    let unknown = Vec::from_iter(cases.iter().filter(|it| known(it).is_err()));
    if !unknown.is_empty() {
        ask_docker(&unknown, &work, &[&cache])?;
    }
    let (queue, puppets) = (Mutex::new(cases.iter()), Puppets::watch("weft"));
    let run_lab = |home: &Path| {
        let lab = Lab::up(&binaries, home, Arc::clone(&puppets))?;
        Ok(side_by_side(&queue, LAB_CASES, |case| {
            let root = work.join(format!("weft-{}", case.seed));
            let verdict = known(case).and_then(|it| play::compare(&lab, case, &it, &root));
            let verdict = verdict.unwrap_or_else(|it| Verdict::Differs(vec![format!("{it:#}")]));
            match &verdict {
                Verdict::Same => println!("seed {}: same", case.seed),
                Verdict::Refused(reason) => println!("seed {}: {reason}", case.seed),
                Verdict::Differs(lines) => {
                    let (root, lines) = (root.display(), lines.join("\n  "));
                    println!("seed {}: differs, see {root}\n  {lines}", case.seed);
                }
            }
            verdict
        }))
    };
    let labs = LABS.min(cases.len().div_ceil(LAB_CASES));
    let verdicts = side_by_side(&Mutex::new(0..labs), labs, |number| {
        let home = work.join(format!("lab-{number}"));
        isolated(&home, || run_lab(&home))
    });
    let verdicts = verdicts.into_iter().collect::<Result<Vec<_>>>()?;
    let verdicts = Vec::from_iter(verdicts.into_iter().flatten());
    let count = |is: fn(&&Verdict) -> bool| verdicts.iter().filter(is).count();
    let differing = count(|it| matches!(it, Verdict::Differs(_)));
    let refused = count(|it| matches!(it, Verdict::Refused(_)));
    println!(
        "{} same, {refused} refused, {differing} differ, {} s",
        cases.len() - refused - differing,
        start.elapsed().as_secs()
    );
    ensure!(differing == 0, "seeds differ from Docker");
    ensure!(refused * 10 <= cases.len(), "over a tenth is refused");
    Ok(fs::remove_dir_all(&work)?)
}

/// Plays the cases under Docker, and saves its answers in each of `folders`.
fn ask_docker(cases: &[&Case], work: &Path, folders: &[&Path]) -> Result<()> {
    let (programs, work) = (engine::Programs::fetch()?, work.join("docker"));
    let results = isolated(&work, || {
        let engine = Engine::start(programs, &work)?;
        Ok(side_by_side(
            &Mutex::new(cases.iter()),
            DOCKER_CASES,
            |case| {
                let root = work.join(case.seed.to_string());
                let answers = play::record(&engine, case, &root)
                    .and_then(|answers| folders.iter().try_for_each(|it| answers.save(it, case)));
                match &answers {
                    Ok(()) => println!("seed {}: Docker has answered", case.seed),
                    Err(error) => println!("seed {}: under Docker: {error:#}", case.seed),
                }
                answers
            },
        ))
    })?;
    ensure!(
        results.iter().all(Result::is_ok),
        "Docker has failed, see {}",
        work.display()
    );
    fs::remove_dir_all(&work)?;
    // A lab may still need the parent.
    let _ = work.parent().map(fs::remove_dir);
    Ok(())
}

/// Runs `task` in a network without a link to this machine, whose name server knows no name.
fn isolated<T: Send>(work: &Path, task: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    const SETUP: &str = "
        mount --make-rslave /
        ip link set lo up
        echo nameserver 127.0.0.1 >resolv.conf
        mount --bind resolv.conf /etc/resolv.conf";
    fs::create_dir_all(work).with_context(|| format!("failed to make {}", work.display()))?;
    let inside = || {
        unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)?;
        output(Command::new("sh").args(["-ec", SETUP]).current_dir(work))?;
        let socket = UdpSocket::bind("127.0.0.1:53")?;
        thread::spawn(move || deny_names(&socket));
        task()
    };
    // The suites that follow must stay in the machine's namespaces.
    thread::scope(|scope| scope.spawn(inside).join()).expect("the thread returns its errors")
}

/// Answers each question with NXDOMAIN (RFC 1035, section 4.1.1).
fn deny_names(socket: &UdpSocket) {
    let mut message = [0; 512];
    while let Ok((length, client)) = socket.recv_from(&mut message) {
        message[2..4].copy_from_slice(&[0x81, 0x83]);
        let _ = socket.send_to(&message[..length], client);
    }
}

/// Maps the queue's items on `width` threads, in no order.
fn side_by_side<I: Iterator + Send, T: Send>(
    queue: &Mutex<I>,
    width: usize,
    task: impl Fn(I::Item) -> T + Sync,
) -> Vec<T> {
    let next = || queue.lock().ok()?.next();
    let worker = || Vec::from_iter(std::iter::from_fn(next).map(&task));
    thread::scope(|scope| {
        let workers = Vec::from_iter((0..width).map(|_| scope.spawn(worker)));
        let results = workers.into_iter().map(|it| it.join());
        Vec::from_iter(results.flat_map(|it| it.expect("a task returns its errors")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_recorded_answers_are_those_of_the_present_generator() {
        let seeds = Answers::seeds_in(&recorded()).unwrap();
        assert!(!seeds.is_empty());
        for seed in seeds {
            Answers::load(&recorded(), &draw::case(seed)).unwrap();
        }
    }
}
