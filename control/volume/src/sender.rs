//! The end that has the data.

use std::{os::unix::net::UnixStream, sync::atomic::Ordering::Relaxed, thread};

use crate::{
    blocks::{EXTENT_BYTES, Extent},
    error::CopyError,
    receiver::Receiver,
    scanner::{MAX_DEPTH, Node, Pass, Progress, Root, Scanner, Task, measure},
    wire::{Channel, Message},
};

/// One connection's passes. It is of no use after an error.
pub struct Sender<'a> {
    channel: Channel,
    roots: &'a [Root],
    progress: &'a Progress,
    /// The receiver's trees.
    nodes: Vec<Node>,
}

impl<'a> Sender<'a> {
    /// Learns what the receiver has already, which must have the same `platform`.
    pub fn open(
        mut channel: Channel,
        roots: &'a [Root],
        platform: &str,
        progress: &'a Progress,
    ) -> Result<Self, CopyError> {
        // Authenticates at once, since measuring may take minutes.
        channel.send(&Message::Sync { is_final: false })?;
        let size = measure(roots)?;
        progress.total_bytes.store(size.bytes, Relaxed);
        channel.send(&Message::Hello {
            size,
            platform: platform.to_owned(),
        })?;
        let (mut nodes, mut unselected) = (
            Vec::from_iter(roots.iter().map(|_| Node::default())),
            Node::default(),
        );
        let mut node = &mut unselected;
        loop {
            match channel.receive()? {
                (Message::Select { root }, path) if root < roots.len() => {
                    let names = path
                        .split(|it| *it == b'/')
                        .filter(|it| !it.is_empty())
                        .take(MAX_DEPTH);
                    node = names.fold(&mut nodes[root], |node, name| {
                        node.children.entry(name.to_vec()).or_default()
                    });
                }
                (Message::Create(kind), _) => node.kind = Some(kind),
                (Message::Hashes { offset }, hashes)
                    if offset.is_multiple_of(EXTENT_BYTES as u64) =>
                {
                    node.extents.push(Extent {
                        offset,
                        hashes: hashes.as_chunks().0.into(),
                    });
                }
                (Message::Sync { .. }, _) => {
                    return Ok(Self {
                        channel,
                        roots,
                        progress,
                        nodes,
                    });
                }
                _ => return Err(CopyError::unexpected()),
            }
        }
    }

    /// Returns the bytes sent, once they are on the receiver's disk.
    pub fn pass(&mut self, pass: Pass) -> Result<u64, CopyError> {
        let before = self.channel.sent_bytes;
        let size = Scanner::new(Task::Copy(pass), &mut self.channel, self.progress)
            .scan(self.roots, &mut self.nodes)?;
        self.progress.total_bytes.store(size.bytes, Relaxed);
        self.channel.send(&Message::Sync {
            is_final: pass == Pass::Final,
        })?;
        match self.channel.receive()?.0 {
            Message::Sync { .. } => Ok(self.channel.sent_bytes - before),
            _ => Err(CopyError::unexpected()),
        }
    }
}

/// Runs both ends in this process. `passes` must end with the final one.
pub fn copy_locally<T>(
    from: &[Root],
    to: &[Root],
    passes: impl FnOnce(&mut Sender<'_>) -> Result<T, CopyError>,
) -> Result<T, CopyError> {
    let (near, far) = UnixStream::pair().map_err(CopyError::Connection)?;
    thread::scope(|scope| {
        let receiver =
            scope.spawn(|| Receiver::accept(Channel::new(far, b""))?.run(to, "", || Ok(())));
        let sent = Sender::open(Channel::new(near, b""), from, "", &Progress::default())
            .and_then(|mut it| passes(&mut it));
        match (sent, receiver.join()) {
            (Err(CopyError::Connection(_)), Ok(Err(cause))) => Err(cause),
            (sent, _) => sent,
        }
    })
}
