//! The receiver of a volume, which changes nothing beside it.

use std::{fs, io::Cursor, os::unix::fs::MetadataExt};

use weft_volume::{Channel, Receiver, Root, apply_messages};

pub(crate) fn run(bytes: &[u8]) {
    assert!(Receiver::accept(Channel::new(Cursor::new(bytes.to_vec()), b"key")).is_err());
    let dir = tempfile::tempdir().expect("there is a temporary directory");
    let (volume, beside) = (dir.path().join("v"), dir.path().join("s"));
    fs::create_dir(&volume)
        .and_then(|()| fs::write(&beside, "x"))
        .expect("it is writable");
    let outside = || {
        let each = [dir.path(), &beside].map(|it| {
            it.metadata()
                .map(|it| (it.mode(), it.uid(), it.nlink(), it.mtime()))
                .ok()
        });
        (
            each,
            fs::read(&beside).ok(),
            fs::read_dir(&dir).map(Iterator::count).ok(),
        )
    };
    let before = outside();
    let _ = apply_messages(&[Root::Volume(volume)], bytes);
    assert_eq!(outside(), before);
}
