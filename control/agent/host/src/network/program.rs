//! Runs the host's firewall programs in the calling thread's network namespace.

use std::{env, io, path::PathBuf, process::Stdio, time::Duration};

use tokio::{io::AsyncWriteExt, process::Command};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Searches `PATH`, then the directories that a user's `PATH` often lacks.
pub(super) fn find(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let dirs = env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    dirs.map(|dir| dir.join(name)).find(|file| file.is_file())
}

/// Returns the standard output. An error has the first line of the standard error.
pub(super) async fn run(name: &str, args: &[&str], input: &str) -> io::Result<String> {
    let failed = |why: &dyn std::fmt::Display| {
        io::Error::other(format!("`{name} {}` failed: {why}", args.join(" ")))
    };
    let program = find(name).ok_or_else(|| failed(&"it is not installed"))?;
    let mut child = Command::new(program)
        .args(args)
        .env("LC_ALL", "C")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| failed(&error))?;
    let mut stdin = child.stdin.take().expect("stdin is piped");
    let feed = async move {
        // A program that ends without reading says why.
        let _ = stdin.write_all(input.as_bytes()).await;
    };
    let finished = async { tokio::join!(feed, child.wait_with_output()).1 };
    let output = tokio::time::timeout(TIMEOUT, finished).await;
    let output = output.map_err(|_| failed(&"it did not end in time"))??;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        let first = errors.lines().find(|line| !line.starts_with('#'));
        return Err(failed(&first.unwrap_or(&output.status.to_string())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs an nftables script, outside any async runtime.
pub(crate) fn run_nft(script: &str) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(run("nft", &["-f", "-"], script)).map(drop)
}
