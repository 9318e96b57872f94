//! Backups, and their restoration.

use control_planner::world::World;
use control_state::{
    backup::{BackupError, FORMAT, read, write},
    base::KnowledgeBase,
    command::{Command, Once},
    fixture::{SHOP, apply},
};

use crate::settled;

#[test]
fn a_written_backup_reads_back() {
    let world = settled(World::new(), SHOP);
    let text = write(&world.kb).unwrap();
    let (header, base) = read(&text).unwrap();
    assert_eq!(base, world.kb.sketch());
    assert_eq!(
        (header.mesh.as_str(), header.index),
        ("test", world.kb.meta().index())
    );
    assert_eq!(write(&KnowledgeBase::default()), None);
}

#[test]
fn a_restore_is_the_same_before_and_after_its_backup_is_read() {
    let world = settled(World::new(), SHOP);
    let text = write(&world.kb).unwrap();
    let command = Command::Once(Box::new(Once {
        key: "ann/1".to_owned(),
        body: [1, 2],
        part: 0,
        command: Command::RestoreText(text),
    }));
    assert!(command.is_packed());
    let read = command.clone().unpacked();
    assert!(!read.is_packed());
    let restored = [command, read].map(|command| {
        let mut kb = world.kb.clone();
        apply(&mut kb, world.now_ms, command).unwrap();
        kb
    });
    assert!(restored[0] == restored[1]);
    assert_eq!(restored[0].meta().incarnation(), 1);
}

#[test]
fn a_backup_of_a_large_mesh_is_much_smaller_than_what_it_says() {
    let mut world = World::new();
    let many = SHOP.replace("command: [stock]", "command: [stock]\n      replicas: 1000");
    let many = many.replace("cpu: 500m", "cpu: 1m").replace("64Mi", "1Mi");
    world.apply(&many).unwrap();
    world.step();
    assert!(world.kb.bindings().len() > 1_000);
    let json = serde_json::to_string(&world.kb.sketch()).unwrap();
    let text = write(&world.kb).unwrap();
    assert!(
        text.len() < json.len() / 8,
        "{} of {}",
        text.len(),
        json.len()
    );
}

#[test]
fn another_file_a_damaged_one_and_a_later_one_are_refused() {
    let text = write(&World::new().kb).unwrap();
    let damaged = format!("{}A\n", text.trim_end());
    assert!(matches!(read(&damaged), Err(BackupError::Damaged { .. })));
    let later = text.replacen("\"version\":2", "\"version\":4", 1);
    assert!(matches!(read(&later), Err(BackupError::Newer { .. })));
    let level = text.replacen("\"level\":0", "\"level\":99", 1);
    assert!(matches!(read(&level), Err(BackupError::Newer { .. })));
    for other in [
        "",
        "{}",
        "apiVersion: weft.dev/v1alpha1",
        &text.replace(FORMAT, "tar"),
        &text.replacen("\"version\":2", "\"version\":1", 1),
    ] {
        assert!(
            matches!(read(other), Err(BackupError::Other(_))),
            "{other:?}"
        );
    }
    let short = text.lines().next().unwrap();
    assert!(matches!(read(short), Err(BackupError::Damaged { .. })));
}
