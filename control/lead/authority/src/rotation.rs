//! Rotates the mesh's CA in three steps. All holders trust each other throughout.
//!
//! ```text
//!            ca.crt (who counts)   ca.key (who signs)
//!  before    old                   old
//!  prepare   old, new              old                  next.key, next.crt are made
//!            every ca.crt is replaced, in any order
//!  switch    new, old              new                  the old key is deleted
//!            every certificate is issued anew, in any order
//!  retire    new                   new
//!            every ca.crt is replaced, in any order
//! ```
//!
//! Each step may be repeated, and goes on where a crash has ended it. The first certificate in `ca.crt` is the signer's.

use std::{
    fs,
    os::unix::fs::{MetadataExt, lchown},
    path::Path,
};

use rcgen::KeyPair;
use weft_identity::{CertificateInfo, Identity, Role};

use super::{
    ca::{
        LEAF_DAYS, Lifetime, MeshFile, authority_params, certificates, check_role, not_replaced,
        order, read, replace, sign, signer, write_new,
    },
    error::AuthorityError,
    issuer, seal,
};

/// Creates the next CA, which is trusted from now on but does not sign yet.
///
/// # Errors
/// When a rotation is under way, or a file cannot be read or written.
pub fn prepare(ca: &Path) -> Result<(), AuthorityError> {
    let known = certificates(ca)?;
    let (key_path, path) = (ca.join("next.key"), ca.join("next.crt"));
    if known.len() > 1 && !path.exists() {
        return Err(order(
            ca,
            "already has two CAs",
            "weft cert rotate-ca retire",
        ));
    }
    let mesh = MeshFile::load(&ca.join("mesh.json"))?;
    let failed = failed(ca);
    let key = if key_path.exists() {
        KeyPair::from_pem(&read(&key_path)?).map_err(&failed)?
    } else {
        let key = KeyPair::generate().map_err(&failed)?;
        write_new(&key_path, key.serialize_pem().as_bytes(), 0o600)?;
        key
    };
    if !path.exists() {
        let made = authority_params(&mesh.name).self_signed(&key);
        replace(&path, &made.map_err(&failed)?.pem(), 0o644)?;
    }
    let next = read(&path)?;
    if known.contains(&next) {
        return Ok(());
    }
    replace(&ca.join("ca.crt"), &(known.concat() + &next), 0o644)
}

/// From now on the next authority signs; the key of the one before is deleted, and only its key for backups stays.
///
/// # Errors
/// When none was prepared, or a file cannot be read or written.
pub fn switch(ca: &Path) -> Result<(), AuthorityError> {
    let (key_path, path) = (ca.join("next.key"), ca.join("next.crt"));
    if !path.exists() {
        return Err(order(
            ca,
            "has no new CA to switch to",
            "weft cert rotate-ca prepare",
        ));
    }
    let next = read(&path)?;
    let mut known = certificates(ca)?;
    let place = known.iter().position(|it| *it == next);
    let place = place.ok_or_else(|| {
        order(
            ca,
            "does not trust the new CA yet",
            "weft cert rotate-ca prepare",
        )
    })?;
    known.swap(0, place);
    replace(&ca.join("ca.crt"), &known.concat(), 0o644)?;
    if key_path.exists() {
        seal::add_backup_key(ca, ca)?;
        fs::rename(&key_path, ca.join("ca.key")).map_err(|source| AuthorityError::File {
            action: "rename",
            path: key_path.clone(),
            source,
        })?;
    }
    signer(ca)?;
    fs::remove_file(&path).map_err(|source| AuthorityError::File {
        action: "remove",
        path,
        source,
    })
}

/// Removes all but the signing CA from the trust bundle.
///
/// # Errors
/// When there is no other, the next one does not sign yet, or a file cannot be read or written.
pub fn retire(ca: &Path) -> Result<(), AuthorityError> {
    if ca.join("next.crt").exists() || ca.join("next.key").exists() {
        return Err(order(
            ca,
            "has a new CA that is not used for signing yet",
            "weft cert rotate-ca switch",
        ));
    }
    signer(ca)?;
    match &certificates(ca)?[..] {
        [signer, _, ..] => replace(&ca.join("ca.crt"), signer, 0o644),
        _ => Err(order(ca, "has only one CA", "weft cert rotate-ca prepare")),
    }
}

/// Replaces the certificate and key in `dir`, and the intermediate CA if there is one. A long lifetime stays.
///
/// # Errors
/// When there is none of this mesh, or a file cannot be read or written.
pub fn renew(ca: &Path, dir: &Path) -> Result<Identity, AuthorityError> {
    let shown = CertificateInfo::of_file(&dir.join("tls.crt"))
        .ok()
        .filter(|it| !it.is_signed_by_a_lead());
    let days = shown.map_or(0, |it| {
        it.expires_ms.saturating_sub(it.issued_ms) / 86_400_000
    });
    renew_for(
        ca,
        dir,
        if days > 2 * LEAF_DAYS.unsigned_abs() {
            Lifetime::Long
        } else {
            Lifetime::Year
        },
    )
}

/// Like [`renew`], with a choice of the lifetime.
///
/// # Errors
/// As [`renew`].
pub fn renew_for(ca: &Path, dir: &Path, lifetime: Lifetime) -> Result<Identity, AuthorityError> {
    let identity = holder(ca, dir)?;
    check_role(&identity.role)?;
    let signed = sign(ca, &identity, lifetime)?;
    // All are written before the first takes its place: a full disk leaves the old ones.
    let issuer = issuer::renewed(ca, &identity, dir, lifetime)?;
    signed.replace(dir)?;
    issuer.into_iter().try_for_each(|fresh| {
        fresh
            .put()
            .map_err(|source| not_replaced(&dir.join("issuer.crt"), source))
    })?;
    if matches!(identity.role, Role::Lead { .. }) {
        seal::add_backup_key(ca, dir)?;
    }
    keep_owner(dir);
    Ok(identity)
}

/// Gives the keys that root has written to the owner of their folder, whose daemon must read them.
fn keep_owner(dir: &Path) {
    let Ok(folder) = fs::metadata(dir) else {
        return;
    };
    for name in ["tls.key", "issuer.key", "backup.key"] {
        // Anybody but root is the owner already.
        let _ = lchown(dir.join(name), Some(folder.uid()), Some(folder.gid()));
    }
}

/// The identity of the certificate in `dir`, which must belong to this mesh.
pub fn holder(ca: &Path, dir: &Path) -> Result<Identity, AuthorityError> {
    let path = dir.join("tls.crt");
    let shown = CertificateInfo::of_file(&path).map_err(|source| AuthorityError::Holder {
        path: path.clone(),
        source,
    })?;
    let mesh = MeshFile::load(&ca.join("mesh.json"))?.name;
    let identity = shown.identity;
    if identity.mesh != mesh {
        return Err(AuthorityError::OtherMesh {
            path,
            identity: identity.to_string(),
            mesh,
        });
    }
    Ok(identity)
}

fn failed(ca: &Path) -> impl Fn(rcgen::Error) -> AuthorityError {
    move |source| AuthorityError::Certificate {
        dir: ca.to_owned(),
        source,
    }
}

#[cfg(test)]
mod tests {
    use weft_identity::{Access, Credentials, Role};

    use super::{super::*, *};

    fn new_mesh() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let options = MeshOptions {
            name: "demo".to_owned(),
            prefix4: None,
            prefix6: None,
        };
        init(&dir.path().join("ca"), &options).unwrap();
        dir
    }

    fn ann() -> Role {
        Role::User {
            name: "ann".to_owned(),
            access: Access::Viewer,
        }
    }

    #[test]
    fn an_authority_takes_the_place_of_another_in_three_steps() {
        let dir = new_mesh();
        let (ca, out) = (&dir.path().join("ca"), &dir.path().join("ann"));
        issue(ca, ann(), out).unwrap();
        let old = certificates(ca).unwrap().remove(0);

        prepare(ca).unwrap();
        let both = certificates(ca).unwrap();
        assert_eq!((both.len(), &both[0]), (2, &old));
        let before = fs::read(out.join("tls.crt")).unwrap();
        switch(ca).unwrap();
        assert_eq!(certificates(ca).unwrap(), [both[1].clone(), old]);
        assert!(!ca.join("next.key").exists() && !ca.join("next.crt").exists());

        let identity = renew(ca, out).unwrap();
        assert_eq!(identity.to_string(), "weft://demo/user/ann/viewer");
        assert_ne!(fs::read(out.join("tls.crt")).unwrap(), before);
        Credentials::load(out).unwrap();
        retire(ca).unwrap();
        assert_eq!(certificates(ca).unwrap(), [both[1].clone()]);
        let files = fs::read_dir(ca).unwrap().count();
        assert_eq!(files, 4, "backup.key, ca.crt, ca.key, mesh.json");
    }

    #[test]
    fn a_step_out_of_order_is_refused_with_the_one_before_and_one_repeated_is_not() {
        let dir = new_mesh();
        let ca = &dir.path().join("ca");
        let refused = |result: Result<(), AuthorityError>, first: &str| {
            let error = result.unwrap_err().to_string();
            assert!(error.ends_with(first), "{error}");
        };
        refused(switch(ca), "weft cert rotate-ca prepare");
        refused(retire(ca), "weft cert rotate-ca prepare");
        prepare(ca).unwrap();
        prepare(ca).unwrap();
        assert_eq!(certificates(ca).unwrap().len(), 2);
        refused(retire(ca), "weft cert rotate-ca switch");
        switch(ca).unwrap();
        refused(prepare(ca), "weft cert rotate-ca retire");
        refused(switch(ca), "weft cert rotate-ca prepare");
        retire(ca).unwrap();
    }

    #[test]
    fn a_step_that_was_interrupted_goes_on_and_nothing_is_issued_in_between() {
        let dir = new_mesh();
        let ca = &dir.path().join("ca");
        prepare(ca).unwrap();
        // As after a crash behind each file: prepare without ca.crt, then without next.crt.
        let both = certificates(ca).unwrap();
        replace(&ca.join("ca.crt"), &both[0], 0o644).unwrap();
        prepare(ca).unwrap();
        assert_eq!(certificates(ca).unwrap(), both);
        replace(&ca.join("ca.crt"), &both[0], 0o644).unwrap();
        fs::remove_file(ca.join("next.crt")).unwrap();
        prepare(ca).unwrap();
        let [old, new] = &certificates(ca).unwrap()[..] else {
            panic!("two CAs");
        };
        // Switch without the key, then without the end.
        replace(&ca.join("ca.crt"), &format!("{new}{old}"), 0o644).unwrap();
        let error = issue(ca, ann(), &dir.path().join("ann")).unwrap_err();
        assert!(
            error.to_string().contains("weft cert rotate-ca switch"),
            "{error}"
        );
        assert!(!dir.path().join("ann").exists());
        fs::rename(ca.join("next.key"), ca.join("ca.key")).unwrap();
        switch(ca).unwrap();
        issue(ca, ann(), &dir.path().join("ann")).unwrap();
        retire(ca).unwrap();
        assert_eq!(certificates(ca).unwrap(), std::slice::from_ref(new));
    }

    #[test]
    fn a_renewal_that_cannot_write_every_file_replaces_none() {
        let dir = new_mesh();
        let (ca, out) = (&dir.path().join("ca"), &dir.path().join("ann"));
        issue(ca, ann(), out).unwrap();
        let files = || ["tls.key", "tls.crt", "ca.crt"].map(|it| fs::read(out.join(it)).unwrap());
        let before = files();
        for name in ["tls.crt", "ca.crt"] {
            // Nothing can be written there, as where the disk is full.
            let in_the_way = out.join(format!("{name}.new"));
            fs::create_dir(&in_the_way).unwrap();
            let error = renew(ca, out).unwrap_err().to_string();
            assert!(error.contains(name), "{error}");
            assert_eq!(files(), before, "{name}");
            fs::remove_dir(in_the_way).unwrap();
        }
        renew(ca, out).unwrap();
        Credentials::load(out).unwrap();
        assert_ne!(files(), before);
    }

    #[test]
    fn only_a_certificate_of_this_mesh_is_renewed() {
        let dir = new_mesh();
        let (ca, other) = (&dir.path().join("ca"), &dir.path().join("other"));
        let error = renew(ca, dir.path()).unwrap_err();
        assert!(error.to_string().contains("tls.crt"), "{error}");
        let options = MeshOptions {
            name: "else".to_owned(),
            prefix4: None,
            prefix6: None,
        };
        init(other, &options).unwrap();
        let out = dir.path().join("ann");
        issue(other, ann(), &out).unwrap();
        let before = fs::read(out.join("tls.crt")).unwrap();
        let error = renew(ca, &out).unwrap_err().to_string();
        assert!(error.contains("weft://else/user/ann/viewer"), "{error}");
        assert_eq!(fs::read(out.join("tls.crt")).unwrap(), before);
    }
}
