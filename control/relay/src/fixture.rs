//! A relay for tests that need no handshake.

use weft_identity::{Credentials, Role};
use weft_lead_authority::{MeshOptions, init, issue};

use crate::{Limits, Relay};

pub(crate) fn relay() -> Relay {
    let dir = tempfile::tempdir().unwrap();
    let (ca, out) = (dir.path().join("ca"), dir.path().join("relay"));
    let mesh = MeshOptions {
        name: "demo".to_owned(),
        prefix4: None,
        prefix6: None,
    };
    init(&ca, &mesh).unwrap();
    let name = "r".to_owned();
    issue(&ca, Role::Relay { name }, &out).unwrap();
    Relay::new(&Credentials::load(&out).unwrap(), Limits::default()).unwrap()
}
