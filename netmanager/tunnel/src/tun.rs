//! The inner side of the userspace tunnel: a TUN device with offloads, and a queue for each worker.
//!
//! With `IFF_VNET_HDR` the kernel hands over packets whose checksum is not yet computed (`CHECKSUM_PARTIAL`) and TCP
//! and UDP trains whole (GSO), also those that a program redirects into the device, and takes trains in return.
//! A kernel that refuses the offloads or several queues gets a device without them.

use std::{
    io::{self, IoSlice},
    os::fd::{AsFd, AsRawFd, BorrowedFd},
    sync::Arc,
};

use ebpf_common::layout::PROTO_UDP;
use tun_rs::{DeviceBuilder, Layer, SyncDevice};

use super::{coalesce::PacketSink, packet::Offload};

/// Bytes of the largest read: an [`Offload`] header and an IPv6 packet.
pub(super) const MAX_READ: usize = Offload::LEN + 40 + 65_535;

/// One worker's access to the device, which lives as long as any of them.
#[derive(Clone)]
pub(super) struct TunQueue {
    reader: Arc<SyncDevice>,
    writer: Arc<SyncDevice>,
}

/// Makes the device `name`, up, with `mtu` and between one and `count` queues.
///
/// # Errors
/// When the name is taken, the capability is missing or the kernel has no TUN.
pub(super) fn open(
    name: &str,
    mtu: u16,
    count: usize,
    before_up: fn(&str),
) -> io::Result<Vec<TunQueue>> {
    let builder = || {
        let builder = DeviceBuilder::new().name(name).layer(Layer::L3);
        builder.mtu(mtu).enable(false)
    };
    let queues = match count {
        1 => single(builder().offload(true)),
        _ => several(builder().offload(true), count).or_else(|error| {
            tracing::info!(%error, "failed to make a TUN device with several queues");
            single(builder().offload(true))
        }),
    };
    let queues = queues.or_else(|error| {
        tracing::info!(%error, "failed to make a TUN device with offloads");
        single(builder())
    })?;
    for queue in &queues {
        queue.reader.set_nonblocking(true)?;
    }
    before_up(name);
    queues[0].reader.enabled(true)?;
    Ok(queues)
}

fn single(builder: DeviceBuilder) -> io::Result<Vec<TunQueue>> {
    let reader = Arc::new(builder.build_sync()?);
    let writer = Arc::clone(&reader);
    Ok(vec![TunQueue { reader, writer }])
}

/// The kernel chooses a flow's queue by its hash, but moves the flow to the queue that last wrote a packet of it,
/// which would reorder it. Writes through a detached queue move nothing.
fn several(builder: DeviceBuilder, count: usize) -> io::Result<Vec<TunQueue>> {
    let writer = Arc::new(builder.multi_queue(true).build_sync()?);
    let queues = (0..count).map(|_| {
        Ok(TunQueue {
            reader: Arc::new(writer.try_clone()?),
            writer: Arc::clone(&writer),
        })
    });
    let queues = queues.collect::<io::Result<_>>()?;
    detach(&writer)?;
    Ok(queues)
}

fn detach(queue: &SyncDevice) -> io::Result<()> {
    // SAFETY: `ifreq` holds integers and a union of integers and raw pointers, for which zero is a value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_ifru.ifru_flags = libc::IFF_DETACH_QUEUE as libc::c_short;
    // SAFETY: the descriptor is open, and `TUNSETQUEUE` reads one `ifreq`, which outlives the call.
    let result = unsafe { libc::ioctl(queue.as_raw_fd(), libc::TUNSETQUEUE, &raw const request) };
    nix::errno::Errno::result(result)?;
    Ok(())
}

impl TunQueue {
    /// Reads an [`Offload`] header and a packet; returns their length, or `None` if the queue is empty.
    ///
    /// # Errors
    /// When the device is gone.
    pub(super) fn read(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        let skipped = if self.reader.tcp_gso() {
            0
        } else {
            buffer[..Offload::LEN].fill(0);
            Offload::LEN
        };
        match nix::unistd::read(self, &mut buffer[skipped..]).map_err(io::Error::from) {
            // The kernel reports the whole length of a packet that it cut short.
            Ok(len) => Ok(Some(buffer.len().min(skipped + len))),
            Err(error) if is_gone(&error) => Err(error),
            Err(_) => Ok(None),
        }
    }

    pub(super) fn mtu(&self) -> io::Result<u16> {
        self.reader.mtu()
    }
}

impl AsFd for TunQueue {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.reader.as_fd()
    }
}

impl PacketSink for TunQueue {
    fn takes_trains(&self, protocol: u8) -> bool {
        match protocol {
            PROTO_UDP => self.writer.udp_gso(),
            _ => self.writer.tcp_gso(),
        }
    }

    // A lost device is noticed by the next read.
    fn write(&self, parts: &[IoSlice<'_>]) -> bool {
        let parts = &parts[usize::from(!self.writer.tcp_gso())..];
        self.writer
            .send_vectored(parts)
            .inspect_err(|error| tracing::trace!(%error, "the kernel refused a packet"))
            .is_ok()
    }
}

/// Whether the descriptor no longer leads to a device; any other refusal concerns one packet.
fn is_gone(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EBADF | libc::EBADFD | libc::ENODEV | libc::EFAULT)
    )
}
