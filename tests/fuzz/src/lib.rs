//! Fuzz targets for each decoder of untrusted bytes and for the kernel programs.
//!
//! A target is a function of bytes that panics where something that must hold does not. Two things drive it:
//! `cargo xtask fuzz TARGET`, which looks for new inputs by coverage (libFuzzer, in `main.rs`), and
//! `tests/smoke.rs`, which runs what was found before (`corpus/TARGET/`) and some thousand random inputs from a
//! fixed seed on every test run.
#![forbid(unsafe_code)]

mod address;
mod cni;
mod import;
mod leads;
mod paths;
mod programs;
mod relay;
mod requests;
mod stream;
mod table;
mod volume;

#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Its name, and that of its folder in `corpus/`.
    pub name: &'static str,
    /// Runs one input; panics where it finds something.
    pub run: fn(&[u8]),
}

impl Target {
    const fn new(name: &'static str, run: fn(&[u8])) -> Self {
        Self { name, run }
    }
}

/// Every target; the last needs root.
pub const TARGETS: [Target; 18] = [
    Target::new("address", address::run),
    Target::new("cni_config", cni::config),
    Target::new("cni_socket", cni::socket),
    Target::new("agent_stream", leads::stream),
    Target::new("backup", requests::backup),
    Target::new("commands", leads::commands),
    Target::new("goal", leads::goal),
    Target::new("import", import::run),
    Target::new("join", requests::join),
    Target::new("lead", requests::lead),
    Target::new("names", leads::names),
    Target::new("relay", relay::run),
    Target::new("paths", paths::run),
    Target::new("stream", stream::run),
    Target::new("table", table::run),
    Target::new("token", requests::token),
    Target::new("volume", volume::run),
    Target::new("programs", programs::run),
];

/// The target of a name; panics with all names where there is none.
#[must_use]
pub fn target(name: &str) -> Target {
    TARGETS
        .into_iter()
        .find(|target| target.name == name)
        .unwrap_or_else(|| {
            let names = TARGETS.map(|target| target.name).join(", ");
            panic!("no target {name:?}: one of {names}")
        })
}

/// Registers `listener` to receive a number that classifies each packet's outcome.
pub fn listen(listener: fn(u64)) {
    // Only the first listener is kept.
    let _ = programs::LISTENER.set(listener);
}

/// Decodes JSON; what decodes must survive its own encoding.
///
/// # Panics
///
/// When it does not.
fn survives<T>(bytes: &[u8]) -> Option<T>
where
    T: serde::de::DeserializeOwned + serde::Serialize + PartialEq + std::fmt::Debug,
{
    let value: T = serde_json::from_slice(bytes).ok()?;
    let encoded = serde_json::to_vec(&value).expect("only string keys");
    let again: T = serde_json::from_slice(&encoded).expect("what we wrote we can read");
    assert_eq!(again, value);
    Some(value)
}
