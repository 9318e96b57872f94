//! The frames between a node and a relay.

use bytes::BytesMut;
use netmanager_api::relay::{Frame, FrameCodec};
use tokio_util::codec::{Decoder, Encoder};

/// The frames up to the first error, and true if there was none.
fn decode(data: &[u8], chunk: usize) -> (Vec<Frame>, bool) {
    let (mut input, mut frames) = (BytesMut::new(), Vec::new());
    for part in data.chunks(chunk) {
        input.extend_from_slice(part);
        loop {
            match FrameCodec.decode(&mut input) {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(_) => return (frames, false),
            }
        }
    }
    (frames, true)
}

/// The result does not depend on how the bytes arrive, and frames survive their own encoding.
pub(crate) fn run(data: &[u8]) {
    let whole = decode(data, usize::MAX);
    assert_eq!(decode(data, 3), whole);
    let mut wire = BytesMut::new();
    for frame in whole.0.clone() {
        FrameCodec
            .encode(frame, &mut wire)
            .expect("it is plain data");
    }
    assert_eq!(decode(&wire, usize::MAX), (whole.0, true));
}
