//! Freezes an instance. A process of its own thaws it, so that this happens in time even if the agent dies.

use std::{
    fs, io,
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Child, Command, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use super::{Cgroups, Kind, make_dir};
use crate::error::with_path;

const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Waits `$1` seconds or for the end of its input, and thaws the group `$2`. Under v1 that was made for the purpose.
const THAW: &str = r#"trap '' TERM INT HUP; timeout -s KILL "$1" cat; cd "$2" || exit
if [ -e cgroup.freeze ]; then echo 0 >cgroup.freeze; exit; fi
echo THAWED >freezer.state
for try in 1 2 3; do for pid in $(cat cgroup.procs); do echo $pid >../cgroup.procs; done; rmdir "$2" && exit; done"#;

/// Thaws when it is dropped.
#[derive(Debug)]
pub(crate) struct Frozen {
    dir: PathBuf,
    watchdog: Child,
}

impl Cgroups {
    /// Freezes an instance for at most `limit`.
    pub(crate) fn freeze(&self, name: &str, limit: Duration) -> io::Result<Frozen> {
        let hierarchy = self
            .hierarchies
            .first()
            .ok_or_else(|| io::Error::other("no cgroups are mounted"))?;
        let (own, deadline) = (self.dir(hierarchy, name), Instant::now() + limit);
        let dir = match hierarchy.kind {
            Kind::V2 => own.clone(),
            _ => hierarchy
                .root
                .with_file_name("freezer")
                .join(format!("{}-{name}", self.prefix)),
        };
        own.metadata().map_err(|_| {
            let root = hierarchy.root.display();
            io::Error::other(format!(
                "it has none: make {root} writable, and restart the service"
            ))
        })?;
        make_dir(&dir).map_err(with_path("make", &dir))?;
        let watchdog = Command::new("sh")
            .args(["-c", THAW, "thaw", &limit.as_secs().to_string()])
            .arg(&dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
        self.keep(watchdog.id());
        let frozen = Frozen { dir, watchdog };
        match hierarchy.kind {
            Kind::V2 => fs::write(frozen.dir.join("cgroup.freeze"), "1")?,
            _ => fs::write(frozen.dir.join("freezer.state"), "FROZEN")?,
        }
        while Instant::now() < deadline {
            let inside = fs::read_to_string(frozen.dir.join("cgroup.procs"))?;
            let all = fs::read_to_string(own.join("cgroup.procs"))?;
            let outside = Vec::from_iter(
                all.lines()
                    .filter(|pid| !inside.lines().any(|it| it == *pid)),
            );
            if outside.is_empty() && frozen.holds() {
                return Ok(frozen);
            }
            for pid in outside {
                // It may have ended.
                let _ = fs::write(frozen.dir.join("cgroup.procs"), pid);
            }
            sleep(POLL_INTERVAL);
        }
        Err(io::ErrorKind::TimedOut.into())
    }
}

impl Frozen {
    /// False once the limit has passed.
    pub(crate) fn holds(&self) -> bool {
        let has =
            |file, text| fs::read_to_string(self.dir.join(file)).is_ok_and(|it| it.contains(text));
        has("cgroup.events", "frozen 1") || has("freezer.state", "FROZEN")
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        // This closes its input first.
        let _ = self.watchdog.wait();
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    #[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
    fn a_frozen_instance_thaws_at_the_limit_without_the_agent() {
        for root in ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"]
            .map(Path::new)
            .into_iter()
            .filter(|it| it.exists())
        {
            let cgroups = Cgroups::find(root, tempfile::tempdir().unwrap().path());
            let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
            for group in cgroups.make("frozen", Default::default(), Default::default()) {
                fs::write(group.dir.join("cgroup.procs"), child.id().to_string()).unwrap();
            }
            let (start, limit) = (Instant::now(), Duration::from_secs(2));
            let frozen = cgroups.freeze("frozen", limit).unwrap();
            assert!(child.wait().unwrap().success() && start.elapsed() >= limit && !frozen.holds());
            drop(frozen);
            cgroups.remove("frozen").unwrap();
        }
    }
}
