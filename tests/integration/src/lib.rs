//! The harness of the integration tests: network namespaces, links between them, waiting, traffic, programs,
//! whole nodes.
//!
//! Every test makes its own machines and leaves none behind, also when it panics. The harness does *not*
//! skip: a capability that is missing fails the test that needs it.
#![deny(unsafe_code)]

pub mod binary;
pub mod capture;
pub mod faults;
pub mod leads;
pub mod live_maps;
pub mod mesh;
pub mod mixed;
pub mod netns;
pub mod pinned;
pub mod program;
pub mod queueing;
pub mod raw;
pub mod relay;
pub mod topology;
pub mod traffic;

use std::path::Path;

use anyhow::Context;
pub use binary::binary;
pub use netns::Netns;
pub use weft_testkit::wait::{Stopwatch, wait_for};

/// Makes a temporary folder for a test program's data.
///
/// # Errors
/// If `parent` is missing or not writable.
pub fn folder_in(parent: &Path, prefix: &str) -> anyhow::Result<tempfile::TempDir> {
    let made = tempfile::Builder::new().prefix(prefix).tempdir_in(parent);
    made.with_context(|| format!("failed to make a folder in {}", parent.display()))
}

/// Prints a test program's summary or error and returns its exit code.
pub fn end(result: anyhow::Result<impl std::fmt::Display>) -> std::process::ExitCode {
    match result {
        Ok(summary) => {
            println!("{summary}");
            std::process::ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("error: {error:#}");
            std::process::ExitCode::FAILURE
        }
    }
}
