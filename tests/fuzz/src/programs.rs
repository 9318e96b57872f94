//! Fuzzes the kernel programs (`BPF_PROG_TEST_RUN`) with sequences of pod packets, tunnel packets and backend changes.
//! [`judge`] checks each packet against the mesh's rules; [`ledger`] checks the flow tables at the end.
//!
//! One load serves all inputs of a thread; its flows are forgotten before each, so that an input means the same
//! whenever it is run.

mod draw;
mod judge;
mod ledger;

use std::{
    cell::RefCell,
    hash::{DefaultHasher, Hash, Hasher},
    sync::OnceLock,
};

use arbitrary::{Arbitrary, Result, Unstructured};
use ebpf_common::{
    addr::{NODE_ENDPOINT, Policy},
    layout::{BACKEND_DRAINING, BACKEND_LIVE, BACKEND_TARGETS, Backend, DIRECT_FLOWS},
};
use weft_tests::program::{
    Outcome, Sizes,
    packet::framed,
    stage::{CLIENT, REMOTE_BACKEND, Stage},
    wire,
};

use self::{
    draw::FuzzPacket,
    judge::{PacketOracle, PacketPort},
};

/// Local endpoints that send.
const SENDERS: [u32; 4] = [NODE_ENDPOINT, CLIENT, 3, 4];
/// A service declared on the node.
struct Service {
    number: u16,
    policy: Policy,
    /// As local endpoints' numbers; 0 is the other node's.
    backends: &'static [u32],
    /// The local endpoints that may call it.
    callers: &'static [u32],
}

const fn service(
    number: u16,
    policy: Policy,
    backends: &'static [u32],
    callers: &'static [u32],
) -> Service {
    Service {
        number,
        policy,
        backends,
        callers,
    }
}

static SERVICES: [Service; 5] = [
    service(5, Policy::Balanced, &[3, 4, 0], &SENDERS),
    service(6, Policy::Balanced, &[0], &[CLIENT, 3]),
    service(7, Policy::Closest, &[CLIENT], &[CLIENT, NODE_ENDPOINT]),
    service(8, Policy::Sticky, &[3], &[4]),
    service(9, Policy::Balanced, &[], &[CLIENT]),
];
/// The backend that serves on a port of its own, and the port.
const OTHER_TARGET: (u32, u16) = (4, 9090);
/// The client's connection quota. Each other kind of flow gets half as many.
const QUOTA: u32 = 4;
/// Limit on opening and lingering connections.
const AGEING: u32 = 6;
/// Longer sequences add nothing.
const LONGEST: usize = 24;

/// Receives each outcome's class, which stands in for coverage of the kernel code.
pub(crate) static LISTENER: OnceLock<fn(u64)> = OnceLock::new();

thread_local! {
    /// One stage where nearly every connection is direct-mapped, and one where none is.
    static STAGES: [RefCell<Stage>; 2] = [DIRECT_FLOWS, 1].map(|places| RefCell::new(stage(places)));
}

/// One step of a sequence.
enum Step {
    /// A local endpoint sends.
    Send { from: u8, packet: FuzzPacket },
    /// A packet arrives from the tunnel.
    Bring(FuzzPacket),
    /// The receiver of an earlier packet mirrors it, with other flags if it is TCP.
    Answer { which: u8, flags: u8 },
    /// An earlier packet is sent once more, with other flags where it is a segment.
    Repeat { which: u8, flags: u8 },
    /// An earlier packet, or its answer, in two fragments.
    Cut { which: u8, at: u8, answers: bool },
    /// A backend dies, drains or lives again.
    Turn { backend: u8, to: u8 },
}

impl<'a> Arbitrary<'a> for Step {
    fn arbitrary(u: &mut Unstructured<'a>) -> Result<Self> {
        Ok(match u.int_in_range(0..=15)? {
            0..=5 => Self::Send {
                from: u.arbitrary()?,
                packet: u.arbitrary()?,
            },
            6..=7 => Self::Bring(u.arbitrary()?),
            8..=11 => Self::Answer {
                which: u.int_in_range(0..=3)?,
                flags: draw::flags(u)?,
            },
            12..=13 => Self::Repeat {
                which: u.int_in_range(0..=7)?,
                flags: draw::flags(u)?,
            },
            14 => Self::Cut {
                which: u.int_in_range(0..=3)?,
                at: u.arbitrary()?,
                answers: u.arbitrary()?,
            },
            _ => Self::Turn {
                backend: u.arbitrary()?,
                to: u.arbitrary()?,
            },
        })
    }
}

/// A packet that was sent, and where it went.
struct PastPacket {
    from: PacketPort,
    sent: Vec<u8>,
    to: PacketPort,
    seen: Vec<u8>,
}

fn stage(places: u32) -> Stage {
    let mut stage = Stage::new(Sizes {
        primitives: Sizes::default().primitives,
        flows: 256,
        recent: 4096,
        ageing: AGEING,
        places,
    });
    stage.limit(CLIENT, QUOTA);
    for service in &SERVICES {
        let indexes: Vec<u32> = service.backends.iter().map(|&it| index(it)).collect();
        let &Service { number, policy, .. } = service;
        // Without callers all may.
        if service.callers.len() == SENDERS.len() {
            stage.service(policy, number, &indexes);
        } else {
            stage.service_for(service.callers, policy, number, &indexes);
        }
        let (other, target) = OTHER_TARGET;
        stage.retarget(index(other), number, target);
    }
    stage
}

/// The index of a backend, as the stage numbers them.
fn index(number: u32) -> u32 {
    if number == 0 {
        REMOTE_BACKEND
    } else {
        10 + number
    }
}

pub(crate) fn run(data: &[u8]) {
    let which = data.len() % 2;
    STAGES.with(|stages| {
        sequence(
            &mut stages[which].borrow_mut(),
            &mut Unstructured::new(data),
        )
    });
}

fn sequence(stage: &mut Stage, input: &mut Unstructured<'_>) {
    stage.node.forget_flows();
    let mut judge = PacketOracle::default();
    for number in [0, CLIENT, 3, 4] {
        turn(stage, &mut judge, number, BACKEND_LIVE);
    }
    let mut past = Vec::new();
    for _ in 0..LONGEST {
        if input.is_empty() {
            break;
        }
        let Ok(step) = Step::arbitrary(input) else {
            break;
        };
        let (from, packets) = match step {
            Step::Send { from, packet } => {
                let from = SENDERS[usize::from(from) % SENDERS.len()];
                (PacketPort::Pod(from), vec![packet.bytes(Some(from))])
            }
            Step::Bring(packet) => (PacketPort::Tunnel, vec![packet.bytes(None)]),
            Step::Answer { which, flags } => match earlier(&past, which) {
                Some(earlier) => (earlier.to, vec![draw::answer(&earlier.seen, flags)]),
                None => continue,
            },
            Step::Repeat { which, flags } => match earlier(&past, which) {
                Some(earlier) => (earlier.from, vec![draw::again(&earlier.sent, flags)]),
                None => continue,
            },
            Step::Cut { which, at, answers } => match earlier(&past, which) {
                Some(earlier) if answers => {
                    (earlier.to, draw::cut(&wire::mirrored(&earlier.seen), at))
                }
                Some(earlier) => (earlier.from, draw::cut(&earlier.sent, at)),
                None => continue,
            },
            Step::Turn { backend, to } => {
                let backend = [0, CLIENT, 3, 4][usize::from(backend) % 4];
                let flags = [0, BACKEND_LIVE, BACKEND_DRAINING][usize::from(to) % 3];
                turn(stage, &mut judge, backend, flags);
                continue;
            }
        };
        for bytes in packets {
            let outcome = send(stage, from, &bytes);
            let judged = judge.judge(from, &bytes, &outcome);
            tell(stage, from, &bytes, judged.as_ref().map(|(to, _)| *to));
            if let Some((to, seen)) = judged {
                past.push(PastPacket {
                    from,
                    sent: bytes,
                    to,
                    seen,
                });
            }
        }
    }
    ledger::check(stage);
}

fn earlier(past: &[PastPacket], which: u8) -> Option<&PastPacket> {
    // The newest has the smallest number.
    past.iter()
        .rev()
        .nth(usize::from(which) % past.len().max(1))
}

fn turn(stage: &mut Stage, judge: &mut PacketOracle, number: u32, flags: u32) {
    let has_own = number == OTHER_TARGET.0 && flags != 0;
    let backend = Backend {
        flags: flags | if has_own { BACKEND_TARGETS } else { 0 },
        ..if number == 0 {
            Stage::remote_backend()
        } else {
            Stage::local_backend(number)
        }
    };
    stage.node.backend(index(number), &backend);
    judge.turned(number, flags);
}

fn send(stage: &mut Stage, from: PacketPort, bytes: &[u8]) -> Outcome {
    match from {
        PacketPort::Pod(number) => {
            let sender = stage.limited(number);
            stage.node.from_pod(&sender, &framed(bytes))
        }
        PacketPort::Tunnel => stage.node.from_tunnel(bytes),
    }
}

/// Tells the listener what sort of outcome a packet had.
fn tell(stage: &mut Stage, from: PacketPort, bytes: &[u8], to: Option<PacketPort>) {
    let Some(listener) = LISTENER.get() else {
        return;
    };
    let mut hasher = DefaultHasher::new();
    let header = bytes.first().map(|first| first >> 4);
    (from, to, header, stage.node.take_counts()).hash(&mut hasher);
    listener(hasher.finish());
}
