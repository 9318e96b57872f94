//! Today's code reads the data that each release has stored. `cargo xtask fixtures` records it in `tests/fixtures`.
//!
//! Nothing here reads a clock or checks a certificate, so the fixtures do not expire.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Instant,
};

use control_model::feature::LEVEL;
use control_raft::{Recovery, Replica};
use control_state::{
    access::Secrets,
    backup,
    base::KnowledgeBase,
    command::{Batch, Command},
};
use ruzstd::decoding::StreamingDecoder;
use serde::Serialize;
use serde_json::{Value, to_string_pretty, to_value};
use tempfile::TempDir;
use weft_agent::store::{Folder, Store};
use weft_lead_authority::seal;

/// A release's data, unpacked.
struct Fixture {
    /// The folder of its archive and its golden files.
    source: PathBuf,
    dir: TempDir,
}

impl Fixture {
    fn unpack(release: &str) -> Self {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures");
        let (source, dir) = (source.join(release), TempDir::new().unwrap());
        let archive = File::open(source.join("data.tar.zst")).unwrap();
        let mut archive = tar::Archive::new(StreamingDecoder::new(archive).unwrap());
        archive.unpack(&dir).unwrap();
        Self { source, dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The state at the end of a lead's log.
    fn replay(&self, lead: &str, replica: Replica) -> KnowledgeBase {
        let replica = Arc::new(replica);
        Recovery::replay(self.path(lead), replica.clone()).unwrap();
        replica.read(Clone::clone)
    }

    fn golden(&self, name: &str, text: &str) {
        insta::with_settings!({
            snapshot_path => &self.source,
            prepend_module_to_snapshot => false,
            omit_expression => true,
        }, {
            insta::assert_snapshot!(name, text);
        });
    }

    fn check_lead(&self) {
        let text = fs::read_to_string(self.path("mesh.backup")).unwrap();
        let (text, sealed) = backup::split_secrets(&text);
        let (header, saved) = backup::read(text).unwrap();
        let at_backup = Arc::new(OnceLock::new());
        let seen = at_backup.clone();
        let observer = move |base: &KnowledgeBase| {
            if base.meta().index() == header.index {
                seen.get_or_init(|| base.sketch());
            }
        };
        let replayed = self.replay("lead", Replica::new(observer));

        // The release's own code has applied the same log, so no golden file can excuse a difference.
        let differences = changes(&saved, at_backup.get().unwrap());
        assert_eq!(differences, "", "the replay differs from the backup");
        let mut recovered = replayed.clone();
        recovered.recover("a");
        let differences = changes(&self.replay("recovered", Replica::default()), &recovered);
        assert_eq!(differences, "", "the replay differs from the snapshot");
        if let Some(sealed) = sealed {
            let plain = seal::open_with_any(&seal::backup_keys(self.dir.path()), sealed);
            let secrets: Secrets = serde_json::from_slice(&plain.unwrap()).unwrap();
            assert_eq!(&secrets, replayed.access().secrets());
        }
        self.golden("replayed", &to_string_pretty(&replayed).unwrap());

        let now_ms = replayed.meta().log_time_ms();
        let raise = Command::RaiseLevel { level: LEVEL };
        let upgraded = apply(replayed.clone(), now_ms, vec![raise.clone()]);
        self.golden("upgraded", &changes(&replayed, &upgraded));

        let init = Command::InitMesh(saved.meta().mesh().unwrap().clone());
        let commands = vec![init, raise, Command::RestoreText(text.to_owned())];
        let restored = apply(KnowledgeBase::default(), now_ms, commands);
        self.golden("restored", &changes(&saved, &restored));
    }

    fn check_agent(&self) {
        let owner = fs::read(self.path("agent/owner.json")).unwrap();
        let owner: String = serde_json::from_slice(&owner).unwrap();
        let folder = Folder {
            state: Some(self.path("agent")),
            run: self.path("run"),
        };
        let (.., state) = Store::open(Some(Arc::new(folder)), &owner, Instant::now()).unwrap();
        // An agent takes a file that it cannot read for a missing one.
        assert!(state.lead_session.orders.is_some() && !state.ledger.booked.is_empty());
        assert_eq!((state.tables.len(), state.known.len()), (2, 2));
        let parts = (
            state.lead_session,
            state.ledger,
            state.roster,
            state.known,
            state.tables,
        );
        self.golden("agent", &to_string_pretty(&parts).unwrap());
    }
}

/// Applies each command in an entry of its own.
fn apply(mut base: KnowledgeBase, log_time_ms: u64, commands: Vec<Command>) -> KnowledgeBase {
    for command in commands {
        let batch = Batch {
            log_time_ms,
            commands: vec![command],
        };
        let outcomes = base.apply(base.meta().index() + 1, &batch);
        assert!(outcomes[0].is_ok(), "{outcomes:?}");
    }
    base
}

/// One line for each field that differs.
fn changes<T: Serialize>(before: &T, after: &T) -> String {
    changes_at("", &to_value(before).unwrap(), &to_value(after).unwrap())
}

fn changes_at(path: &str, before: &Value, after: &Value) -> String {
    match (before, after) {
        _ if before == after => String::new(),
        (Value::Object(old), Value::Object(new)) => {
            let keys = BTreeSet::from_iter(old.keys().chain(new.keys())).into_iter();
            keys.map(|key| changes_at(&format!("{path}.{key}"), &before[key], &after[key]))
                .collect()
        }
        (Value::Array(old), Value::Array(new)) => (0..old.len().max(new.len()))
            .map(|at| changes_at(&format!("{path}[{at}]"), &before[at], &after[at]))
            .collect(),
        _ => format!("{path}: {before} -> {after}\n"),
    }
}

macro_rules! releases {
    ($($test:ident $release:literal,)*) => {$(
        #[test]
        fn $test() {
            let fixture = Fixture::unpack($release);
            fixture.check_lead();
            fixture.check_agent();
        }
    )*};
}

releases! {
    the_data_of_0_5_0_match_their_golden_states "55fa3c47",
    the_data_of_0_4_0_match_their_golden_states "b7fb35d6",
    the_data_of_0_3_0_match_their_golden_states "9987420f",
    the_data_of_0_2_0_match_their_golden_states "999671f",
    the_data_of_0_1_0_match_their_golden_states "56ea8b7",
    the_data_of_the_first_release_match_their_golden_states "ec0d3f4",
}
