//! `-o json` of the commands that make their own result.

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
