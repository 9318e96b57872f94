//! `cargo xtask bench placement`: the leader's planner in one thread, without Raft or a network.
#![forbid(unsafe_code)]

mod baselines;
mod figures;
mod mesh;
mod quality;
mod series;
mod size;
mod workload;

use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;

use crate::figures::Figures;

#[derive(Debug, Parser)]
struct Args {
    /// A folder with carbon-2022-hourly.csv and requests-elb-5min.csv; only these are measured then.
    #[arg(long, value_name = "DIR")]
    series: Option<PathBuf>,
    /// One JSON object instead of a table.
    #[arg(long)]
    json: bool,
    /// Fail if a gate is missed.
    #[arg(long)]
    gate: bool,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let mut figures = Figures::new(!args.json);
    match &args.series {
        Some(folder) => series::measure(folder, &mut figures)?,
        None => quality::measure(&mut figures).and_then(|()| size::measure(&mut figures))?,
    }
    if args.json {
        println!("{}", figures.json());
    }
    if args.gate { figures.check() } else { Ok(()) }
}
