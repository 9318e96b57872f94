//! `weft-mixed`: a rolling upgrade of leads under load; started by `cargo xtask mixed`.
#![forbid(unsafe_code)]

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::Parser;
use weft_tests::mixed::MixedVersionRun;

#[derive(Debug, Parser)]
struct Options {
    /// The folder with the older weft.
    #[arg(long, value_name = "DIR")]
    older: PathBuf,
    /// The folder with the newer weft.
    #[arg(long, value_name = "DIR")]
    newer: PathBuf,
    /// Data directory of the leads.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Seed of the clients' operations.
    #[arg(long)]
    seed: u64,
    /// Time under each leader of a mixed group, seconds.
    #[arg(long)]
    seconds: u64,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let mixed = MixedVersionRun {
        older: options.older,
        newer: options.newer,
        data: options.data,
        seed: options.seed,
        time: Duration::from_secs(options.seconds),
    };
    weft_tests::end(mixed.run())
}
