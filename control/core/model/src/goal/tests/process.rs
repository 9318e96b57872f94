//! Images, commands and variables: the forms that are taken, and the mistakes that would show only at the start.

use super::*;

#[test]
fn a_comma_that_splits_a_value_in_braces_is_refused_with_the_quoted_value() {
    for (fields, field, way_out) in [
        ("env: { HOSTS: a,b }", "env.HOSTS", "HOSTS: \"a,b\""),
        (
            "env: { HOSTS: a, b, c, X: y }",
            "env.HOSTS",
            "HOSTS: \"a, b, c\"",
        ),
        ("env: { PEERS: a:1,b:2 }", "env.PEERS", "PEERS: \"a:1,b:2\""),
        ("env: { Ö: ä, A: 1,2 }", "env.A", "A: \"1,2\""),
        (
            "env: [{ name: A, value: a,b }]",
            "env[0].value",
            "value: \"a,b\"",
        ),
        (
            "constraints: { labels: { zone: a,b } }",
            "constraints.labels.zone",
            "zone: \"a,b\"",
        ),
        ("requests: { cpu: 0,5 }", "requests.cpu", "cpu: \"0,5\""),
    ] {
        let error = errors(fields);
        let begin = format!("line 8: spec.services[0].{field}: in braces a comma ends");
        assert!(
            error.starts_with(&begin) && error.contains(way_out),
            "{error}"
        );
        assert_eq!(error.lines().count(), 1, "{error}");
    }
}

#[test]
fn variables_are_a_mapping_or_a_list_of_kubernetes_or_compose() {
    let want = [("A", "010"), ("HOSTS", "a=1,b=2"), ("TOKEN", "")];
    let want = BTreeMap::from(want.map(|(name, value)| (name.to_owned(), value.to_owned())));
    for env in [
        "{ A: 010, HOSTS: \"a=1,b=2\", TOKEN: }",
        "{ A: 010,TOKEN:, HOSTS: 'a=1,b=2', }",
        "{ TOKEN, A: 010, HOSTS: 'a=1,b=2' }",
        "\n        A: 010\n        HOSTS: a=1,b=2\n        TOKEN:",
        "[A=010, \"HOSTS=a=1,b=2\", TOKEN=]",
        "\n        - A=010\n        - HOSTS=a=1,b=2\n        - TOKEN=",
        "[{ name: A, value: 010 }, { name: HOSTS, value: 'a=1,b=2' }, { name: TOKEN }]",
    ] {
        assert_eq!(service(&format!("env: {env}")).env, want, "{env}");
    }
    for none in ["env:", "env: []", "env: {}"] {
        assert_eq!(service(none).env, BTreeMap::new());
    }
}

#[test]
fn input_that_no_program_can_be_given_is_refused_with_the_remedy() {
    let x = |bytes| "x".repeat(bytes);
    let many: Vec<_> = (0..20).map(|n| format!("A{n}={}", x(100_000))).collect();
    let probe = |words: &str| format!("liveness: {{ exec: {{ command: [{words}] }} }}");
    for (fields, field, way_out) in [
        (r#"env: { A: "x\0y" }"#, "env.A", "has a NUL"),
        (
            &format!("env: {{ A: {} }}", x(131_070)),
            "env.A",
            "put it in files",
        ),
        (
            &format!("env: [{}]", many.join(", ")),
            "command",
            "put large values in files",
        ),
        ("env: [HOSTS=a,b]", "env", "in quotes if it has a comma"),
        ("env: [PORTS=1,2]", "env", "in quotes if it has a comma"),
        ("env: [A=1, A=2]", "env", "set twice"),
        ("env: [WEFT_A=1]", "env", "set by Weft"),
        ("env: A=b", "env", "[NAME=value]"),
        (
            "env: [{ name: A, valueFrom: { secretKeyRef: { name: db, key: a } } }]",
            "env",
            "secrets: [{ name: SECRET, env: A }]",
        ),
        (r#"command: [a, "\0"]"#, "command[1]", "has a NUL"),
        (r#"command: [""]"#, "command[0]", "name the one to run"),
        (
            &format!("command: [a, {}]", x(131_072)),
            "command[1]",
            "at most 131071",
        ),
        (&probe(r#""a\0""#), "liveness.exec.command[0]", "has a NUL"),
        (
            &probe(&x(140_000)),
            "liveness.exec.command[0]",
            "put it in files",
        ),
        (r#"workingDir: "/a\0""#, "workingDir", "has a NUL"),
        (
            &format!("workingDir: /{}", x(256)),
            "workingDir",
            "255 between",
        ),
        (
            &format!("workingDir: {}", "/a".repeat(2_048)),
            "workingDir",
            "4095 bytes",
        ),
    ] {
        let error = errors(fields);
        let field = format!("spec.services[0].{field}");
        assert!(
            error.contains(&field) && error.contains(way_out),
            "{field}: {error}"
        );
    }
    let longest = format!(
        "env: {{ A: {} }}\n      command: [a, {}]",
        x(131_069),
        x(131_071)
    );
    assert_eq!(service(&longest).command[1].len(), 131_071);
}

#[test]
fn an_image_is_a_reference() {
    let image = |text: &str| parse(&file("").replace("image: a", &format!("image: {text:?}")));
    let digest = format!("sha256:{}", "0f".repeat(32));
    for good in [
        "nginx",
        "nginx:1.27-alpine_A",
        "localhost:5000/a/b__c.d--e",
        "Registry.Example/web:_1",
        "[2001:db8::1]:5000/web",
        "[2001:db8::1]/web:1",
        &format!("web@{digest}"),
        &format!("192.0.2.1:5000/web:1@{digest}"),
    ] {
        assert_eq!(image(good).err(), None, "{good}");
    }
    for (bad, way_out) in [
        ("Not An Image!!", "as in nginx:1.27"),
        ("", "as in nginx:1.27"),
        ("nginx ", "as in nginx:1.27"),
        ("a//b", "as in nginx:1.27"),
        ("a..b", "as in nginx:1.27"),
        ("${IMAGE}", "as in nginx:1.27"),
        ("host:port/web", "as in nginx:1.27"),
        (&"a".repeat(256), "as in nginx:1.27"),
        ("shop/Web", "lower case"),
        ("https://registry.example/web", "leave the scheme out"),
        ("nginx:", "write a tag"),
        ("nginx:1.0+build", "write a tag"),
        ("nginx@sha256:abc", "64 hexadecimal"),
    ] {
        let error = image(bad).unwrap_err().to_string();
        assert!(
            error.starts_with("line 7: spec.services[0].image: "),
            "{error}"
        );
        assert!(error.contains(way_out), "{error}");
    }
}

#[test]
fn a_comma_that_looks_like_part_of_an_argument_earns_a_warning() {
    let warnings = |command: &str| split_arguments(&file(&format!("command: {command}")));
    let warning = warnings("[etcd, --peers=a,b, -v]").remove(0).to_string();
    let begin = "line 8: spec.services[0].command: --peers=a,b is two arguments";
    assert!(warning.starts_with(begin), "{warning}");
    for fine in [
        "[a,b,c]",
        "[a, 'b,c']",
        "[a, \"b\",\"c\"]",
        "\n      - a,b\n      - c",
    ] {
        assert_eq!(warnings(fine), [], "{fine}");
    }
}
