//! Other ways to save and to spell the same goals.

use super::*;

#[test]
fn every_encoding_of_yaml_gives_the_same_text() {
    let text = file("env: { A: größe 🧵 }");
    for marked in [text.clone(), format!("\u{feff}{text}")] {
        let (utf16, utf32) = (|| marked.encode_utf16(), || marked.chars().map(u32::from));
        for bytes in [
            marked.as_bytes().to_vec(),
            utf16().flat_map(u16::to_le_bytes).collect(),
            utf16().flat_map(u16::to_be_bytes).collect(),
            utf32().flat_map(u32::to_le_bytes).collect(),
            utf32().flat_map(u32::to_be_bytes).collect(),
        ] {
            assert_eq!(decode(&bytes).as_ref(), Ok(&text));
        }
    }
    let cut = decode(b"\xff\xfea\0b").unwrap_err().to_string();
    assert!(cut.contains("save it as UTF-8"), "{cut}");
}

#[test]
fn latin_1_is_taken_in_a_comment_and_named_in_a_value() {
    let latin1 = |fields| file(fields).chars().map(|c| c as u8).collect::<Vec<_>>();
    let text = decode(&latin1("# Größe")).unwrap();
    assert_eq!(parse(&text), parse(&file("")));
    let error = decode(&latin1("env: { A: Größe }"))
        .unwrap_err()
        .to_string();
    assert!(
        error.starts_with("line 8: spec.services[0].env.A: "),
        "{error}"
    );
    assert!(error.ends_with("save the file as UTF-8"), "{error}");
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
