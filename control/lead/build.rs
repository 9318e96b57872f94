//! Hashes the sources that determine a lead's state and the tables that it sends. Leads compare their states, and
//! resume each other's agent streams, only if these hashes match.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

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
    "../clusters/src/tables.rs",
    "../clusters/src/revoked.rs",
    "../../api/src",
    "../../../identity/src",
    "../../../netmanager/api/src",
];

/// FNV-1a.
fn hash(hash: u64, bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    bytes.iter().fold(hash, step)
}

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
    let mut source = 0xcbf2_9ce4_8422_2325;
    for file in all {
        source = hash(source, file.as_os_str().as_encoded_bytes());
        source = hash(source, &fs::read(file)?);
    }
    Ok(source)
}

fn main() -> io::Result<()> {
    let (state, tables) = (source(STATE)?, source(TABLES)?);
    println!("cargo::rustc-env=WEFT_STATE={state:016x}");
    println!("cargo::rustc-env=WEFT_TABLES={state:016x}{tables:016x}");
    Ok(())
}
