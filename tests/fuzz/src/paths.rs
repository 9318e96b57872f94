//! The messages that one path manager receives from another.

use bytes::Bytes;
use weft_netmanager::paths::message::{Body, Message};

/// A message survives its own encoding, and a train is nothing but its datagrams.
pub(crate) fn run(data: &[u8]) {
    let Some(message) = Message::decode(Bytes::copy_from_slice(data)) else {
        return;
    };
    if let Body::Datagrams(train) = &message.body {
        assert_eq!(
            train.datagrams().collect::<Vec<_>>().concat(),
            train.bytes()[..]
        );
    }
    assert_eq!(Message::decode(message.encode()), Some(message));
}
