//! The shim's sockets: one on the loopback interface that stands in for every peer, and raw ones for copies.

use std::{
    io::{self, IoSlice, IoSliceMut, Read},
    net::{Ipv4Addr, SocketAddr, SocketAddrV4},
    os::fd::AsRawFd,
};

use bytes::Bytes;
use ebpf_common::layout::PATH_FLOOR;
use nix::{
    cmsg_space,
    errno::Errno,
    sys::socket::{
        ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn, recvmsg, sendmsg, setsockopt,
        sockopt,
    },
};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::{io::Interest, net::UdpSocket};

use super::message::Train;
use crate::wireguard::shim_address::{FIRST, node_at};

const BUFFER_BYTES: usize = 2 << 20;
const UDP_HEADER_BYTES: usize = 8;
/// The datagram of a packet that every path must carry, with WireGuard's header and tag.
pub(super) const FLOOR_BYTES: usize = PATH_FLOOR as usize + 32;

/// A peer on one device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LinkId {
    /// The device's UDP port.
    pub(super) port: u16,
    pub(super) node: u32,
}

pub(super) struct Shim {
    socket: UdpSocket,
    port: u16,
    buffer: Vec<u8>,
}

impl Shim {
    pub(super) fn bind() -> io::Result<Self> {
        // Fails while the loopback interface is down.
        std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        let socket = Socket::new(Domain::IPV4, Type::DGRAM.nonblocking(), None)?;
        socket.bind_device(Some(b"lo"))?;
        socket.bind(&SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0).into())?;
        setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
        // Both only add speed.
        let _ = setsockopt(&socket, sockopt::UdpGroSegment, &true);
        let _ = setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_BYTES);
        let socket = UdpSocket::from_std(socket.into())?;
        Ok(Self {
            port: socket.local_addr()?.port(),
            socket,
            buffer: vec![0; 1 << 16],
        })
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    /// The next datagrams from a device; `None` for foreign ones. Cancel safe.
    pub(super) async fn receive(&mut self) -> Option<(LinkId, Train)> {
        let (descriptor, buffer) = (self.socket.as_raw_fd(), &mut self.buffer);
        let read = || {
            let mut space = cmsg_space!(libc::in_pktinfo, i32);
            let mut slices = [IoSliceMut::new(buffer)];
            let flags = MsgFlags::empty();
            let message = recvmsg::<SockaddrIn>(descriptor, &mut slices, Some(&mut space), flags)?;
            let (mut to, mut segment) = (0, message.bytes);
            for control in message.cmsgs()? {
                match control {
                    ControlMessageOwned::Ipv4PacketInfo(info) => to = info.ipi_addr.s_addr,
                    ControlMessageOwned::UdpGroSegments(size) => segment = size as usize,
                    _ => {}
                }
            }
            Ok((message.address, to, segment, message.bytes))
        };
        let read = self.socket.async_io(Interest::READABLE, read).await;
        let (from, to_be, segment, length) = read.ok()?;
        let link = LinkId {
            port: from?.port(),
            node: node_at((Ipv4Addr::from_bits(u32::from_be(to_be)), 0).into())?,
        };
        let bytes = Bytes::copy_from_slice(&self.buffer[..length]);
        Some((link, Train::new(segment.try_into().ok()?, bytes)?))
    }

    /// Hands relayed datagrams to a device, from the peer's endpoint on the shim.
    pub(super) fn deliver(&self, link: LinkId, train: &Train) {
        let source = libc::in_pktinfo {
            ipi_ifindex: 0,
            ipi_spec_dst: libc::in_addr {
                s_addr: (FIRST + link.node).to_be(),
            },
            ipi_addr: libc::in_addr { s_addr: 0 },
        };
        let to = SockaddrIn::from(SocketAddrV4::new(Ipv4Addr::LOCALHOST, link.port));
        let send = |bytes: &[u8], control: &[ControlMessage<'_>]| {
            let (descriptor, flags) = (self.socket.as_raw_fd(), MsgFlags::empty());
            sendmsg(
                descriptor,
                &[IoSlice::new(bytes)],
                control,
                flags,
                Some(&to),
            )
        };
        let segment = train.segment();
        let control = [
            ControlMessage::Ipv4PacketInfo(&source),
            ControlMessage::UdpGsoSegments(&segment),
        ];
        // The kernel refuses a train of too many segments.
        if train.bytes().len() <= segment.into() || send(train.bytes(), &control).is_err() {
            for datagram in train.datagrams() {
                let _ = send(datagram, &control[..1]);
            }
        }
    }
}

pub(super) fn check_raw_sockets() -> io::Result<()> {
    raw_socket(Domain::IPV4).map(drop)
}

fn raw_socket(domain: Domain) -> io::Result<Socket> {
    let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(Protocol::UDP))?;
    if domain == Domain::IPV6 {
        // The offset of UDP's checksum, which IPv6 requires and the kernel fills in (RFC 3542 section 3.1).
        let offset: libc::c_int = 6;
        let (level, name) = (libc::IPPROTO_IPV6, libc::IPV6_CHECKSUM);
        let (value, length) = ((&raw const offset).cast(), size_of_val(&offset) as _);
        // SAFETY: the descriptor is open, and `value` points to `length` bytes that outlive the call.
        Errno::result(unsafe { libc::setsockopt(socket.as_raw_fd(), level, name, value, length) })?;
    }
    Ok(socket)
}

/// Sees a survey's direct datagrams, which go to the device's port: `| 1: zero | 4: nonce | 1: round | padding |`. WireGuard
/// drops them.
pub(super) struct SurveySocket(Socket);

impl SurveySocket {
    pub(super) fn datagram(nonce: u32, round: u8) -> Vec<u8> {
        [&[0][..], &nonce.to_be_bytes(), &[round]].concat()
    }

    pub(super) fn open(peer: SocketAddr, nonce: u32) -> io::Result<Self> {
        use libc::{
            BPF_A, BPF_ADD, BPF_ALU, BPF_B, BPF_IND, BPF_JEQ, BPF_JMP, BPF_LD, BPF_LDX, BPF_MISC,
            BPF_MSH, BPF_RET, BPF_TXA,
        };
        let op = |code: u32, k| SockFilter::new(code as u16, 0, 0, k);
        let socket = raw_socket(Domain::for_address(peer))?;
        let payload = UDP_HEADER_BYTES as u32;
        // Passes those with the nonce, cut off after their round. Only IPv4 shows the IP header.
        socket.attach_filter(&[
            op(
                BPF_LDX | if peer.is_ipv4() { BPF_B | BPF_MSH } else { 0 },
                0,
            ),
            op(BPF_LD | BPF_IND, payload + 1),
            SockFilter::new((BPF_JMP | BPF_JEQ) as u16, 0, 3, nonce),
            op(BPF_MISC | BPF_TXA, 0),
            op(BPF_ALU | BPF_ADD, payload + 6),
            op(BPF_RET | BPF_A, 0),
            op(BPF_RET, 0),
        ])?;
        let socket = Self(socket);
        // These came before the filter.
        socket.rounds().for_each(drop);
        Ok(socket)
    }

    /// The rounds of the datagrams that have arrived.
    pub(super) fn rounds(&self) -> impl Iterator<Item = u8> {
        let mut buffer = [0; 128];
        std::iter::from_fn(move || {
            let length = (&self.0).read(&mut buffer).ok()?;
            buffer[..length].last().copied()
        })
    }
}

/// Sends datagrams to `to` from `port`, which a device owns. Errors count as loss: most candidates lead nowhere.
///
/// The raw socket lives only for the call, because the kernel offers it every UDP packet that the host receives.
pub(super) fn send_from<'a>(port: u16, to: SocketAddr, datagrams: impl Iterator<Item = &'a [u8]>) {
    let Ok(socket) = raw_socket(Domain::for_address(to)) else {
        return;
    };
    let host = SocketAddr::new(to.ip(), 0).into();
    for datagram in datagrams {
        if datagram.len() == FLOOR_BYTES && to.is_ipv4() {
            // Routers may fragment it, as they may the tunnel's own.
            let _ = set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::DONT);
        }
        let length = (UDP_HEADER_BYTES + datagram.len()) as u16;
        let header = [port, to.port(), length, 0].map(u16::to_be_bytes);
        let parts = [IoSlice::new(header.as_flattened()), IoSlice::new(datagram)];
        if socket.send_to_vectored(&parts, &host).is_err() {
            return;
        }
    }
}
