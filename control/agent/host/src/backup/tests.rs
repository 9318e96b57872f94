//! Backups and restores against a restic whose answers the tests write.

use std::{
    ffi::OsStr,
    os::unix::fs::{MetadataExt, PermissionsExt, chown},
    path::PathBuf,
};

use control_model::{goal::Backup, mover::RestoreContext, secret::Value};
use tempfile::TempDir;

use super::{restore::restore, *};

/// As 0.3.0 writes them.
const OLD_RECORD: &str =
    r#"{"lineage":"l","generation":0,"status":{"taken_s":1000,"failure":null,"request":4}}"#;
const OLD: &str =
    r#"{"time":"1970-01-01T00:16:40Z","hostname":"l.0","tags":["complete"],"id":"old"}"#;
const OLD_FILES: &str = r#"[{"matches":[{"path":"/a.b.c.0/.data.backup"}],"snapshot":"old"}]"#;
const NEW: &str = r#"{"time":"1970-01-01T00:00:01Z","hostname":"l.0","id":"new",
    "tags":["sequence=1","after=1000","volume=a.b.c.0/data","complete"]}"#;

static NEVER: AtomicBool = AtomicBool::new(false);

/// A volume that 0.3.0 has backed up once.
struct Host {
    dir: TempDir,
    staging: PathBuf,
    order: BackupOrder,
}

impl Host {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let volume = VolumeId::of(&"a/b/c#0".parse().unwrap(), &"data".parse().unwrap());
        let (staging, repository) = (dir.path().join("staging"), dir.path().join("a/b/c/0"));
        for made in [
            &repository,
            &staging.join(volume.path()),
            &dir.path().join(volume.path()),
        ] {
            fs::create_dir_all(made).unwrap();
        }
        fs::write(dir.path().join(volume.record_path("backup")), OLD_RECORD).unwrap();
        let order = BackupOrder {
            policy: Backup {
                every_s: 60,
                keep: 1,
                repository: repository.to_string_lossy().into_owned(),
                secret: "restic".parse().unwrap(),
            },
            secret: None,
            volumes: vec![volume],
            request: 4,
            keeps: Vec::new(),
            claims: Default::default(),
            other_repositories: Vec::new(),
        };
        let host = Self {
            dir,
            staging,
            order,
        };
        host.answer("snapshots", &format!("[{OLD}]"));
        host.answer("find", OLD_FILES);
        host.answer("cat", r#"{"id":"first"}"#);
        host.answer("backup", r#"{"snapshot_id":"untagged"}"#);
        host
    }

    fn file(&self, name: &str) -> PathBuf {
        Path::new(&self.order.policy.repository).join(name)
    }

    fn script(&self, command: &str, script: &str) {
        fs::write(self.file(command), script).unwrap();
    }

    fn answer(&self, command: &str, output: &str) {
        self.script(command, &format!("echo '{}'", output.replace('\n', "")));
    }

    fn calls(&self, command: &str) -> Vec<String> {
        let calls = fs::read_to_string(self.file("calls")).unwrap();
        calls
            .lines()
            .filter(|it| it.starts_with(command))
            .map(str::to_owned)
            .collect()
    }

    fn restic(&self) -> Restic<'_> {
        let (secret, scratch) = (
            Value::new(b"RESTIC_PASSWORD=a"),
            self.dir.path().join("scratch"),
        );
        let dirs = (self.staging.as_path(), scratch.as_path());
        let mut restic = Restic::new(&self.order.policy.repository, &secret, dirs, &NEVER).unwrap();
        restic.program = OsStr::new(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/src/backup/fake-restic.sh"
        ));
        restic.is_unconfined = true;
        restic
    }

    fn records(&self) -> Vec<(VolumeId, BackupRecord)> {
        read_records(self.dir.path(), &self.order)
    }

    fn open(&self) -> io::Result<Writer<'_>> {
        let writer = Writer::open(&self.restic(), &self.order, &self.records())?;
        writer.record.write(self.dir.path(), &self.order.volumes)?;
        Ok(writer)
    }

    fn restore(&self, context: &RestoreContext) -> io::Result<String> {
        restore(
            &self.restic(),
            ("latest", context),
            &self.order.volumes,
            |_| {},
        )
    }
}

fn failure<T>(outcome: io::Result<T>) -> String {
    outcome.err().expect("it must fail").to_string()
}

#[test]
fn the_record_and_repository_of_0_3_0_go_on_as_one_line() {
    let host = Host::new();
    assert!(!is_due(&host.records()[0].1, &host.order, 1_059));
    assert!(is_due(&host.records()[0].1, &host.order, 1_060));
    let writer = host.open().unwrap();
    host.answer("snapshots", &format!("[{NEW},{OLD}]"));
    let history = writer.save().unwrap();
    assert!(
        host.calls("backup")[0]
            .ends_with("--tag=sequence=1 --tag=after=1000 --tag=volume=a.b.c.0/data --host=l.0")
    );
    assert!(failure(writer.prune(&history)).contains("has left backup old"));
    assert_eq!(host.calls("forget"), ["forget --quiet --prune old"]);
}

#[test]
fn a_backup_that_the_repository_does_not_list_has_failed() {
    let host = Host::new();
    assert!(failure(host.open().unwrap().save()).contains("does not list the new backup"));
}

#[test]
fn a_repository_that_is_gone_or_replaced_is_not_made_anew() {
    let host = Host::new();
    let is_refused = || failure(host.open()).contains("has the earlier backups");
    host.script("snapshots", "exit 1");
    assert!(is_refused());
    host.answer("snapshots", &format!("[{OLD}]"));
    host.open().unwrap();
    host.script("snapshots", "exit 1");
    assert!(is_refused());
    host.answer("snapshots", &format!("[{OLD}]"));
    host.answer("cat", r#"{"id":"second"}"#);
    assert!(is_refused() && host.calls("init").is_empty());
    host.answer("snapshots", "[]");
    assert_eq!(host.open().unwrap().record.repository_id, "second");
}

#[test]
fn a_new_owner_finds_the_repository_that_another_sharer_began() {
    let (mut host, first) = (Host::new(), Host::new());
    host.answer("snapshots", "[]");
    host.order.other_repositories = vec![first.order.policy.repository.clone()];
    assert_eq!(
        host.open().unwrap().record.repository(),
        first.order.policy.repository
    );
}

#[test]
fn a_backup_waits_for_a_readers_lock() {
    let host = Host::new();
    let writer = host.open().unwrap();
    host.answer("snapshots", &format!("[{NEW}]"));
    host.script(
        "check",
        r#"rm "$0"; echo repository is already locked by PID 1 >&2; exit 1"#,
    );
    writer.save().unwrap();
    assert_eq!(host.calls("check").len(), 2);
}

#[test]
fn a_backup_that_waits_for_a_lock_says_so_and_leaves_its_request_open() {
    let mut host = Host::new();
    host.order.request += 1;
    let locked = r#"[ "$(grep -c ^check "$(dirname "$0")/calls")" -gt 2 ] || { echo repository is already locked by PID 1 >&2; exit 1; }"#;
    host.script("check", locked);
    let backup = super::Backup {
        root: host.dir.path(),
        order: &host.order,
        is_cancelled: &NEVER,
    };
    let stage = || {
        host.answer("snapshots", &format!("[{NEW}]"));
        Ok(1)
    };
    backup
        .write(&host.restic(), &host.records(), stage)
        .unwrap();
    let status = host.records().remove(0).1.status;
    assert!(status.failure.unwrap().contains("locked by PID 1"));
    assert_eq!(status.request, 4);
}

#[test]
fn a_restore_that_does_not_fit_writes_nothing() {
    let host = Host::new();
    host.answer("stats", &format!(r#"{{"total_size":{}}}"#, u64::MAX));
    assert!(failure(host.restore(&RestoreContext::default())).contains("the disk has room for"));
    assert_eq!(host.calls("restore"), ["restore --help"]);
}

#[test]
fn a_restored_copy_has_its_holes_and_a_new_line_and_starts_no_backup() {
    let host = Host::new();
    let drill = OLD.replace("l.0", "l.1").replace("old", "drill");
    host.answer("snapshots", &format!("[{OLD},{drill}]"));
    host.answer("stats", r#"{"total_size":1}"#);
    host.script(
        "restore",
        r#"[ "$2" = --help ] || { mkdir -p "$5/a.b.c.0/data"; head -c 4M /dev/zero >"$5/a.b.c.0/data/file"; }"#,
    );
    let mut context = RestoreContext {
        request: host.order.request,
        ..RestoreContext::default()
    };
    let summary = host.restore(&context).unwrap();
    assert!(
        summary.starts_with("backup drill") && summary.ends_with("old of line l.0"),
        "{summary}"
    );
    context.line.name = "l.0".to_owned();
    let summary = host.restore(&context).unwrap();
    assert!(
        summary.starts_with("backup old") && summary.ends_with("drill of line l.1"),
        "{summary}"
    );
    let volume = &host.order.volumes[0];
    let record = BackupRecord::read(&host.staging, volume).unwrap();
    assert!(record.generation > 1 && !is_due(&record, &host.order, now_s()));
    assert!(
        weft_volume::survey(&host.staging.join(volume.path()))
            .unwrap()
            .size
            .bytes
            < 1 << 20
    );
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn restic_sees_and_changes_only_its_folders() {
    let host = Host::new();
    let (marker, target) = (host.dir.path().join("marker"), host.staging.join("target"));
    fs::write(&marker, "").unwrap();
    fs::create_dir(&target).unwrap();
    let mut restic = host.restic();
    restic.is_unconfined = false;
    let script = format!(
        r#"for it in {} /proc/self /sys/kernel /etc/shadow /etc/resolv.conf a.b.c.0; do [ -e $it ] && echo sees $it; done
        for it in / /usr/lib . target; do [ -w $it ] && echo writes $it; done
        [ -w "$RESTIC_REPOSITORY" ] && echo writes repository
        cd "$TMPDIR"; touch own; chown 7 own && echo owns; mknod null c 1 3 && echo makes devices; rm -f own null"#,
        marker.display()
    );
    host.script("look", &script);
    let look = |restic: &Restic<'_>, args| restic.run(args, RETRY_DELAY).unwrap();
    let seen = "sees /etc/resolv.conf\nsees a.b.c.0\n";
    assert_eq!(
        look(&restic, &["look"]),
        format!("{seen}writes repository\n")
    );
    restic.target = Some(&target);
    let restoring = look(&restic, &["look", "--no-lock"]);
    assert_eq!(restoring, format!("{seen}writes target\nowns\n"));
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn the_real_restic_keeps_owners_modes_and_capabilities_in_its_sandbox() {
    /// `cap_net_raw=ep`.
    const CAPABILITY: [u8; 20] = *b"\x01\0\0\x02\0\x20\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
    let host = Host::new();
    let volume = &host.order.volumes[0];
    fs::remove_dir_all(host.dir.path().join("a")).unwrap();
    let dir = host.staging.join(volume.path());
    let file = dir.join("file");
    fs::write(&file, "data").unwrap();
    for (path, mode) in [(&file, 0o6710), (&dir, 0o700)] {
        chown(path, Some(70), Some(71)).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }
    let no_flags = rustix::fs::XattrFlags::empty();
    rustix::fs::setxattr(&file, "security.capability", &CAPABILITY, no_flags).unwrap();
    let before = weft_volume::survey(&dir).unwrap().digest;
    let mut restic = host.restic();
    (restic.program, restic.is_unconfined) = (OsStr::new("restic"), false);
    let records = [(volume.clone(), BackupRecord::default())];
    let writer = Writer::open(&restic, &host.order, &records).unwrap();
    writer.save().unwrap();
    fs::remove_dir_all(&dir).unwrap();
    let wanted = ("latest", &RestoreContext::default());
    restore(&restic, wanted, &host.order.volumes, |_| {}).unwrap();
    let restored = file.metadata().unwrap();
    assert_eq!((restored.uid(), restored.mode() & 0o7777), (70, 0o6710));
    assert_eq!(weft_volume::survey(&dir).unwrap().digest, before);
}
