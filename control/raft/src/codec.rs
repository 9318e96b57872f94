//! How the log, snapshots and Raft messages are written: MessagePack with field names.
//!
//! Self-describing, so that a newer version may add fields; addresses are text, as in JSON, because serde's
//! tagged enums only read them so.

use std::io;

use serde::{Serialize, de::DeserializeOwned};

/// Room for a change or two: a batch would be moved ten times on its way from nothing.
const ROOM: usize = 2 << 10;

pub fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, rmp_serde::encode::Error> {
    let mut bytes = Vec::with_capacity(ROOM);
    write(&mut bytes, value)?;
    Ok(bytes)
}

/// How many bytes [`encode`] makes of it.
pub fn size<T: Serialize>(value: &T) -> Result<usize, rmp_serde::encode::Error> {
    let mut count = Count(0);
    write(&mut count, value)?;
    Ok(count.0)
}

/// Writes it bit by bit.
pub(crate) fn write<T: Serialize>(
    out: &mut impl io::Write,
    value: &T,
) -> Result<(), rmp_serde::encode::Error> {
    let mut serializer = rmp_serde::Serializer::new(out)
        .with_struct_map()
        .with_human_readable();
    value.serialize(&mut serializer)
}

struct Count(usize);

impl io::Write for Count {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, rmp_serde::decode::Error> {
    // By reference names are compared where they are, and not copied first.
    T::deserialize(&mut rmp_serde::Deserializer::from_read_ref(bytes).with_human_readable())
}
