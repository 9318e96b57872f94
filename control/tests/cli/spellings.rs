//! The spellings of earlier releases, and `-o json` of the commands that make their own result.

use super::*;

fn run(leads: &Leads, line: &str) -> (i32, String, String) {
    let client = format!("--lead {} --credentials user-ann", leads.addresses[0]);
    let line = line.replace("CLIENT", &client);
    let output = weft(leads.dir.path(), &line.split(' ').collect::<Vec<_>>());
    let code = output.status.code().unwrap();
    (code, text(&output.stdout), text(&output.stderr))
}

/// Leads that are ready to create join strings.
fn started() -> Leads {
    let mut leads = Leads::new();
    let issuer = "cert issue --ca ca --role lead --name a --issuer --out lead-a";
    assert_eq!(run(&leads, issuer).0, 0);
    leads.start(true);
    joining::join_string(&leads, &["cluster", "join-string", "first"]);
    leads
}

#[test]
fn an_old_spelling_has_the_output_and_exit_code_of_the_new_one() {
    let (first, second) = (started(), started());
    #[rustfmt::skip]
    let cases = [
        ("cert", "cert issue", "--ca ca --role user --name bob --access viewer --out bob", 0),
        ("cert", "cert issue", "--ca ca --role node --cluster renew --name issue --out n", 0),
        ("cert", "cert issue", "--ca ca --role lead --name d --issuer --out d", 0),
        ("cert", "cert issue", "--ca missing --role user --name eve --access viewer --out eve", 1),
        ("renew", "cert renew", "--ca ca bob n", 0),
        ("renew", "cert renew", "--ca ca bob missing", 1),
        ("certificate list", "cert revocations", "CLIENT", 0),
        ("certificate revoke", "cert revoke", "weft://demo/user/bob CLIENT", 0),
        ("certificate revoke", "cert revoke", "--file missing CLIENT", 1),
        ("token create a --days 7", "token create a --ttl 7d", "--access viewer --out t CLIENT", 0),
        ("cluster join-string e --minutes 45", "cluster join-string e --ttl 45m", "--out j CLIENT", 0),
        ("node join-string e --minutes 5", "node join-string e --ttl 5m", "CLIENT", 1),
        ("backup -o", "backup --out", "ca/ca.crt CLIENT", 1),
        ("flows --json", "flows -o json", "--socket missing", 1),
        ("trace --json", "trace -o json", "--from a --to 10.24.0.1 --socket missing", 1),
        ("authority retire", "cert rotate-ca retire", "--ca ca", 1),
        ("authority prepare", "cert rotate-ca prepare", "--ca ca", 0),
        ("authority switch", "cert rotate-ca switch", "--ca ca", 0),
        ("authority retire", "cert rotate-ca retire", "--ca ca", 0),
    ];
    for (old, new, rest, code) in cases {
        let result = run(&first, &format!("{old} {rest}"));
        assert_eq!(result.0, code, "{old} {rest}: {result:?}");
        assert_eq!(result, run(&second, &format!("{new} {rest}")), "{old}");
    }
}

#[test]
fn standard_output_is_one_json_document() {
    let leads = started();
    std::fs::write(
        leads.dir.path().join("goal.yaml"),
        GOAL.replace("NAME", "one"),
    )
    .unwrap();
    #[rustfmt::skip]
    let cases = [
        ("init --dir other --mesh two", "/mesh", "two"),
        ("cert issue --ca ca --role user --name bob --access admin --out bob", "/identity", "weft://demo/user/bob"),
        ("cert renew --ca ca bob", "/items/0/dir", "bob"),
        ("cert rotate-ca prepare --ca other", "/file", "other/ca.crt"),
        ("cluster join-string edge --out j CLIENT", "/file", "j"),
        ("backup --out b CLIENT", "/file", "b"),
        ("convert -f goal.yaml", "/metadata/name", "one"),
    ];
    for (line, pointer, value) in cases {
        let (code, out, error) = run(&leads, &format!("{line} -o json"));
        assert_eq!(code, 0, "{line}: {error}");
        let result: Value = serde_json::from_str(&out).unwrap();
        assert_eq!(result.pointer(pointer).unwrap(), value, "{line}");
    }
}
