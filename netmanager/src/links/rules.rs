//! The rules that lead the mesh's packets to our routing table, by rtnetlink.
//!
//! ```text
//!  5746: iif lo to MESH lookup TABLE       the host's own packets
//!  5747: from MESH to MESH blackhole       forwarded, and says to come from the mesh: forged
//!  5748: to MESH lookup TABLE              forwarded for an unattached pod
//!  5749: to MESH unreachable               somebody has emptied TABLE
//! ```
//!
//! Packets from the node endpoint are trusted as the node's, so only local processes may use a mesh source address.
//! Spoofed packets are dropped silently, because a reply would go to the spoofed address. (IPv4 drops them as martians
//! anyway; IPv6 does not.)
//!
//! The rules carry protocol `kernel`, the only one that systemd-networkd leaves alone. No fixed priority is ahead of a VPN's: a
//! rule without one, as wg-quick adds them, goes before all others. So ours move ahead of any rule that would route their packets.

use std::net::IpAddr;

use futures::TryStreamExt;
use ipnet::IpNet;
use netlink_packet_route::{
    AddressFamily,
    route::RouteProtocol,
    rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage},
};
use rtnetlink::IpVersion;

use super::{
    Links, LinksError, failed,
    node::{TABLE, ignore_existing},
};

/// Our first priority unless another rule conflicts.
const PRIORITY: u32 = 5_746;
const RULES: u32 = RuleKind::ALL.len() as u32;
/// `RT_TABLE_LOCAL`: it delivers to the node endpoint's addresses, and stays ahead of ours.
const LOCAL: u8 = 255;
const PROTOCOL: RuleAttribute = RuleAttribute::Protocol(RouteProtocol::Kernel);

/// The rules of the module's text, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RuleKind {
    Own,
    Forged,
    Foreign,
    Guard,
}

impl RuleKind {
    const ALL: [Self; 4] = [Self::Own, Self::Forged, Self::Foreign, Self::Guard];
}

/// One of our rules, for one prefix of the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Rule {
    mesh: IpNet,
    kind: RuleKind,
    priority: u32,
}

impl Rule {
    fn message(&self) -> RuleMessage {
        let mut message = RuleMessage::default();
        let (network, length) = (self.mesh.network(), self.mesh.prefix_len());
        message.header.family = family_of(self.mesh);
        message.header.dst_len = length;
        let attributes = &mut message.attributes;
        attributes.extend([
            RuleAttribute::Priority(self.priority),
            RuleAttribute::Destination(network),
            PROTOCOL,
        ]);
        message.header.action = match self.kind {
            RuleKind::Own => {
                attributes.extend([
                    RuleAttribute::Iifname("lo".to_owned()),
                    RuleAttribute::Table(TABLE),
                ]);
                RuleAction::ToTable
            }
            RuleKind::Forged => {
                message.header.src_len = length;
                attributes.push(RuleAttribute::Source(network));
                RuleAction::Blackhole
            }
            RuleKind::Foreign => {
                attributes.push(RuleAttribute::Table(TABLE));
                RuleAction::ToTable
            }
            RuleKind::Guard => RuleAction::Unreachable,
        };
        message
    }

    /// `None` for a foreign rule. Rules of the first release have no protocol.
    fn read(message: &RuleMessage) -> Option<Self> {
        let has = |attribute| message.attributes.contains(&attribute);
        let (mesh, priority) = (destination(message)?, priority(message));
        let is_forged = has(RuleAttribute::Source(mesh.network()));
        let kind = match message.header.action {
            RuleAction::ToTable if !has(RuleAttribute::Table(TABLE)) => return None,
            RuleAction::ToTable if has(RuleAttribute::Iifname("lo".to_owned())) => RuleKind::Own,
            RuleAction::ToTable => RuleKind::Foreign,
            RuleAction::Blackhole if is_forged && (has(PROTOCOL) || priority == PRIORITY + 1) => {
                RuleKind::Forged
            }
            RuleAction::Unreachable if has(PROTOCOL) && takes(message, mesh) => RuleKind::Guard,
            _ => return None,
        };
        Some(Self {
            mesh,
            kind,
            priority,
        })
    }
}

fn family_of(prefix: IpNet) -> AddressFamily {
    match prefix.addr() {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    }
}

fn priority(message: &RuleMessage) -> u32 {
    let found = message.attributes.iter().find_map(|it| match it {
        RuleAttribute::Priority(priority) => Some(*priority),
        _ => None,
    });
    found.unwrap_or(0)
}

fn destination(message: &RuleMessage) -> Option<IpNet> {
    message.attributes.iter().find_map(|it| match it {
        RuleAttribute::Destination(address) => IpNet::new(*address, message.header.dst_len).ok(),
        _ => None,
    })
}

/// Whether a rule may match an unmarked packet of the host to the mesh.
fn takes(message: &RuleMessage, mesh: IpNet) -> bool {
    let is_for_others = message.attributes.iter().any(|it| match it {
        RuleAttribute::FwMark(mark) => *mark != 0,
        RuleAttribute::Iifname(name) => name != "lo",
        RuleAttribute::L3MDev(is_vrf) => *is_vrf,
        RuleAttribute::Source(_) | RuleAttribute::Oifname(_) => true,
        _ => false,
    });
    let overlaps = destination(message).is_none_or(|to| to.contains(&mesh) || mesh.contains(&to));
    (overlaps && !is_for_others) != message.header.flags.contains(RuleFlags::Invert)
}

/// The first of our priorities among the host's rules; the error is the priority of a rule that leaves no room before it.
fn first_priority(present: &[RuleMessage], mesh: IpNet) -> Result<u32, u32> {
    let (local, others): (Vec<_>, Vec<_>) = present
        .iter()
        .filter(|it| {
            it.header.family == family_of(mesh) && Rule::read(it).is_none() && takes(it, mesh)
        })
        // A rule that refuses is an operator's decision, and lets nothing out.
        .filter(|it| matches!(it.header.action, RuleAction::ToTable | RuleAction::Goto))
        .partition(|it| it.header.table == LOCAL);
    let floor = local.into_iter().map(priority).min().unwrap_or(0);
    match others.into_iter().map(priority).min() {
        Some(other) if other < PRIORITY + RULES => other
            .checked_sub(RULES)
            .filter(|first| *first > floor)
            .ok_or(other),
        _ => Ok(PRIORITY),
    }
}

impl Links {
    /// Adds the rules for these prefixes before removing our stale ones, so there is no gap.
    pub(super) async fn ensure_rules(&self, prefixes: &[IpNet]) -> Result<(), LinksError> {
        let present = self.rules().await?;
        let mut wanted = Vec::new();
        for &mesh in prefixes {
            let first = first_priority(&present, mesh).unwrap_or_else(|priority| {
                tracing::warn!(%mesh, priority, "an ip rule may divert the host's mesh-bound packets, and Weft's rules do not \
                 fit before it: give it a priority above 5749");
                PRIORITY
            });
            let rules = RuleKind::ALL.into_iter().zip(first..);
            wanted.extend(rules.map(|(kind, priority)| Rule {
                mesh,
                kind,
                priority,
            }));
        }
        for rule in &wanted {
            let mut request = self.handle.rule().add();
            *request.message_mut() = rule.message();
            ignore_existing(request.execute().await).map_err(|source| {
                failed(
                    format!("make the rule {} for {}", rule.priority, rule.mesh),
                    source,
                )
            })?;
        }
        // A guard is ours only for a prefix that leads, or is to lead, to our table.
        let leading = present
            .iter()
            .filter(|it| it.attributes.contains(&RuleAttribute::Table(TABLE)));
        let ours: Vec<_> = leading
            .filter_map(destination)
            .chain(prefixes.iter().copied())
            .collect();
        // The last first: a guard must not be left ahead of the look-ups.
        for message in present.into_iter().rev() {
            let is_stale =
                |rule| !wanted.contains(&rule) || !message.attributes.contains(&PROTOCOL);
            if Rule::read(&message)
                .filter(|rule| ours.contains(&rule.mesh))
                .is_some_and(is_stale)
            {
                let result = self.handle.rule().del(message).execute().await;
                result.map_err(|source| failed("remove an old rule", source))?;
            }
        }
        Ok(())
    }

    async fn rules(&self) -> Result<Vec<RuleMessage>, LinksError> {
        let mut all = Vec::new();
        for version in [IpVersion::V4, IpVersion::V6] {
            let listed = self
                .handle
                .rule()
                .get(version)
                .execute()
                .try_collect::<Vec<_>>();
            all.extend(
                listed
                    .await
                    .map_err(|source| failed("list rules", source))?,
            );
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_reads_back_and_only_ours_are_ours() {
        for mesh in ["10.16.0.0/12", "fd12:3456:789a::/48"] {
            let mesh = mesh.parse().unwrap();
            for (kind, priority) in RuleKind::ALL.into_iter().zip(100..) {
                let rule = Rule {
                    mesh,
                    kind,
                    priority,
                };
                let mut message = rule.message();
                assert_eq!(Rule::read(&message), Some(rule));
                message
                    .attributes
                    .retain(|it| *it != PROTOCOL && *it != RuleAttribute::Table(TABLE));
                assert_eq!(Rule::read(&message), None);
            }
        }
    }

    #[test]
    fn ours_stand_behind_the_local_table_and_ahead_of_rules_that_take_their_packets() {
        let rule = |priority, table, mark, flags| {
            let mut message = RuleMessage::default();
            (message.header.family, message.header.table) = (AddressFamily::Inet, table);
            message.header.flags = flags;
            message.header.action = match table {
                0 => RuleAction::Prohibit,
                _ => RuleAction::ToTable,
            };
            message.attributes = vec![
                RuleAttribute::Priority(priority),
                RuleAttribute::FwMark(mark),
            ];
            message
        };
        let plain = RuleFlags::empty();
        for (other, want) in [
            (rule(32_766, 254, 0, plain), Ok(PRIORITY)),
            (rule(9, 7, 0x200, plain), Ok(PRIORITY)),
            (rule(200, 0, 0, plain), Ok(PRIORITY)),
            (rule(5_270, 52, 0, plain), Ok(5_266)),
            (rule(5_745, 7, 51_820, RuleFlags::Invert), Ok(5_741)),
            (rule(104, 7, 0, plain), Err(104)),
        ] {
            let present = [rule(100, LOCAL, 0, plain), other];
            assert_eq!(
                first_priority(&present, "10.16.0.0/12".parse().unwrap()),
                want
            );
        }
    }
}
