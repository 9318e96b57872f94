//! Tells if the kernel's configuration has changed, so that an idle node lists nothing.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use nix::{
    errno::Errno,
    sys::socket::{
        AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, socket,
    },
};
use tokio::io::{Interest, unix::AsyncFd};

/// `RTNLGRP_LINK`, `_IPV4_ROUTE`, `_IPV6_ROUTE`, `_IPV4_NETCONF` and `_IPV6_NETCONF` (linux/rtnetlink.h).
const ROUTING_GROUPS: [u32; 5] = [1, 7, 11, 24, 25];
/// `NFNLGRP_NFTABLES` (linux/netfilter/nfnetlink.h).
const NFTABLES_GROUP: u32 = 7;

/// A subscription to netlink multicast groups. It is silent if the kernel lacks the protocol.
#[derive(Debug)]
pub(super) struct Events(Option<OwnedFd>);

impl Events {
    /// Links, routes and forwarding switches.
    pub(super) fn of_routing() -> Self {
        Self(subscribe(SockProtocol::NetlinkRoute, &ROUTING_GROUPS).ok())
    }

    pub(super) fn of_nftables() -> Self {
        Self(subscribe(SockProtocol::NetlinkNetFilter, &[NFTABLES_GROUP]).ok())
    }

    /// Waits until an event is queued. Needs a runtime with I/O.
    pub(super) async fn arrived(&self) {
        #[expect(
            deprecated,
            reason = "a borrowed descriptor cannot be closed or replaced"
        )]
        let socket = self.0.as_ref().map(|it| AsyncFd::new(it.as_fd()));
        match socket {
            // An overflow shows as an error.
            Some(Ok(socket)) => _ = socket.ready(Interest::READABLE | Interest::ERROR).await,
            _ => std::future::pending().await,
        }
    }

    /// Discards the queued events; true if there was any.
    pub(super) fn drain(&self) -> bool {
        let Some(socket) = &self.0 else {
            return false;
        };
        let mut has_changed = false;
        while let Ok(_) | Err(Errno::ENOBUFS) =
            recv(socket.as_raw_fd(), &mut [0], MsgFlags::MSG_DONTWAIT)
        {
            has_changed = true;
        }
        has_changed
    }
}

fn subscribe(protocol: SockProtocol, groups: &[u32]) -> nix::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC;
    let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;
    let mask = groups.iter().map(|group| 1 << (group - 1)).sum();
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, mask))?;
    Ok(socket)
}
