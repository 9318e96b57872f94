//! The protections of `docs/security.md` that no other test of the CLI shows.

use std::{fs, os::unix::fs::PermissionsExt};

use crate::{founded, refused, words};

#[test]
fn a_token_has_256_bits_and_only_its_owner_reads_its_file() {
    let group = founded(1);
    let dir = group.dir.path();
    // The file is written first, and stays if no lead answers.
    let lead = group.addresses[0];
    let create = format!(
        "token create ci --access viewer --out ci.token --lead {lead} --credentials user-ann"
    );
    refused(dir, &words(&create));
    let path = dir.join("ci.token");
    assert_eq!(
        fs::metadata(&path).unwrap().permissions().mode() & 0o777,
        0o600
    );
    let token = fs::read_to_string(path).unwrap();
    let secret = token.trim().strip_prefix("ci.").unwrap();
    assert!(secret.len() == 64 && secret.bytes().all(|it| it.is_ascii_hexdigit()));
}
