//! Replays the corpus and a few thousand random inputs from a fixed seed.

use std::{fs, path::Path, thread};

use weft_fuzz::{TARGETS, Target, target};
use weft_rig::random::Random;

/// Inputs per decoder; together a second.
const DECODED: u64 = 10_000;
/// Inputs for leads, which apply and plan what is in them; together some seconds.
const APPLIED: u64 = 500;
/// Sequences of packets; together some seconds.
const SEQUENCES: u64 = 2_000;

/// Bytes that look random and are the same everywhere.
fn bytes(seed: u64, length: usize) -> Vec<u8> {
    let mut random = Random::new(seed);
    (0..length.div_ceil(8))
        .flat_map(|_| random.next().to_le_bytes())
        .take(length)
        .collect()
}

fn corpus(target: Target) -> Vec<Vec<u8>> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("corpus")
        .join(target.name);
    let mut paths: Vec<_> = fs::read_dir(&folder)
        .unwrap_or_else(|error| panic!("{}: {error}", folder.display()))
        .map(|entry| entry.expect("a readable folder").path())
        .collect();
    paths.sort();
    let read = |path| fs::read(&path).unwrap_or_else(|error| panic!("{path:?}: {error}"));
    paths.into_iter().map(read).collect()
}

/// Runs one input and prints it on a panic.
fn run(target: Target, input: &[u8]) {
    struct InputPrinter<'a>(&'a [u8]);
    impl Drop for InputPrinter<'_> {
        fn drop(&mut self) {
            if thread::panicking() {
                eprintln!("the input: b\"{}\"", self.0.escape_ascii());
            }
        }
    }
    let _shown = InputPrinter(input);
    (target.run)(input);
}

/// Each input of the corpus, and `count` of it changed in up to four octets.
fn smoke(target: Target, count: u64) {
    let corpus = corpus(target);
    for input in &corpus {
        run(target, input);
    }
    for seed in 0..count {
        let random = bytes(seed, 16);
        let number = |at: usize| usize::from(u16::from_le_bytes([random[at], random[at + 1]]));
        let mut input = match corpus.get(number(0) % (corpus.len() + 1)) {
            Some(known) => known.clone(),
            None => bytes(!seed, number(2) % 700),
        };
        for at in (4..4 + 2 * (number(2) % 5)).step_by(2) {
            let length = input.len().max(1);
            if let Some(octet) = input.get_mut(number(at) % length) {
                *octet = random[at + 1] ^ random[at + 2];
            }
        }
        run(target, &input);
    }
}

#[test]
fn no_bytes_break_a_decoder() {
    for target in TARGETS
        .into_iter()
        .filter(|target| target.name != "programs")
    {
        let count = match target.name {
            "commands" | "goal" | "import" => APPLIED,
            _ => DECODED,
        };
        smoke(target, count);
    }
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn no_packets_break_the_programs_rules() {
    smoke(target("programs"), SEQUENCES);
}
