//! Logins from Docker's credential helpers, for registries whose passwords expire.

use std::{
    io::{self, Read, Write},
    process::{Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use serde::Deserialize;

use crate::{
    reference::{DOCKER_HUB, canonical_registry},
    request::{DOCKER_HUB_KEY, Login},
    settings::Settings,
};

const MAX_ANSWER_BYTES: u64 = 64 << 10;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Answer {
    username: String,
    secret: String,
}

/// The login of the registry's helper, if it has one. The error quotes no answer that might hold a secret.
pub(super) fn login(settings: &Settings, registry: &str) -> Result<Option<Login>, String> {
    let mut helpers = settings.credential_helpers.iter();
    let Some((_, name)) = helpers.find(|(key, _)| canonical_registry(key) == registry) else {
        return Ok(None);
    };
    let program = format!("docker-credential-{name}");
    let timeout = Duration::from_secs(settings.timeout_seconds.into());
    let ask = |server| ask(&program, server, timeout);
    let answer = match registry {
        // Docker stores this login under a URL, and Podman under the name.
        DOCKER_HUB => ask(DOCKER_HUB_KEY).or_else(|_| ask(registry)),
        _ => ask(registry),
    };
    let answer = answer.map_err(|error| format!("{program} gave no login ({error})"))?;
    Ok(Some(Login {
        secret_name: format!("from {program}"),
        user: answer.username,
        password: answer.secret,
        is_of_host: true,
    }))
}

fn ask(program: &str, registry: &str, timeout: Duration) -> io::Result<Answer> {
    let mut child = Command::new(program)
        .arg("get")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    // A helper that ends without reading has no answer either.
    let _ = child
        .stdin
        .take()
        .map(|mut it| it.write_all(registry.as_bytes()));
    let output = child.stdout.take().expect("standard output is piped");
    let (sender, answered) = mpsc::channel();
    thread::spawn(move || sender.send(serde_json::from_reader(output.take(MAX_ANSWER_BYTES))));
    let answer = answered.recv_timeout(timeout);
    child.kill().and_then(|()| child.wait())?;
    let answer = answer.map_err(|_| io::ErrorKind::TimedOut)?;
    // docker-credential-pass answers with empty fields for a server that it does not know.
    let answer = answer.ok().filter(|it: &Answer| !it.secret.is_empty());
    answer.ok_or_else(|| io::Error::other("its answer has no Username and Secret: run it by hand"))
}
