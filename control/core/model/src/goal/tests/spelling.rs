//! Other ways to save and to spell the same goals.

use super::*;

#[test]
fn utf_8_and_utf_16_with_a_byte_order_mark_give_the_same_text() {
    let text = file("env: { A: größe 🧵 \u{fffd} }");
    let marked = format!("\u{feff}{text}");
    for bytes in [
        text.as_bytes().to_vec(),
        marked.as_bytes().to_vec(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ] {
        assert_eq!(decode(&bytes).as_ref(), Ok(&text));
    }
}

#[test]
fn another_encoding_is_refused_with_its_line_and_the_way_to_save_it() {
    for (encoding, bytes, line) in [
        ("Latin-1", &b"a: b\r\n# Gr\xf6\xdfe\r\n"[..], 2),
        ("UTF-16LE without a mark", b"a\0:\0", 1),
        ("UTF-16BE without a mark", b"\0a\0:", 1),
        ("UTF-16 that is cut short", b"\xff\xfea\0\n\0b", 2),
        ("UTF-32LE", b"\xff\xfe\0\0a\0\0\0", 1),
        ("UTF-32BE", b"\0\0\xfe\xff\0\0\0a", 1),
    ] {
        let error = decode(bytes).unwrap_err();
        assert_eq!(error.line, line, "{encoding}");
        assert!(error.message.ends_with("save the file as UTF-8"), "{error}");
    }
}

#[test]
fn every_time_may_have_a_unit() {
    let times = |[hour, long, short]: [&str; 3]| {
        service(&format!(
            "startupSeconds: {hour}\n      terminationGracePeriodSeconds: {long}\n      minReadySeconds: {short}\n      \
             readiness: {{ tcp: {{ port: 1 }}, initialDelaySeconds: {hour}, periodSeconds: {long}, timeoutSeconds: {short} }}"
        ))
    };
    let plain = times(["3600", "120", "90"]);
    assert_eq!(plain.runtime.startup_s, Some(3_600));
    assert_eq!(times(["1h", "2m", "1m30s"]), plain);
    assert_eq!(times(["3_600", "\"120\"", "90.0"]), plain);
    for (time, way_out) in [
        ("2d", "use 1 to 86400"),
        ("-1", "use 1 to 86400"),
        ("1500ms", "use whole seconds"),
        ("1.5", "write 250ms, 90s"),
        ("soon", "write 250ms, 90s"),
    ] {
        let error = errors(&format!("startupSeconds: {time}"));
        assert!(
            error.starts_with("line 8: spec.services[0].startupSeconds: "),
            "{error}"
        );
        assert!(error.contains(time) && error.contains(way_out), "{error}");
    }
}

#[test]
fn the_case_of_a_fixed_word_does_not_matter() {
    let words = |udp, edge| {
        service(&format!(
            "ports: [{{ name: a, port: 1, protocol: {udp} }}]\n      constraints: {{ tier: [{edge}] }}"
        ))
    };
    assert_eq!(words("udp", "Edge"), words("UDP", "edge"));
}

#[test]
fn an_error_repeats_no_control_character() {
    for fields in [
        "\"a\\e[2J\": 1",
        "replicas: a\u{202e}",
        "env: { \"\\e\": \"\\0\" }",
    ] {
        let error = errors(fields);
        assert_eq!(crate::text::printable_lines(&error), error);
    }
}
