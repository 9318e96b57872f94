//! `cargo xtask`: every command of the project.
#![forbid(unsafe_code)]

mod advisories;
mod arch;
mod bank;
mod bench;
mod build;
mod check;
mod checkout;
mod command;
mod compose;
mod conda;
mod console;
mod cross;
mod debian;
mod demo;
mod ebpf;
mod elf;
mod faults;
mod fixtures;
mod fuzz;
mod host;
mod imports;
mod kubernetes;
mod lab;
mod lan;
mod linked;
mod lint;
mod manual;
mod mixed;
mod network;
mod package;
mod registry;
mod release;
mod room;
mod runner;
mod sim;
mod software;
mod stories;
mod suites;
mod tally;
mod upgrade;
mod vm;
mod year;

use std::process::ExitCode;

use clap::Parser;

fn main() -> ExitCode {
    match command::Xtask::parse().run() {
        Ok(code) => code,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
