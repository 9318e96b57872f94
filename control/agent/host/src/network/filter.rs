//! The tc filters on the node's end of an egress link, in classic BPF (networking/filter.rst of the kernel).
//!
//! | direction | passes |
//! |---|---|
//! | from the instance | IP from its own addresses, unless it is for the mesh, the loopback or a group |
//! | to the instance | packets with [`REPLY_MARK`] |
//!
//! Only the rule set marks, and only replies and the visitors of ports with `local`. Without it the link is therefore dead instead of open.

use std::{collections::BTreeSet, io, net::IpAddr};

use futures::StreamExt;
use ipnet::IpNet;
use rtnetlink::{
    Handle,
    packet_core::{
        DefaultNla, NLM_F_ACK, NLM_F_CREATE, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
    },
    packet_route::{
        RouteNetlinkMessage,
        tc::{TcAttribute, TcHandle, TcMessage, TcOption},
    },
};

use super::kernel::{failed_to, or_existing};

/// Set after routing and all other rules, and cleared by the veth pair, so no other software sees it.
pub(super) const REPLY_MARK: u32 = 0x5746_6f6b;
/// "This network", loopback, multicast and broadcast; `::/16` has the loopback and the mapped IPv4 addresses.
const NOT_UNICAST: [&str; 5] = [
    "0.0.0.0/8",
    "127.0.0.0/8",
    "224.0.0.0/3",
    "::/16",
    "ff00::/8",
];

/// Opcodes (linux/bpf_common.h).
const LOAD_WORD: u16 = 0x20;
const AND: u16 = 0x54;
const JUMP: u16 = 0x05;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;
/// Offsets that load the packet's metadata: `SKF_AD_OFF` plus `SKF_AD_PROTOCOL` or `SKF_AD_MARK` (linux/filter.h).
const ETHER_TYPE: u32 = 0xffff_f000;
const MARK: u32 = ETHER_TYPE + 20;
/// `TC_ACT_OK` and `TC_ACT_SHOT`.
const PASS: Instruction = Instruction::new(RETURN, 0);
const DROP: Instruction = Instruction::new(RETURN, 2);

/// Attributes of the classifier `bpf` (linux/pkt_cls.h).
const TCA_BPF_OPS_LEN: u16 = 4;
const TCA_BPF_OPS: u16 = 5;
const TCA_BPF_FLAGS: u16 = 8;
const TCA_BPF_FLAG_ACT_DIRECT: u32 = 1;
const ETH_P_ALL: u16 = 3;

/// `struct sock_filter`.
#[derive(Clone, Copy, Debug)]
struct Instruction {
    code: u16,
    skip_if_true: u8,
    skip_if_false: u8,
    operand: u32,
}

impl Instruction {
    const fn new(code: u16, operand: u32) -> Self {
        Self {
            code,
            skip_if_true: 0,
            skip_if_false: 0,
            operand,
        }
    }

    fn skip_next_if_equal(value: u32) -> Self {
        Self {
            skip_if_true: 1,
            ..Self::new(JUMP_IF_EQUAL, value)
        }
    }

    fn bytes(&self) -> Vec<u8> {
        let skips = [self.skip_if_true, self.skip_if_false];
        [
            &self.code.to_ne_bytes()[..],
            &skips,
            &self.operand.to_ne_bytes(),
        ]
        .concat()
    }
}

/// An address as 32-bit words, each with its offset in the frame.
fn words(address: IpAddr, offset: u32) -> Vec<(u32, u32)> {
    let bytes = match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let words = bytes
        .as_chunks()
        .0
        .iter()
        .map(|word| u32::from_be_bytes(*word));
    (offset..).step_by(4).zip(words).collect()
}

fn drop_unless((offset, value): (u32, u32)) -> [Instruction; 3] {
    let load = Instruction::new(LOAD_WORD, offset);
    [load, Instruction::skip_next_if_equal(value), DROP]
}

fn drop_if_within(prefix: IpNet, offset: u32) -> Vec<Instruction> {
    let masked = words(prefix.network(), offset).into_iter();
    let masked = masked.zip(words(prefix.netmask(), offset));
    let mut code = vec![DROP];
    for ((offset, value), (_, mask)) in masked.rev().filter(|(_, (_, mask))| *mask != 0) {
        let compare = Instruction {
            skip_if_false: code.len() as u8,
            ..Instruction::new(JUMP_IF_EQUAL, value)
        };
        let load = Instruction::new(LOAD_WORD, offset);
        code.splice(..0, [load, Instruction::new(AND, mask), compare]);
    }
    code
}

fn from_instance(own: &[IpAddr], mesh: &BTreeSet<IpNet>) -> Vec<Instruction> {
    let fixed = NOT_UNICAST.map(|text| text.parse().expect("the constants are prefixes"));
    let mut code = Vec::new();
    for &address in own {
        // The offsets include the Ethernet header.
        let (ether_type, source, destination) = match address {
            IpAddr::V4(_) => (0x0800, 26, 30),
            IpAddr::V6(_) => (0x86dd, 22, 38),
        };
        let checks = words(address, source).into_iter().flat_map(drop_unless);
        let mut checks: Vec<_> = checks.collect();
        for prefix in mesh.iter().chain(&fixed) {
            if prefix.addr().is_ipv4() == address.is_ipv4() {
                checks.extend(drop_if_within(*prefix, destination));
            }
        }
        checks.push(PASS);
        code.extend([
            Instruction::new(LOAD_WORD, ETHER_TYPE),
            Instruction::skip_next_if_equal(ether_type),
            Instruction::new(JUMP, checks.len() as u32),
        ]);
        code.extend(checks);
    }
    code.push(DROP);
    code
}

/// Installs both filters on a link, or replaces them atomically. `own` has one address of each family.
pub(super) async fn install(
    netlink: &Handle,
    link: u32,
    own: &[IpAddr],
    mesh: &BTreeSet<IpNet>,
) -> io::Result<()> {
    let handle = |major, minor| TcHandle { major, minor };
    let mut qdisc = TcMessage::with_index(link.cast_signed());
    (qdisc.header.handle, qdisc.header.parent) = (handle(u16::MAX, 0), TcHandle::CLSACT);
    qdisc.attributes = vec![TcAttribute::Kind("clsact".to_owned())];
    let added = request(netlink, RouteNetlinkMessage::NewQueueDiscipline(qdisc)).await;
    or_existing(added.map_err(failed_to("add the qdisc clsact (module sch_ingress)")))?;

    let to_instance = [&drop_unless((MARK, REPLY_MARK))[..], &[PASS]].concat();
    for (hook, code) in [
        (TcHandle::MIN_INGRESS, from_instance(own, mesh)),
        (TcHandle::MIN_EGRESS, to_instance),
    ] {
        let options = [
            (TCA_BPF_OPS_LEN, (code.len() as u16).to_ne_bytes().to_vec()),
            (
                TCA_BPF_OPS,
                code.iter().flat_map(Instruction::bytes).collect(),
            ),
            (
                TCA_BPF_FLAGS,
                TCA_BPF_FLAG_ACT_DIRECT.to_ne_bytes().to_vec(),
            ),
        ];
        let options = options.map(|(kind, value)| TcOption::Other(DefaultNla::new(kind, value)));
        let mut filter = TcMessage::with_index(link.cast_signed());
        (filter.header.handle, filter.header.parent) = (handle(0, 1), handle(u16::MAX, hook));
        // Priority 1, all protocols.
        filter.header.info = (1 << 16) | u32::from(ETH_P_ALL.to_be());
        filter.attributes = vec![
            TcAttribute::Kind("bpf".to_owned()),
            TcAttribute::Options(options.to_vec()),
        ];
        let added = request(netlink, RouteNetlinkMessage::NewTrafficFilter(filter)).await;
        added.map_err(failed_to("add a tc filter (module cls_bpf)"))?;
    }
    Ok(())
}

async fn request(netlink: &Handle, message: RouteNetlinkMessage) -> Result<(), rtnetlink::Error> {
    let mut message = NetlinkMessage::from(message);
    message.header.flags = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE;
    let mut responses = netlink.clone().request(message)?;
    while let Some(response) = responses.next().await {
        if let NetlinkPayload::Error(error) = response.payload
            && error.code.is_some()
        {
            return Err(rtnetlink::Error::NetlinkError(error));
        }
    }
    Ok(())
}
