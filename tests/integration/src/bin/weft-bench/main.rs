//! `weft-bench`: measures Weft beside its peers in one run; started by `cargo xtask bench`.
#![forbid(unsafe_code)]

mod admission;
mod agents;
mod awake;
mod balance;
mod bench;
mod case;
mod control;
mod figures;
mod gate;
mod load;
mod loss;
mod memory;
mod mesh;
mod report;
mod rounds;
mod soak;
mod statistics;
mod table;
mod tunnel;

use std::process::ExitCode;

use clap::Parser;

/// As in `weft`, whose agents it plays by the thousand.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    match bench::Bench::parse().run() {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
