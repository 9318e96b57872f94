//! The CNI plugin: attaches a pod to the mesh, by the CNI specification 1.1.
//!
//! ```text
//!  runtime --env, stdin--> call + config --> attach | detach --unix socket--> NetManager (addresses, programs)
//!                                              |
//!                                              +--netlink--> pair (host side), wiring (inside the pod)
//! ```
//!
//! It keeps no state: what it made is found again by the link group of its veth pairs and the protocol of its
//! routes, and the NetManager holds the rest. It works as a NetworkAttachmentDefinition's delegate (makes
//! `CNI_IFNAME`) and chained after another plugin (makes `ifname` of its configuration). It never touches an
//! interface that it did not make.
#![forbid(unsafe_code)]

mod attach;
mod call;
mod client;
mod config;
mod detach;
mod error;
mod mac;
mod metadata;
mod netns;
mod pair;
mod pending;
mod result;
mod shaping;
mod version;
mod wiring;

use std::{env::split_paths, ffi::OsStr, time::Duration};

pub use call::Env;
pub use error::Error;
use netmanager_api::cni::{AttachmentKey, Request};
use serde_json::{Value, json};

use crate::{
    call::{Call, Command},
    client::NetManagerClient,
    config::Config,
    version::CniVersion,
};

/// Above the time for which a NetManager waits for its agent to name a pod.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(4);

/// The process's output and exit code.
#[derive(Debug, PartialEq, Eq)]
pub struct Answer {
    /// For the runtime.
    pub stdout: String,
    /// Human-readable log lines.
    pub log: Vec<String>,
    /// 0, or 1 for an error object on stdout.
    pub exit: u8,
}

/// Carries out one call.
#[must_use]
pub fn run(env: &Env, stdin: &[u8]) -> Answer {
    match carry_out(env, stdin) {
        Ok(answer) => Answer {
            stdout: answer.map_or_else(String::new, |json| format!("{json}\n")),
            log: Vec::new(),
            exit: 0,
        },
        Err(error) => failure(&error, stdin),
    }
}

/// The answer when stdin could not be read.
#[must_use]
pub fn unread(source: std::io::Error) -> Answer {
    failure(&Error::io("read the network configuration", source), &[])
}

/// Parses a call as [`run`] does, without executing it; returns the attachment that it names, if any.
///
/// # Errors
/// The error that the runtime would receive.
pub fn read(env: &Env, stdin: &[u8]) -> Result<Option<AttachmentKey>, Error> {
    let Some((command, call, config)) = understand(env, stdin)? else {
        return Ok(None);
    };
    if !matches!(command, Command::Add | Command::Check | Command::Del) {
        return Ok(None);
    }
    let ifname = config.interface(&call)?;
    config.mac(&call)?;
    config.instance(&call)?;
    if let Some(before) = &config.prev_result {
        // Neither may fail, whatever the previous plugin returned.
        result::has_interface(before, &ifname);
        result::expected(before, &ifname);
    }
    Ok(Some(config.key(&call, &ifname)))
}

/// The command, its call and its configuration; `None` for VERSION, which needs neither.
fn understand(env: &Env, stdin: &[u8]) -> Result<Option<(Command, Call, Config)>, Error> {
    let command = Command::of(env)?;
    if command == Command::Version {
        return Ok(None);
    }
    let call = Call::parse(command, env)?;
    let config = Config::parse(stdin)?;
    let (since, what) = match command {
        Command::Gc | Command::Status => (CniVersion::V1_1_0, command.name()),
        Command::Check => (CniVersion::V0_4_0, command.name()),
        _ => (CniVersion::V0_3_0, command.name()),
    };
    if config.version < since {
        return Err(Error::Version(format!(
            "cniVersion {:?} does not support {what}: it needs {:?} or later",
            config.version.name(),
            since.name()
        )));
    }
    Ok(Some((command, call, config)))
}

fn carry_out(env: &Env, stdin: &[u8]) -> Result<Option<Value>, Error> {
    let Some((command, call, mut config)) = understand(env, stdin)? else {
        return Ok(Some(version::answer(stdin)));
    };
    let (is_disabled, socket) = (is_disabled(env), config.socket.clone());
    let client = |timeout| NetManagerClient {
        socket: socket.clone(),
        deadline: tokio::time::Instant::now() + timeout,
    };
    if command == Command::Add && !is_disabled && config.lacks_annotations(&call) {
        let lookup = async { client(LOOKUP_TIMEOUT).lookup(call.pod()).await };
        if let Some(pod) = netns::runtime()?.block_on(lookup) {
            config.describe(&call, &pod);
        }
    }
    if !config.concerns(&call, command) || is_disabled {
        // Pass the previous plugins' result through.
        let empty = || json!({ "cniVersion": config.version.name() });
        let result = config.prev_result.map_or_else(empty, Value::Object);
        return Ok((command == Command::Add).then_some(result));
    }
    netns::runtime()?.block_on(async {
        let netmanager = client(command.patience());
        match command {
            Command::Add => attach::add(&call, config, &netmanager).await.map(Some),
            Command::Del => detach::del(&call, &config, &netmanager)
                .await
                .map(|()| None),
            Command::Check => attach::check(&call, &config, &netmanager)
                .await
                .map(|()| None),
            Command::Gc => detach::gc(&config, &netmanager).await.map(|()| None),
            Command::Status => status(&netmanager).await.map(|()| None),
            Command::Version => unreachable!("answered above"),
        }
    })
}

/// An uninstall leaves the plugin with this file, because cached lists and pods still name it.
fn is_disabled(env: &Env) -> bool {
    let mut folders = env
        .get(OsStr::new("CNI_PATH"))
        .into_iter()
        .flat_map(split_paths);
    folders.any(|it| it.join("weft-cni.disabled").exists())
}

/// STATUS: whether ADD would succeed now.
async fn status(netmanager: &NetManagerClient) -> Result<(), Error> {
    match netmanager.request(&Request::Status).await {
        Err(Error::Refused(refused)) if !matches!(refused.code, 50 | 51) => {
            Err(Error::NotAvailable(refused.message))
        }
        Err(Error::TryAgain(why) | Error::Protocol(why)) => Err(Error::NotAvailable(why)),
        answered => answered,
    }
}

/// The error object (CNI spec 1.1, section 5 "Error"), in the asked version where that is one of ours.
fn failure(error: &Error, stdin: &[u8]) -> Answer {
    let version = serde_json::from_slice::<Value>(stdin)
        .ok()
        .and_then(|config| CniVersion::asked(&config).ok())
        .unwrap_or(CniVersion::NEWEST);
    let mut object = json!({
        "cniVersion": version.name(),
        "code": error.code(),
        "msg": error.to_string(),
    });
    let details = error.details();
    if !details.is_empty() {
        object["details"] = details.into();
    }
    Answer {
        stdout: format!("{object}\n"),
        log: vec![error.to_string()],
        exit: 1,
    }
}
