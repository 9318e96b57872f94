//! Keeps a goal's pod from the clouds' metadata services, by routing rules in its network namespace.
//!
//! ```text
//!  1: to 169.254.169.254 ipproto tcp dport 1-52 prohibit        (and 54-65534)
//! ```
//!
//! A route would also stop DNS, which Google serves at that address. The rules last as long as the namespace, since the pod
//! keeps its primary interface when it leaves the mesh.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::{
    IpProtocol,
    rule::{RuleAction, RuleAttribute, RulePortRange},
};
use netmanager_api::cni::METADATA_SERVICES;
use nix::errno::Errno;
use rtnetlink::Handle;

use crate::{
    error::Error,
    pair::{family, is},
    wiring::PROTOCOL,
};

/// All but DNS. A rule cannot name port 65535.
const PORTS: [(u16, u16); 2] = [(1, 52), (54, 65_534)];
/// Right after the pod's own addresses, and before the rules of other plugins.
const PRIORITY: u32 = 1;
/// The rule is there from an earlier try, or the kernel has no policy routing for the family, unlike any cloud's.
const HARMLESS: [Errno; 3] = [Errno::EEXIST, Errno::EAFNOSUPPORT, Errno::EOPNOTSUPP];

/// Runs inside the pod's namespace.
pub(crate) async fn block(netlink: &Handle) -> Result<(), Error> {
    for address in METADATA_SERVICES {
        for (start, end) in PORTS {
            match prohibit(netlink, address, RulePortRange { start, end }).await {
                Err(error) if HARMLESS.iter().any(|it| is(&error, *it)) => {}
                added => added.map_err(Error::kernel(format!(
                    "keep the pod from the metadata service at {address}"
                )))?,
            }
        }
    }
    Ok(())
}

async fn prohibit(
    netlink: &Handle,
    address: IpAddr,
    ports: RulePortRange,
) -> Result<(), rtnetlink::Error> {
    let mut add = netlink
        .rule()
        .add()
        .action(RuleAction::Prohibit)
        .priority(PRIORITY);
    let rule = add.message_mut();
    rule.header.family = family(address);
    rule.header.dst_len = IpNet::from(address).prefix_len();
    rule.attributes.extend([
        RuleAttribute::Destination(address),
        RuleAttribute::IpProtocol(IpProtocol::Tcp),
        RuleAttribute::DestinationPortRange(ports),
        RuleAttribute::Protocol(PROTOCOL),
    ]);
    add.execute().await
}
