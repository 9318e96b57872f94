//! The `weft` binary.
#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    let cli = weft::parse();
    weft::start_tracing(&cli);
    match weft::run(cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => weft::report(&error),
    }
}
