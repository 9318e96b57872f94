//! Real leads and the CLI with wrong clocks, changing addresses and slow links.

#![expect(
    clippy::unwrap_used,
    reason = "a step of a test that fails, fails the test, here as in its body"
)]

mod slow_line;
mod workstation;

use workstation::Workstation;

const PEERS: &str =
    "--mesh ca/mesh.json --peer a=a.test:7001 --peer b=b.test:7002 --peer c=c.test:7003";
const AHEAD: &str = "LD_PRELOAD='/usr/$LIB/faketime/libfaketimeMT.so.1' FAKETIME=+60d";
const NAMES: [&str; 3] = ["a", "b", "c"];

/// Starts a lead of three that know each other by name, at 127.0.0.`host`.
fn start(desk: &mut Workstation, env: &str, number: usize, host: u8) {
    let (name, port) = (NAMES[number], 7_001 + number);
    desk.kill(name);
    desk.done(&format!("others=$(grep -v ' {name}.test' hosts); printf '%s\\n' \"$others\" '127.0.0.{host} {name}.test' >hosts"));
    desk.start(
        None,
        env,
        name,
        &format!("--listen 127.0.0.{host}:{port} {PEERS}"),
    );
}

fn three(label: &str) -> Workstation {
    let mut desk = Workstation::new(label);
    for number in 0..3 {
        start(&mut desk, "", number, 1);
    }
    desk.soon("weft apply -f small.yaml");
    desk
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn leads_whose_names_get_other_addresses_serve_again_one_by_one_and_together() {
    let mut desk = three("names");
    let known = |desk: &Workstation, host, count| {
        let lead = format!("--lead 127.0.0.{host}:7001");
        desk.soon(&format!(
            "test $(weft lead list {lead} | grep -c '127.0.0.{host}:.* yes') = {count}"
        ));
        desk.soon(&format!(
            "weft quota set shop --memory {host}{count}G {lead}"
        ));
    };
    for number in 0..3 {
        start(&mut desk, "", number, 2);
        known(&desk, 2, number + 1);
    }
    NAMES.into_iter().for_each(|name| desk.kill(name));
    for number in 0..3 {
        start(&mut desk, "", number, 3);
    }
    known(&desk, 3, 3);
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn a_leader_whose_clock_is_months_ahead_ends_no_token() {
    let mut desk = three("clock");
    desk.soon("rm -f *.token; weft token create ci --access viewer --ttl 30d --out ci.token");
    start(&mut desk, AHEAD, 2, 1);
    desk.soon("weft lead list | grep ':7003 .* yes'");
    // With three leads, a drained leader may always pick the same successor.
    desk.soon("weft status | grep 'leader *c' || { weft lead remove b; weft lead drain; false; }");
    desk.soon("rm -f *.token; weft token create other --access viewer --out other.token");
    start(&mut desk, "", 2, 1);
    let tokens = desk.soon("weft token list");
    assert!(
        tokens
            .lines()
            .any(|line| line.trim_start().starts_with("ci ")),
        "{tokens}"
    );
    desk.done("grep 'clock is ahead' c.log");
}

#[test]
#[ignore = "needs CAP_NET_ADMIN: cargo xtask netns"]
fn messages_and_exit_codes_say_what_is_so() {
    let mut desk = three("messages");
    desk.done(
        "faketime -f +2h weft cert issue --ca ca --role user --name bob --access admin --out bob",
    );
    desk.soon("weft get applications --credentials bob 2>&1 | grep 'is not valid yet'");
    desk.soon("weft backup --out backup");
    for change in ["apply -f small.yaml", "restore backup"] {
        let printed = desk
            .run(None, &format!("weft {change} >/dev/full"))
            .unwrap_err();
        assert!(!printed.contains("was not"), "{printed}");
    }
    desk.soon("weft lead remove c");
    assert_eq!(desk.exit_code("c"), Some(65));
    desk.kill("b");
    let printed = desk.run(None, "weft apply -f small.yaml").unwrap_err();
    assert!(printed.contains("may or may not have been"), "{printed}");
    let logged = |env| {
        desk.done(&format!(
            "{env} WEFT_LOG=trace script -qc 'weft status' /dev/null"
        ))
    };
    assert!(logged("NO_COLOR=").contains('\x1b'));
    assert!(!logged("NO_COLOR=1").contains('\x1b'));
}
