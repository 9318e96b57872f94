//! The simulation of leads and agents (`tests/sim`), with as many seeds as are wanted, or one of them printed.

mod planted;

use std::{
    fs,
    path::{self, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use clap::Args;

use crate::build;

#[derive(Debug, Args)]
pub(crate) struct SimArgs {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 200)]
    seeds: u64,
    /// The first of them.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// The scenario: leads, rot, mesh, returns, workers, takeover, users, twins, liar or fleets. By default each seed picks one of the first seven.
    #[arg(long)]
    profile: Option<String>,
    /// Runs this seed only, and prints what happens; with RUST_LOG also what leads and agents log.
    #[arg(long, conflicts_with_all = ["seeds", "from"])]
    seed: Option<u64>,
    /// Runs a user's story from a file, and prints what happens.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seeds", "from", "seed", "profile"])]
    story: Option<PathBuf>,
    /// Plants these bugs, each alone, in a copy of the last commit, and says which seed finds each. `users` stands for all
    /// that generated users must find.
    #[arg(long, value_name = "NAME", value_delimiter = ',', conflicts_with_all = ["seed", "story"])]
    planted: Vec<String>,
}

/// Cargo arguments that build and run the simulation.
const RUN: &[&str] = &[
    "test",
    "--quiet",
    "--profile",
    "sim",
    "--package",
    "weft-sim",
    "--",
    "--ignored",
    "--nocapture",
];

fn command(args: &SimArgs) -> Command {
    let mut command = build::cargo(RUN);
    command
        .env("WEFT_SIM_SEEDS", args.seeds.to_string())
        .env("WEFT_SIM_FROM", args.from.to_string());
    if let Some(profile) = &args.profile {
        command.env("WEFT_SIM_PROFILE", profile);
    }
    command
}

/// Builds the simulation for speed and runs it.
pub(crate) fn run(args: &SimArgs) -> Result<()> {
    if !args.planted.is_empty() {
        return planted::find(&args.planted, || command(args));
    }
    let mut command = command(args);
    command.env(
        "WEFT_SIM_FOUND",
        path::absolute(build::target().join("stories"))?,
    );
    if let Some(seed) = args.seed {
        command.env("WEFT_SIM_SEED", seed.to_string());
    }
    if let Some(path) = &args.story {
        let story = fs::read_to_string(path)
            .with_context(|| format!("failed to read {}", path.display()))?;
        command
            .env("WEFT_SIM_SEED", "0")
            .env("WEFT_SIM_STORY", story);
    }
    weft_rig::command::run(&mut command).context("the simulation failed")
}
