//! Copies that are staged, set aside and chosen again.

use control_model::{
    copy::{Mark, Stamp},
    copy_order::{CopyOrder, Expected},
};

use super::*;

const DATA: &str = "shop.app.db.0/data";

fn ordering(id: u64, replaces: &[(u64, u64)], expected: Expected, transfer: Option<u64>) -> Run {
    let stamp = Stamp {
        id,
        generation: 1,
        replaces: replaces.to_vec(),
    };
    let copies = vec![CopyOrder {
        volume: volume("data"),
        stamp,
        expected,
        transfer,
    }];
    Run {
        copies,
        transfer,
        ..mounting("data", None)
    }
}

/// Starts and stops an instance. Returns the names of the files that it saw, or the reason of its refusal.
fn start(store: &VolumeStore, run: &Run) -> String {
    let instance = id(DB, 1);
    store.place_copies(&instance, run).unwrap();
    let claimed = store.claim(&instance, run);
    store.release(&instance);
    let entries = fs::read_dir(store.root.join(DATA)).into_iter().flatten();
    let names = entries.map(|it| it.unwrap().file_name().into_string().unwrap());
    claimed.map_or_else(|error| format!("{error:?}"), |()| names.collect())
}

fn listed(store: &VolumeStore) -> Vec<String> {
    sizes(store).unwrap().into_keys().collect()
}

#[test]
fn a_volume_with_the_name_of_a_staging_directory_stays_a_volume() {
    let (data, store) = store(&[
        "shop.app.db.0/data/own",
        "other.app.db.0/data/theirs",
        "team.app.db.0/incoming-7/other.app.db.0/data/planted",
        "shop.app.db.0/incoming-7/shop.app.db.0/data/planted",
        "shop.app.db.0/.incoming-7.image",
    ]);
    let planted = store.root.join("team.app.db.0/incoming-7/team.app.db.0");
    fs::create_dir(&planted).unwrap();
    symlink(data.path(), planted.join("host")).unwrap();
    store.take_over_stagings();
    let unnamed = Run {
        transfer: Some(7),
        ..mounting("data", None)
    };
    store.place_copies(&id("team/app/db", 2), &unnamed).unwrap();
    for run in [unnamed, ordering(1, &[], Expected::Unstamped, Some(7))] {
        assert_eq!(start(&store, &run), "own");
    }
    assert!(store.root.join("other.app.db.0/data/theirs").exists());
    assert!(
        store
            .root
            .join("team.app.db.0/host")
            .symlink_metadata()
            .is_err()
    );
}

#[test]
fn a_copy_that_the_last_release_has_staged_is_put_in_place() {
    for run in [
        Run {
            transfer: Some(7),
            ..mounting("data", None)
        },
        ordering(2, &[], Expected::Staged, Some(7)),
    ] {
        let (_data, store) = store(&[
            "shop.app.db.0/incoming-7/shop.app.db.0/data/new",
            "shop.app.db.0/incoming-7/shop.app.db.0/.data.image",
            "shop.app.db.0/data/left",
        ]);
        symlink("locked-3", store.root.join("shop.app.db.0/.data.move")).unwrap();
        store.take_over_stagings();
        assert_eq!(listed(&store), ["data", "incoming-7"]);
        assert_eq!(start(&store, &run), "new");
        assert_eq!(listed(&store), ["data"]);
        assert!(store.root.join("shop.app.db.0/.data.image").exists());
    }
}

#[test]
fn a_restore_sets_the_present_copy_aside_with_its_records_until_it_is_chosen_or_deleted() {
    let (_data, store) = store(&[
        "shop.app.db.0/data/present",
        "shop.app.db.0/.data.image",
        "shop.app.db.0/data-before-7/users",
        "shop.app.db.0/.incoming-7/shop.app.db.0/data/restored",
    ]);
    let first = ordering(1, &[], Expected::Unstamped, None);
    assert_eq!(start(&store, &first), "present");
    assert_eq!(
        start(&store, &ordering(2, &[(1, 1)], Expected::Staged, Some(7))),
        "restored"
    );
    assert!(!store.root.join("shop.app.db.0/.data.image").exists());
    // Leads that know nothing of the restore.
    assert!(start(&store, &first).contains("is another copy"));
    assert_eq!(
        start(
            &store,
            &ordering(1, &[(2, 1)], Expected::Generation(1), Some(9))
        ),
        "present"
    );
    assert!(store.root.join("shop.app.db.0/.data.image").exists());
    assert_eq!(listed(&store), ["data", "data-before-7", "data-before-9"]);
    let list = store.list.borrow().clone().unwrap();
    assert!(list.iter().all(|it| it.copy.used_s.is_some()), "{list:?}");
    let orders = [7, 9].map(|number| Retirement::DeleteBefore {
        volume: volume("data"),
        number,
    });
    store.set_retirements(&orders);
    delete(&store, &[]);
    assert_eq!(listed(&store), ["data", "data-before-7"]);
}

#[test]
fn a_replaced_copy_is_marked_once_no_instance_has_it_and_then_starts_only_by_a_later_choice() {
    let (_data, store) = store(&["shop.app.db.0/data/old"]);
    let (instance, run) = (id(DB, 1), ordering(1, &[], Expected::Unstamped, None));
    store.claim(&instance, &run).unwrap();
    store.set_retirements(&[Retirement::Mark {
        volume: volume("data"),
        id: 1,
        number: 4,
    }]);
    store.mark_replaced();
    assert_eq!(read_mark(&store.root, &volume("data")), None);
    store.release(&instance);
    store.mark_replaced();
    assert!(start(&store, &run).contains("has been replaced"));
    assert_eq!(
        start(&store, &ordering(1, &[], Expected::Generation(1), Some(9))),
        "old"
    );
    store.mark_replaced();
    assert_eq!(read_mark(&store.root, &volume("data")), Some(Mark::Open(9)));
}

#[test]
fn an_empty_start_waits_for_the_old_copy_to_be_free_and_keeps_it() {
    let (_data, store) = store(&["shop.app.db.0/data/old"]);
    let (partner, empty) = (id(DB, 7), ordering(2, &[(1, 1)], Expected::New, None));
    store
        .claim(&partner, &ordering(1, &[], Expected::Unstamped, None))
        .unwrap();
    assert!(start(&store, &empty).starts_with("Transient"));
    store.release(&partner);
    assert_eq!(start(&store, &empty), "");
    assert_eq!(listed(&store), ["data-before-1"]);
}
