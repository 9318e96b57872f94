//! Hashes the sources that determine a lead's state and the tables that it sends. Leads compare their states, and
//! resume each other's agent streams, only if these hashes match.

use std::{
    fs,
    hash::Hasher,
    io,
    path::{Path, PathBuf},
};

use fnv::FnvHasher;

/// Paths are relative to the crates that share this script: `leader` and `clusters`.
const STATE: &[&str] = &[
    "../../core/model/src",
    "../../core/state/src",
    "../../../ebpf/common/src",
    "../../../netmanager/table/src",
    "../../../Cargo.lock",
    "../../raft/src/snapshot/checkpoint.rs",
    "../../raft/src/codec.rs",
];
/// Sources that determine tables and assignments, in addition to [`STATE`].
const TABLES: &[&str] = &[
    "../clusters/src/agents/tables.rs",
    "../clusters/src/revoked.rs",
    "../../api/src",
    "../../../identity/src",
    "../../../netmanager/api/src",
];

fn files(path: &Path, all: &mut Vec<PathBuf>) -> io::Result<()> {
    if !path.is_dir() {
        all.push(path.to_owned());
        return Ok(());
    }
    for entry in fs::read_dir(path)? {
        files(&entry?.path(), all)?;
    }
    Ok(())
}

fn source(parts: &[&str]) -> io::Result<u64> {
    let mut all = Vec::new();
    for part in parts {
        println!("cargo::rerun-if-changed={part}");
        files(Path::new(part), &mut all)?;
    }
    all.sort();
    let mut hasher = FnvHasher::default();
    for file in all {
        hasher.write(file.as_os_str().as_encoded_bytes());
        hasher.write(&fs::read(file)?);
    }
    Ok(hasher.finish())
}

fn main() -> io::Result<()> {
    let (state, tables) = (source(STATE)?, source(TABLES)?);
    println!("cargo::rustc-env=WEFT_STATE={state:016x}");
    println!("cargo::rustc-env=WEFT_TABLES={state:016x}{tables:016x}");
    Ok(())
}
