use super::*;

const DAY_S: u64 = 86_400;

fn volume(name: &str) -> VolumeId {
    VolumeId::of(&"a/b/c#0".parse().unwrap(), &name.parse().unwrap())
}

/// A repository, and the time that its writers' clocks show.
#[derive(Default)]
struct Repository {
    snapshots: Vec<Snapshot>,
    now_s: u64,
    count: u32,
}

impl Repository {
    fn history(&self) -> History {
        History::new(self.snapshots.clone())
    }

    fn add(&mut self, snapshot: Snapshot) {
        (self.count, self.now_s) = (self.count + 1, self.now_s + 1);
        self.snapshots.push(Snapshot {
            id: self.count.to_string(),
            taken_s: self.now_s,
            is_complete: true,
            ..snapshot
        });
    }

    fn add_as_0_3_0(&mut self, line: &str) {
        self.add(Snapshot {
            line: line.to_owned(),
            volumes: [volume("data")].into(),
            ..Snapshot::default()
        });
    }

    fn back_up(&mut self, record: &mut BackupRecord, keep: &[(&str, u32)]) {
        let keep = BTreeMap::from_iter(keep.iter().map(|it| (volume(it.0), it.1)));
        let records = Vec::from_iter(keep.keys().map(|it| (it.clone(), record.clone())));
        let history = self.history();
        *record = history.next_record(&records, self.count.into()).unwrap();
        self.add(Snapshot {
            line: record.line_name(),
            sequence: Some(record.sequence),
            after_s: history.after_s(),
            volumes: keep.keys().cloned().collect(),
            ..Snapshot::default()
        });
        let history = self.history();
        let expired = history.expired(&record.line_name(), &keep);
        self.snapshots
            .retain(|it| !expired.contains(&it.id.as_str()));
    }

    fn back_up_times(&mut self, times: usize, record: &mut BackupRecord, keep: &[(&str, u32)]) {
        (0..times).for_each(|_| self.back_up(record, keep));
    }

    fn restored(&self, from: &BackupRecord, random: u64) -> BackupRecord {
        BackupRecord {
            generation: self.history().new_generation(0, random),
            ..from.clone()
        }
    }

    /// Oldest first.
    fn ids(&self) -> String {
        Vec::from_iter(self.history().0.into_iter().map(|it| it.id)).join(" ")
    }

    fn latest_for(&self, record: &BackupRecord, previous: &str) -> Option<String> {
        let line = BackupLine {
            name: record.line_name(),
            previous: previous.to_owned(),
            ..BackupLine::default()
        };
        self.history().latest_for(&line).map(|it| it.id.clone())
    }
}

const TWO: &[(&str, u32)] = &[("data", 2)];

fn with_two_backups() -> (Repository, BackupRecord) {
    let (mut repository, mut record) = (Repository::default(), BackupRecord::default());
    repository.back_up_times(2, &mut record, TWO);
    (repository, record)
}

#[test]
fn restored_copies_and_their_original_neither_prune_nor_block_each_other() {
    let (mut repository, mut original) = with_two_backups();
    let [mut drill, mut other] = [1, 2].map(|it| repository.restored(&original, it));
    assert_eq!(repository.latest_for(&drill, "2").unwrap(), "2");
    repository.back_up_times(3, &mut drill, TWO);
    repository.back_up(&mut other, TWO);
    assert_eq!(repository.ids(), "1 2 4 5 6");
    assert_eq!(repository.latest_for(&original, "").unwrap(), "2");
    repository.back_up(&mut original, TWO);
    assert_eq!(repository.ids(), "2 4 5 6 7");
    assert_eq!(repository.latest_for(&drill, "2").unwrap(), "5");
    assert!(
        repository
            .history()
            .ends()
            .iter()
            .map(|it| &it.id)
            .eq(["7", "6", "5"])
    );
}

#[test]
fn an_older_copy_of_the_same_line_starts_its_own() {
    let (mut repository, mut moved) = with_two_backups();
    let mut left_behind = moved.clone();
    repository.back_up(&mut moved, TWO);
    repository.back_up_times(3, &mut left_behind, TWO);
    assert_eq!(repository.ids(), "2 3 5 6");
}

#[test]
fn a_clock_that_was_ahead_displaces_no_later_backup() {
    let (mut repository, mut record) = (Repository::default(), BackupRecord::default());
    repository.now_s = 30 * DAY_S;
    repository.back_up_times(2, &mut record, TWO);
    repository.now_s = 0;
    repository.back_up(&mut record, TWO);
    assert_eq!(repository.ids(), "2 3");
}

#[test]
fn each_volume_has_its_own_number_of_backups_and_keeps_them_while_it_is_not_mounted() {
    let (mut repository, mut record) = (Repository::default(), BackupRecord::default());
    repository.back_up_times(4, &mut record, &[("data", 1), ("photos", 3)]);
    assert_eq!(repository.ids(), "2 3 4");
    repository.back_up_times(3, &mut record, &[("data", 1)]);
    assert_eq!(repository.ids(), "2 3 4 7");
    let history = repository.history();
    let has_photos = |it: &Snapshot| it.volumes.contains(&volume("photos"));
    assert_eq!(
        history.last_with(&history.0[3], has_photos).unwrap().id,
        "4"
    );
    repository.back_up(&mut record, &[("data", 1), ("photos", 3)]);
    assert_eq!(repository.ids(), "3 4 8");
}

#[test]
fn data_that_started_empty_displaces_nothing() {
    let (repository, record) = with_two_backups();
    let (history, empty) = (
        repository.history(),
        (volume("data"), BackupRecord::default()),
    );
    assert_eq!(
        history
            .next_record(std::slice::from_ref(&empty), 9)
            .unwrap_err()
            .id,
        "2"
    );
    let beside_old = history
        .next_record(&[empty, (volume("logs"), record.clone())], 9)
        .unwrap();
    assert_ne!(beside_old.line_name(), record.line_name());
}

#[test]
fn an_unfinished_snapshot_is_no_backup_and_goes_with_the_next() {
    let (mut repository, mut record) = with_two_backups();
    repository.snapshots[1].is_complete = false;
    assert_eq!(repository.latest_for(&record, "").unwrap(), "1");
    repository.back_up(&mut record, TWO);
    assert_eq!(repository.ids(), "1 3");
}

#[test]
fn backups_of_0_3_0_come_before_and_after_numbered_ones_as_they_were_written() {
    let mut repository = Repository::default();
    let mut record = BackupRecord {
        lineage: "l".to_owned(),
        generation: 1,
        ..BackupRecord::default()
    };
    for line in ["l.0", "l.1", "l.1"] {
        repository.add_as_0_3_0(line);
    }
    repository.now_s = 0;
    repository.back_up(&mut record, TWO);
    assert_eq!(repository.ids(), "1 3 4");
    repository.now_s = DAY_S;
    repository.add_as_0_3_0("l.1");
    assert_eq!(repository.latest_for(&record, "").unwrap(), "5");
}

#[test]
fn a_claim_is_found_in_the_directory_that_another_mesh_gave_it() {
    let claims = |name| BTreeMap::from([("site".parse().unwrap(), volume(name))]);
    let snapshot = Snapshot {
        volumes: [volume("old")].into(),
        claims: claims("old"),
        ..Snapshot::default()
    };
    assert_eq!(
        snapshot.source(&volume("new"), &claims("new")),
        Some(&volume("old"))
    );
    assert_eq!(snapshot.source(&volume("new"), &BTreeMap::new()), None);
}
