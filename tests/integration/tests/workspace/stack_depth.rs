//! The eBPF programs' stack as Linux 5.10 and 6.1 count it. Newer verifiers count less, and only the emulated tests run those.

use aya_obj::{Object, generated::bpf_insn};
use weft_netmanager::datapath::Primitives;

const LIMIT: i32 = 512;
const FRAME_ROUNDING: u32 = 32;
const FRAME_POINTER: u8 = 10;
/// Opcodes and instruction classes of RFC 9669.
const CALL: u8 = 0x85;
const MOVE: u8 = 0xbf;
const ADD: u8 = 0x07;
const LOAD: u8 = 1;
const STORES: [u8; 2] = [2, 3];

fn callee(code: &[bpf_insn], at: usize) -> Option<usize> {
    let it = &code[at];
    (it.code == CALL && it.src_reg() == 1).then(|| (at + 1).strict_add_signed(it.imm as isize))
}

/// The frames of the deepest chain that begins with the function at `start`.
fn deepest(code: &[bpf_insn], starts: &[usize], start: usize) -> Vec<i32> {
    let end = starts.iter().copied().filter(|it| *it > start).min();
    let (mut frame, mut is_pointer, mut chains) = (1, [false; 16], Vec::new());
    for at in start..end.unwrap_or(code.len()) {
        let it = &code[at];
        let (class, to) = (it.code & 7, usize::from(it.dst_reg()));
        let base = match class {
            LOAD => it.src_reg(),
            _ if STORES.contains(&class) => it.dst_reg(),
            _ => 0,
        };
        if base == FRAME_POINTER {
            frame = frame.max(-i32::from(it.off));
        } else if it.code == MOVE {
            is_pointer[to] = it.src_reg() == FRAME_POINTER;
        } else if it.code == ADD && std::mem::take(&mut is_pointer[to]) {
            frame = frame.max(-it.imm);
        }
        chains.extend(callee(code, at).map(|it| deepest(code, starts, it)));
    }
    let below = chains.into_iter().max_by_key(|it| it.iter().sum::<i32>());
    let frame = frame.cast_unsigned().next_multiple_of(FRAME_ROUNDING);
    [vec![frame.cast_signed()], below.unwrap_or_default()].concat()
}

#[test]
fn every_call_chain_fits_the_stack_of_linux_6_1() {
    check(Primitives::Native);
    check(Primitives::Portable);
}

fn check(primitives: Primitives) {
    let mut object = Object::parse(primitives.object()).expect("an ELF object");
    let sections = object.functions.keys().map(|it| it.0).collect();
    object.relocate_calls(&sections).expect("its calls resolve");
    let mut most = 0;
    for (name, program) in &object.programs {
        let code = &object.functions[&program.function_key()].instructions;
        let starts = Vec::from_iter((0..code.len()).filter_map(|at| callee(code, at)));
        let frames = deepest(code, &starts, 0);
        most = most.max(frames.iter().sum());
        assert!(
            most <= LIMIT,
            "{primitives:?} {name} has frames of {frames:?} bytes"
        );
    }
    assert!(most > LIMIT / 2, "the frames were not found");
}
