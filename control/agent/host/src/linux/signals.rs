//! Instances begin with no signal ignored.
//!
//! An ignored signal stays ignored across exec, and `nohup` or a shell's `&` start the agent so: an instance would not receive its
//! `stopSignal`. A caught one is reset by exec. So the agent catches those that it ignores, and does nothing on them.

use std::{fs, io, thread};

use tokio::{
    runtime::Builder,
    signal::unix::{SignalKind, signal},
};

/// The standard signals that this process ignores.
fn ignored() -> io::Result<impl Iterator<Item = SignalKind>> {
    let status = fs::read_to_string("/proc/self/status")?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask =
        u64::from_str_radix(mask.unwrap_or_default().trim(), 16).map_err(io::Error::other)?;
    let numbers = (1..32).filter(move |number| mask >> (number - 1) & 1 == 1);
    Ok(numbers.map(SignalKind::from_raw))
}

/// Catches the ignored ones among the signals by which programs are stopped.
pub(crate) fn catch_ignored() -> io::Result<()> {
    let stops = [
        SignalKind::hangup(),
        SignalKind::interrupt(),
        SignalKind::quit(),
        SignalKind::terminate(),
        SignalKind::user_defined1(),
        SignalKind::user_defined2(),
    ];
    // tokio's handlers outlive their runtime, which must not end within another.
    let catching = thread::spawn(move || {
        let runtime = Builder::new_current_thread().enable_io().build()?;
        let _within = runtime.enter();
        ignored()?
            .filter(|kind| stops.contains(kind))
            .try_for_each(|kind| signal(kind).map(drop))
    });
    catching.join().expect("it returns its errors")
}

#[cfg(test)]
mod tests {
    use std::{env, os::unix::process::ExitStatusExt, process::Command};

    #[test]
    fn a_child_receives_a_signal_that_the_agent_was_started_to_ignore() {
        let child = || {
            Command::new("sh")
                .args(["-c", "kill -HUP $$"])
                .status()
                .unwrap()
        };
        if env::var_os("WEFT_TEST_NOHUP").is_some() {
            assert!(child().success());
            super::catch_ignored().unwrap();
            return assert_eq!(child().signal(), Some(1));
        }
        let mut again = Command::new("nohup");
        again
            .arg(env::current_exe().unwrap())
            .arg("a_child_receives_a_signal");
        let output = again.env("WEFT_TEST_NOHUP", "1").output().unwrap();
        assert!(
            String::from_utf8_lossy(&output.stdout).contains("1 passed"),
            "{output:?}"
        );
    }
}
