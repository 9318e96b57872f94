//! A request that outlasts the drain period of its server.

use std::{
    fs::{self, File},
    process::Stdio,
};

use anyhow::{Context, Result, ensure};
use weft_rig::wait::wait;

use super::{
    START,
    catalog::{Goal, NGINX, Packaging},
    users::USER,
};
use crate::demo::{
    mesh::{Mesh, text, vip},
    report::Report,
};

/// Sends a request's headers slowly, until three seconds after the file $2 is gone, and prints the answer.
const SLOW_REQUEST: &str = r#"
exec 3<>"/dev/tcp/$1/80"
send() { printf '%s\r\n' "$1" >&3; sleep 0.5; }
send 'GET / HTTP/1.0'
echo sent >"$2"
while [ -e "$2" ]; do send 'Slow: yes'; done
for line in 1 2 3 4 5 6; do send 'Slow: yes'; done
send ''
cat <&3
"#;

pub(super) fn show(mesh: &Mesh, report: &Report, packaging: Packaging) -> Result<()> {
    report.step("nginx is restarted during a slow request");
    let address = vip(&mesh.get("services")?, NGINX.service, "balanced", 4)?.to_string();
    let going = mesh.dir().join("request.going");
    File::create(&going).context("failed to make the client's file")?;
    let path = going.display().to_string();
    let script = ["timeout", "120", "bash", "-ec", SLOW_REQUEST, "bash"];
    let client = mesh
        .command(USER, &[&script[..], &[&address, &path]].concat())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("failed to start the slow client")?;
    wait("the request has begun", START, || {
        ensure!(fs::metadata(&going)?.len() > 0, "it is not connected");
        Ok(())
    })?;
    mesh.cli(&["restart", NGINX.service])?;
    wait("the old instance is stopping", START, || {
        let bindings = mesh.get("bindings")?;
        let mut stopping = bindings.iter().filter(|it| text(it, "state") == "stopping");
        ensure!(stopping.any(|it| it["slot"] == NGINX.slot()), "none is");
        Ok(())
    })?;
    fs::remove_file(&going).context("failed to end the request")?;
    let output = client.wait_with_output()?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    report.claim(
        "nginx: the old instance answers it after its stop signal",
        match stdout.starts_with("HTTP/1.1 200") {
            true => Ok(""),
            false => Err(format!(
                "the client got {stdout:?} and ended with {}: {}",
                output.status,
                String::from_utf8_lossy(&output.stderr).trim()
            )),
        },
    );
    Goal::read(&NGINX, packaging, mesh)?.rolled_out(mesh)?;
    mesh.settled(START).map(drop)
}
