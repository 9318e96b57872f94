//! Leads that are known by host names.

use std::{
    fs::{self, File},
    process::Command,
};

use crate::{Leads, done, refused, text};

#[test]
fn a_lead_is_founded_added_asked_and_joined_by_its_name() {
    let mut leads = Leads::new();
    let dir = leads.dir.path().to_owned();
    let words = |line: &str| done(&dir, &line.split(' ').collect::<Vec<_>>());
    words("cert issue --ca ca --role lead --name a --issuer --out lead-a");
    let [a, b] = [0, 1].map(|it| format!("localhost:{}", leads.addresses[it].port()));
    let first = ["--mesh=ca/mesh.json", &format!("--peer=a={a}")];
    leads.group.start_lead(0, &first).unwrap();
    let second = ["--advertise", &b, &format!("--join=a={a}")];
    leads.group.start_lead(1, &second).unwrap();

    let added = leads.answer(&["lead", "add", "b", "--address", &b, "--wait", "60s"]);
    assert_eq!(added["address"], leads.addresses[1].to_string());
    assert_eq!(added["join"][0], format!("a={a}"));
    let listed = leads.answer(&["lead", "list"]);
    assert_eq!(listed["items"][1]["advertised"], b);

    let string = text(&leads.succeed(&["cluster", "join-string", "edge"]).stdout);
    fs::write(dir.join("edge.join"), &string).unwrap();
    let want = format!("@{a},{}/", leads.addresses[0]);
    assert!(string.contains(&want), "{string}");
    let joined = leads
        .weft(&["agent", "join", "--out", "edge"])
        .stdin(File::open(dir.join("edge.join")).unwrap())
        .output()
        .unwrap();
    let printed = text(&joined.stdout) + &text(&joined.stderr);
    assert!(printed.contains(&format!("--lead {a} ")), "{printed}");
    words(&format!("status --lead {b} --credentials user-ann"));
}

#[test]
fn a_bad_address_is_refused_with_the_flag_the_value_and_the_form() {
    let dir = tempfile::tempdir().unwrap();
    for command in [
        "status --lead",
        "agent --lead",
        "context set home --lead",
        "lead --advertise",
        "lead add d --address",
        "cluster join-string edge --at",
    ] {
        let mut arguments: Vec<_> = command.split(' ').collect();
        let flag = arguments[arguments.len() - 1];
        arguments.push("localhost");
        let (code, error) = refused(dir.path(), &arguments);
        assert_eq!(code, 2, "{error}");
        for needle in [flag, "'localhost'", "it has no port: write HOST:PORT"] {
            assert!(error.contains(needle), "{command}: {error}");
        }
    }
}

#[test]
#[cfg(feature = "kubernetes")]
fn a_kubeconfig_works_beside_a_proxy_whose_password_stays_secret() {
    let dir = tempfile::tempdir().unwrap();
    let config = "
current-context: it
contexts: [{ name: it, context: { cluster: it } }]
clusters: [{ name: it, cluster: { server: 'http://127.0.0.1:1' } }]
";
    fs::write(dir.path().join("config"), config).unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_weft"))
        .args("kubernetes init --cluster a --lead a --namespace weft".split(' '))
        .env("KUBECONFIG", dir.path().join("config"))
        .env("HTTPS_PROXY", "http://ann:MARKER@127.0.0.1:2")
        .output()
        .unwrap();
    let error = text(&output.stderr);
    assert!(error.contains("Connection refused"), "{error}");
    assert!(!error.contains("MARKER"), "{error}");
}
