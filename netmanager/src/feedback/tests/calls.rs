//! The call logic on conversations that no trace has.

use ebpf_common::call::{HEAD_LEN, Segment};

use super::*;
use crate::feedback::model::Meter;

/// Plays one flow across a wrap of the clock. A word is milliseconds to wait, or `>` or `<` with data, `SYN` or `FIN`.
fn play(kind: u32, script: &str) -> Sample {
    let (mut meter, mut sent, mut now) = (
        Meter::new(1),
        [0; 2],
        Duration::from_micros(u64::from(u32::MAX) - 50_000),
    );
    for (number, word) in script.split_whitespace().enumerate() {
        if let Ok(ms) = word.parse() {
            now += Duration::from_millis(ms);
            meter.samples[0].stuck = 0;
            meter.scan(now, Duration::from_secs(1));
            continue;
        }
        let (side, text) = (
            usize::from(word.starts_with('<')),
            word[1..].replace('_', " "),
        );
        let (flags, len) = match &*text {
            "SYN" => (Segment::SYN, 0),
            "FIN" => (Segment::CLOSES, 0),
            _ => (0, 40),
        };
        sent[side] += len;
        let segment = Segment {
            head: format!("{text:HEAD_LEN$}").as_bytes().try_into().unwrap(),
            len,
            next_seq: sent[side],
            ack: sent[1 - side],
            now_us: now.as_micros() as u32,
            flags: kind | flags | side as u32,
        };
        match number {
            0 => meter.open(0, 0, segment),
            _ => meter.note(0, segment),
        }
    }
    meter.samples.remove(0)
}

#[test]
fn a_call_fails_only_where_its_caller_expects_a_response() {
    for (script, answered, failures) in [
        ("<FIN", 0, 1),
        ("1000 >SYN 2000", 0, 1),
        ("<SYN >a 100 <b >FIN", 1, 0),
        ("<SYN >a 5000 <b", 1, 0),
        ("<SYN >a <FIN", 0, 1),
        ("<SYN >a >a 100 >FIN", 0, 1),
        ("<SYN 5000 >FIN", 0, 0),
        ("<SYN <SYN 100 <FIN", 0, 0),
        ("<SYN >a >FIN 100 <b <FIN", 1, 0),
        ("<SYN >a >FIN 100 <FIN", 0, 0),
        ("<SYN >log 2000 >log 2000 >FIN", 0, 0),
        ("<SYN >a <b >ack 2000 >FIN", 1, 0),
        ("<SYN >a <b >a <b >bye >FIN <FIN", 2, 0),
        ("<SYN >a <b >a <b >a 2000 >FIN", 2, 1),
        ("<SYN >GET <HTTP/1.1_404 >GET <HTTP/1.1_503", 1, 1),
        ("<SYN >GET <HTTP/1.1_101 >a 2000 >FIN", 1, 0),
        ("<SYN >POST <HTTP/1.1_413 >body 2000 >FIN", 1, 0),
        ("<SYN >POST 50 >a 50 >a 50 >a 50 <HTTP/1.1_200", 1, 0),
    ] {
        let sample = play(0, &format!(">SYN {script}"));
        assert_eq!(
            (sample.answered(), sample.failures()),
            (answered, failures),
            "{script}"
        );
    }
}

#[test]
fn a_stream_that_falls_silent_counts_only_if_it_carries_requests() {
    for (kind, opening, answers, pause_ms, want) in [
        (Segment::DATAGRAM, "", 10, 500, (true, 0)),
        (Segment::DATAGRAM, "", 10, 20, (true, 0)),
        (Segment::DATAGRAM, "", 10, 25_000, (false, 0)),
        (Segment::DATAGRAM, "", 3, 500, (false, 0)),
        (0, ">SYN <SYN >PRI_", 10, 500, (true, 1)),
        (0, ">SYN <SYN <settings >PRI_", 10, 500, (true, 1)),
        (0, ">SYN <SYN >AMQP", 20, 500, (false, 0)),
        (0, ">SYN <SYN", 20, 500, (false, 0)),
    ] {
        let script = [
            opening.to_owned(),
            " >a <b".repeat(answers),
            format!(" >a {pause_ms}").repeat(50),
        ];
        let sample = play(kind, &script.concat());
        assert_eq!(
            (sample.repeated > 0, sample.stuck),
            want,
            "{opening} {answers} {pause_ms}"
        );
    }
}
