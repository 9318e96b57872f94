//! Folders that the leads deliver, and the archives of `weft cp`.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, symlink},
    path::Path,
};

use weft_image::{
    Error, Upload, UploadKind,
    archive::{Links, UPLOAD_ROOT, digest, pack, unpack},
};

use crate::Host;

/// An upload of a folder with `content` in `bin/run`, and a link to it.
pub(crate) fn folder(content: &[u8]) -> (Upload, Vec<u8>) {
    let (dir, mut archive) = (tempfile::tempdir().unwrap(), Vec::new());
    for name in ["bin", ".git"] {
        fs::create_dir(dir.path().join(name)).unwrap();
    }
    let file = dir.path().join("bin/run");
    fs::write(&file, content).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o750)).unwrap();
    symlink("bin/run", dir.path().join("link")).unwrap();
    assert_eq!(
        pack(dir.path(), Path::new(UPLOAD_ROOT), true, &mut archive).unwrap(),
        None
    );
    (
        Upload {
            namespace: "shop".to_owned(),
            digest: digest(&archive[..]).unwrap(),
        },
        archive,
    )
}

impl Host {
    pub(crate) fn receive(&self, upload: &Upload, archive: &[u8]) -> Result<(), Error> {
        self.store
            .receive(upload, UploadKind::Folder, archive, &self.settings)
    }
}

#[test]
fn a_folder_arrives_whole_or_not_at_all_and_only_for_its_namespace() {
    let (host, (upload, archive)) = (Host::new(), folder(b"\0binary"));
    for wrong in (0..archive.len())
        .step_by(7)
        .map(|it| &archive[..it])
        .chain([&folder(b"other").1[..]])
    {
        host.receive(&upload, wrong).unwrap_err();
        host.assert_empty();
    }
    host.receive(&upload, &archive).unwrap();
    let files = host
        .store
        .acquire_upload("pod", &upload)
        .unwrap()
        .unwrap()
        .folder();
    assert_eq!(fs::read(files.join("link")).unwrap(), b"\0binary");
    assert_eq!(
        files
            .join("bin/run")
            .metadata()
            .unwrap()
            .permissions()
            .mode()
            & 0o777,
        0o750
    );
    assert!(!files.join(".git").exists());
    let named = crate::request(&format!("uploads.invalid/shop@{}", upload.digest));
    host.store.acquire("pod", &named).unwrap_err();
    let foreign = Upload {
        namespace: "other".to_owned(),
        ..upload
    };
    assert_eq!(host.store.acquire_upload("pod", &foreign), Ok(None));
}

#[test]
fn a_name_that_a_layer_would_take_for_a_deletion_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(".wh.a"), "a").unwrap();
    let error = pack(dir.path(), Path::new(UPLOAD_ROOT), true, Vec::new()).unwrap_err();
    assert!(error.to_string().contains(".wh.a"), "{error}");
}

#[test]
fn a_copy_that_is_cut_short_changes_nothing() {
    let (dir, (_, archive)) = (tempfile::tempdir().unwrap(), folder(b"new"));
    for length in 0..archive.len() {
        unpack(&archive[..length], dir.path(), None, Links::Replace).unwrap_err();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
    unpack(
        &archive[..],
        dir.path(),
        Some(Path::new("copy")),
        Links::Replace,
    )
    .unwrap();
    assert_eq!(fs::read(dir.path().join("copy/link")).unwrap(), b"new");
}

#[test]
fn a_copy_goes_through_links_only_where_that_is_asked_for() {
    for (links, want) in [(Links::Follow, "new"), (Links::Replace, "old")] {
        let (dir, (_, archive)) = (tempfile::tempdir().unwrap(), folder(b"new"));
        let path = |name: &str| dir.path().join(name);
        for name in ["data", "volume"] {
            fs::create_dir(path(name)).unwrap();
        }
        fs::write(path("marker"), "old").unwrap();
        for (link, target) in [
            ("data/bin", "../volume/"),
            ("volume/run", "next"),
            ("volume/next", "../marker"),
            ("data/link", "../marker"),
        ] {
            symlink(target, path(link)).unwrap();
        }
        // A directory does not replace a link.
        let copied = unpack(&archive[..], dir.path(), None, links);
        assert_eq!(copied.is_ok(), links == Links::Follow);
        assert_eq!(fs::read_to_string(path("marker")).unwrap(), want);
        assert!(path("volume/run").is_symlink());
    }
}
