use control_model::feature::LEVEL;

use super::*;
use crate::{
    access::Join,
    base::KnowledgeBase,
    command::{Command, Signed},
    fixture::{apply, founded},
};

fn create(name: &str, hash: char, lasts_ms: u64) -> Command {
    Command::CreateToken {
        name: name.parse().unwrap(),
        hash: hash.to_string().repeat(HASH),
        access: "viewer".to_owned(),
        lasts_ms,
    }
}

fn signed(by: &str, command: Command) -> Command {
    Command::Signed(Box::new(Signed {
        by: by.to_owned(),
        what: "something".to_owned(),
        command,
    }))
}

#[test]
fn a_token_is_made_once_and_gives_its_name_back() {
    let mut base = founded();
    assert_eq!(
        apply(&mut base, 1_000, create("ci", 'a', 50)),
        Ok(Applied::Changed)
    );
    assert_eq!(
        apply(&mut base, 1_010, create("ci", 'a', 50)),
        Ok(Applied::Unchanged)
    );
    let taken = apply(&mut base, 1_020, create("ci", 'b', 50));
    assert!(matches!(taken, Err(Refusal::Invalid { .. })), "{taken:?}");
    let name = "ci".parse().unwrap();
    let counts =
        |base: &KnowledgeBase, now_ms| base.access().security().token(&name, now_ms).is_some();
    assert!(counts(&base, 1_049) && !counts(&base, 1_050));
    // An expired or revoked token is invalid.
    assert_eq!(
        apply(&mut base, 1_050, create("ci", 'b', 50)),
        Ok(Applied::Changed)
    );
    let revoke = Command::RevokeToken {
        name: "ci".parse().unwrap(),
    };
    assert_eq!(
        apply(&mut base, 1_060, revoke.clone()),
        Ok(Applied::Changed)
    );
    assert_eq!(apply(&mut base, 1_060, revoke), Ok(Applied::Unchanged));
    assert!(base.access().security().tokens.is_empty());
    let no_hash = apply(&mut base, 1_070, create("ci", 'g', 50));
    assert!(
        matches!(no_hash, Err(Refusal::Invalid { .. })),
        "{no_hash:?}"
    );
}

#[test]
fn an_access_or_a_holder_is_kept_whole_or_refused() {
    let mut base = founded();
    let create = |access: String| Command::CreateToken {
        name: "ci".parse().unwrap(),
        hash: "a".repeat(HASH),
        access,
        lasts_ms: 50,
    };
    let labels = (0..16).map(|n| format!("/{}{n:02}", "n".repeat(61)));
    let longest = format!("deployer{}", labels.collect::<String>());
    apply(&mut base, 1_000, create(longest.clone())).unwrap();
    let token = &base.access().security().tokens[&"ci".parse::<Name>().unwrap()];
    assert_eq!(token.access, longest);
    let again = apply(&mut base, 1_001, create(longest));
    assert_eq!(again, Ok(Applied::Unchanged));
    let longer = create(format!("deployer/{}", "n".repeat(ACCESS)));
    let holder = Command::RevokeCertificate {
        holder: "n".repeat(HOLDER + 1),
        certificate: None,
    };
    for too_long in [longer, holder] {
        let refused = apply(&mut base, 1_060, too_long);
        assert!(
            matches!(refused, Err(Refusal::Invalid { .. })),
            "{refused:?}"
        );
    }
}

#[test]
fn a_holder_is_shut_out_also_where_its_certificate_is_of_a_clock_that_was_ahead() {
    let mut base = founded();
    let level = Command::RaiseLevel { level: LEVEL };
    apply(&mut base, 1_000, level).unwrap();
    let invite = Command::Invite {
        cluster: "edge".parse().unwrap(),
        hash: "a".repeat(HASH),
        lasts_ms: 5_000,
        sealed: None,
    };
    apply(&mut base, 1_000, invite).unwrap();
    let join = Command::Join(Box::new(Join {
        cluster: "edge".parse().unwrap(),
        hash: "a".repeat(HASH),
        request: "b".repeat(HASH),
        chain: String::new(),
        issued_ms: 9_000,
    }));
    apply(&mut base, 1_001, join).unwrap();
    let holder = base.meta().agent(&"edge".parse().unwrap());
    assert!(base.access().revoked_until(&holder) < 9_000);
    let revoke = Command::RevokeCertificate {
        holder: holder.clone(),
        certificate: None,
    };
    apply(&mut base, 1_002, revoke.clone()).unwrap();
    assert_eq!(base.access().revoked_until(&holder), 9_000);
    apply(&mut base, 10_000, revoke).unwrap();
    assert_eq!(base.access().revoked_until(&holder), 10_000);
}

#[test]
fn a_command_is_noted_only_if_it_changed_something() {
    let mut base = founded();
    apply(&mut base, 1_000, signed("ann", create("ci", 'a', 50))).unwrap();
    apply(&mut base, 1_001, signed("bob", create("ci", 'a', 50))).unwrap();
    apply(&mut base, 1_002, signed("bob", create("ci", 'b', 50))).unwrap_err();
    apply(&mut base, 1_003, signed("eve", Command::Tick)).unwrap();
    let by: Vec<_> = base
        .access()
        .security()
        .audit
        .iter()
        .map(|it| &*it.by)
        .collect();
    assert_eq!(by, ["ann", "eve"]);
    assert_eq!(
        (
            base.access().security().audit[0].index,
            base.access().security().audit[0].at_ms
        ),
        (2, 1_000)
    );
    let nested = signed("ann", signed("bob", Command::Tick));
    apply(&mut base, 1_004, nested).unwrap_err();
}

#[test]
fn the_audit_log_and_its_texts_are_bounded() {
    let mut security = Security::default();
    for index in 0..=AUDIT as u64 {
        security.note(AuditRecord {
            index,
            at_ms: 0,
            by: String::new(),
            what: String::new(),
        });
    }
    assert_eq!((security.audit.len(), security.audit[0].index), (AUDIT, 1));
    assert_eq!(short(&"é".repeat(TEXT)).len(), TEXT);
    assert_eq!(short(&format!("a{}", "é".repeat(TEXT))).len(), TEXT - 1);
}

#[test]
fn the_revocation_list_stays_the_same_until_something_is_revoked() {
    let mut base = founded();
    let revoke = |certificate: Option<char>| Command::RevokeCertificate {
        holder: "weft://test/user/ann".to_owned(),
        certificate: certificate.map(|digit| digit.to_string().repeat(HASH)),
    };
    let same = |a: &Security, b: &Security| {
        (
            Arc::ptr_eq(&a.holders, &b.holders),
            Arc::ptr_eq(&a.certificates, &b.certificates),
        )
    };
    apply(&mut base, 1_000, revoke(None)).unwrap();
    let seen = base.access().security().clone();
    apply(&mut base, 1_001, create("ci", 'a', 50)).unwrap();
    assert_eq!(same(&seen, base.access().security()), (true, true));
    assert_eq!(same(&seen, base.sketch().access().security()), (true, true));
    apply(&mut base, 1_002, revoke(Some('b'))).unwrap();
    assert_eq!(same(&seen, base.access().security()), (true, false));
    apply(&mut base, 1_003, revoke(None)).unwrap();
    assert_eq!(same(&seen, base.access().security()), (false, false));
    assert_eq!(seen.holders["weft://test/user/ann"], 1_000);
    let text = serde_json::to_string(base.access().security()).unwrap();
    assert!(
        text.contains(r#""holders":{"weft://test/user/ann":1003}"#),
        "{text}"
    );
    assert_eq!(
        serde_json::from_str::<Security>(&text).unwrap(),
        *base.access().security()
    );
}

#[test]
fn a_restore_revokes_no_less_and_brings_no_token_back() {
    let mut base = founded();
    let revoke = |holder: &str| Command::RevokeCertificate {
        holder: holder.to_owned(),
        certificate: None,
    };
    apply(&mut base, 1_000, revoke("weft://test/user/ann")).unwrap();
    apply(&mut base, 1_000, create("ci", 'a', 50)).unwrap();
    let backup = base.sketch();
    assert!(backup.access().security().tokens.is_empty());
    let token = Command::RevokeToken {
        name: "ci".parse().unwrap(),
    };
    apply(&mut base, 1_001, token).unwrap();
    apply(&mut base, 1_002, revoke("weft://test/node/edge/n1")).unwrap();
    let restore = Command::Restore(Box::new(backup.clone()));
    apply(&mut base, 1_003, signed("ann", restore)).unwrap();
    assert_eq!(base.access().security().holders.len(), 2);
    assert!(base.access().security().tokens.is_empty());
    assert_eq!(base.access().security().audit.len(), 1);
    // A mesh that is built anew from it knows what was revoked, too.
    let mut anew = founded();
    apply(&mut anew, 1_004, Command::Restore(Box::new(backup))).unwrap();
    assert_eq!(anew.access().security().holders.len(), 1);
}

#[test]
fn a_lead_that_returns_with_its_old_shares_changes_nothing() {
    let mut base = founded();
    for (lead, own, mesh) in [
        ("a", Some("shop"), "shop"),
        ("b", Some("bank"), "bank"),
        ("a", Some("shop"), "bank"),
        ("a", None, "bank"),
        ("a", Some("shop"), "shop"),
    ] {
        let shares = own.map(|it| vec![it.to_owned()]);
        apply(
            &mut base,
            2_000,
            Command::Share {
                lead: lead.to_owned(),
                shares,
            },
        )
        .unwrap();
        assert_eq!(
            base.access().security().shares,
            Some(vec![mesh.to_owned()]),
            "{lead}: {own:?}"
        );
    }
}
