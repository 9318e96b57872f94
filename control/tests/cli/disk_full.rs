//! A lead on a filling disk refuses changes before the disk is full. If a write still fails, it exits, and resumes once
//! there is space.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Output, Stdio},
    time::Duration,
};

use serde_json::Value;
use tempfile::TempDir;
use weft_rig::{command::Process, leads::LeadGroup};
use weft_testkit::wait::retry;

const LIMIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const MI: u64 = 1 << 20;
/// More goals of [`LARGE`] than fit.
const MANY: u32 = 1_000;
/// Bytes.
const LARGE: usize = 200_000;

/// A file system in a mount namespace of its own; both are gone with it.
struct Disk {
    holder: Process,
    place: PathBuf,
}

impl Disk {
    fn new(place: &Path, size: u64) -> Self {
        let mount = format!("mount -t tmpfs -o size={size} none \"$0\" && echo ready && exec cat");
        let mut holder = Command::new("unshare")
            .args(["--mount", "--propagation", "private", "--", "sh", "-c"])
            .arg(mount)
            .arg(place)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map(Process)
            .unwrap();
        let mut line = String::new();
        let mut reader = BufReader::new(holder.stdout.take().unwrap());
        reader.read_line(&mut line).unwrap();
        assert_eq!(line, "ready\n", "it takes root to mount");
        let place = place.to_owned();
        Self { holder, place }
    }

    /// A file of it, as it is seen from outside.
    fn file(&self, name: &str) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.holder.id()));
        let place = self.place.strip_prefix("/").unwrap();
        root.join(place).join(name)
    }

    /// Occupies `bytes`, or all free space, replacing any earlier filler.
    fn take(&self, bytes: Option<u64>) {
        // Emptying the file first would show the lead a free disk for a moment.
        let file = File::options()
            .create(true)
            .append(true)
            .open(self.file("filler"));
        let (mut file, wanted) = (file.unwrap(), bytes.unwrap_or(u64::MAX));
        let kept = file.metadata().unwrap().len().min(wanted);
        file.set_len(kept).unwrap();
        let page = [1; 4096];
        let mut left = wanted - kept;
        while left > 0 {
            let part = usize::try_from(left).unwrap_or(usize::MAX).min(page.len());
            match file.write(&page[..part]) {
                Ok(written) => left -= u64::try_from(written).unwrap(),
                Err(error) if bytes.is_some() => panic!("{error}"),
                Err(_) => return,
            }
        }
    }
}

/// A lead of its own, with its data on a [`Disk`].
struct Lead {
    disk: Disk,
    group: LeadGroup<TempDir>,
}

impl Lead {
    fn new(size: u64) -> Self {
        let mut group = crate::founded(1);
        let place = group.path("disk");
        fs::create_dir(&place).unwrap();
        let (disk, lead) = (Disk::new(&place, size), &mut group.members[0]);
        let mount = format!("--mount=/proc/{}/ns/mnt", disk.holder.id());
        lead.launcher
            .splice(..0, ["nsenter", &mount, "--"].map(str::to_owned));
        lead.data = place.join("data");
        Self { disk, group }
    }

    fn start(&mut self, reserve: &str) {
        let mut options = self.group.founding();
        options.push(format!("--disk-reserve={reserve}"));
        self.group.start_lead(0, &options).unwrap();
    }

    fn ended(&mut self) -> Option<ExitStatus> {
        self.group.ended(0).unwrap()
    }

    fn ask(&self, arguments: &[&str]) -> Output {
        self.group.command(arguments).output().unwrap()
    }

    fn apply(&self, name: &str, size: usize) -> Result<(), String> {
        let half = "x".repeat(size / 2);
        let goal = format!(
            "apiVersion: weft.dev/v1alpha1\nkind: MeshApplication\nmetadata: {{ name: {name} }}\n\
             spec: {{ services: [{{ name: web, command: [/bin/true, {half}x, {half}x] }}] }}\n"
        );
        fs::write(self.group.path("goal.yaml"), goal).unwrap();
        let output = self.ask(&["apply", "-f", "goal.yaml"]);
        match output.status.success() {
            true => Ok(()),
            false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
        }
    }

    /// The applications, by a read that waits for the leader.
    fn applications(&self) -> Option<Vec<String>> {
        let output = self.ask(&["get", "applications", "-o", "json"]);
        let list: Value = serde_json::from_slice(&output.stdout).ok()?;
        let names = list["items"].as_array()?.iter();
        Some(
            names
                .map(|it| it["name"].as_str().unwrap().to_owned())
                .collect(),
        )
    }

    /// The disk status that it reports.
    fn disk(&self) -> Option<(u64, bool)> {
        let output = self.ask(&["lead", "list", "-o", "json"]);
        let list: Value = serde_json::from_slice(&output.stdout).ok()?;
        let disk = &list["items"][0]["disk"];
        Some((disk["free_bytes"].as_u64()?, disk["is_short"].as_bool()?))
    }
}

#[track_caller]
fn wait_for<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let attempt = || look().ok_or(format!("still waiting for {what}"));
    retry(LIMIT, POLL_INTERVAL, attempt)
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn below_the_reserve_changes_are_refused_and_reads_are_answered() {
    let mut lead = Lead::new(64 * MI);
    lead.start("8Mi");
    wait_for("a change", || lead.apply("one", 0).ok());
    let (free, _) = wait_for("its disk", || lead.disk());
    lead.disk.take(Some(free - 4 * MI));
    wait_for("it to be short", || lead.disk().filter(|(_, short)| *short));
    let refused = wait_for("a refusal", || lead.apply("two", 0).err());
    assert!(refused.contains("changes are refused"), "{refused}");
    assert!(
        refused.contains("a has") && refused.contains("8Mi"),
        "{refused}"
    );
    assert_eq!(lead.applications().unwrap(), ["default/one"]);

    // A little more than the reserve is not enough.
    lead.disk.take(Some(free - 9 * MI));
    wait_for("it to see that", || {
        lead.disk().filter(|(free, _)| *free > 8 * MI)
    });
    lead.apply("two", 0).unwrap_err();
    lead.disk.take(Some(0));
    wait_for("a change", || lead.apply("two", 0).ok());
    assert_eq!(lead.applications().unwrap(), ["default/one", "default/two"]);
    assert_eq!(lead.ended(), None);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_lead_whose_disk_is_full_ends_and_goes_on_where_it_stopped_once_there_is_room() {
    let mut lead = Lead::new(64 * MI);
    lead.start("0Mi");
    wait_for("a change", || lead.apply("one", 0).ok());
    lead.disk.take(None);
    let mut acknowledged = vec!["default/one".to_owned()];
    for number in 0..MANY {
        let name = format!("large-{number}");
        match lead.apply(&name, LARGE) {
            Ok(()) => acknowledged.push(format!("default/{name}")),
            Err(_) => break,
        }
    }
    let status = wait_for("it to end", || lead.ended());
    let log = lead.group.log(0);
    println!("{} acknowledged\n{log}", acknowledged.len());
    assert_eq!(status.code(), Some(1), "{log}");
    let data = lead.group.members[0].data.display().to_string();
    for part in ["the disk is full", &data, "--data", "restart the lead"] {
        assert!(log.contains(part), "{part} is not in {log}");
    }
    assert!(!log.contains("panicked"), "{log}");

    // A lead started meanwhile must not need repeated restarts.
    lead.start("8Mi");
    wait_for("it to say so", || {
        lead.group.log(0)[log.len()..]
            .contains("not enough disk space to start")
            .then_some(())
    });
    assert_eq!(lead.ended(), None);
    lead.disk.take(Some(0));
    let now = wait_for("it to serve", || lead.applications());
    for name in acknowledged {
        assert!(now.contains(&name), "{name} is lost: {now:?}");
    }
    wait_for("a change", || lead.apply("two", 0).ok());
}
