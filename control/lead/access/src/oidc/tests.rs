use std::{
    cell::Cell,
    future::{pending, ready},
};

use ring::{
    hmac,
    rand::SystemRandom,
    signature::{Ed25519KeyPair, KeyPair},
};
use rustls::{RootCertStore, crypto::ring::default_provider};
use serde_json::{Value, json};
use weft_testkit::oidc::{Signer, base64url, token};

use super::*;

const NOW_S: u64 = 1_800_000_000;

const CONFIG: &str = "
issuer: https://login.example.com
audience: weft
required_claims: { hd: example.com }
access:
  - { group: edge, access: operator/edge }
  - { group: all, access: viewer }
  - { group: fog, access: operator/fog }
  - { group: shop, access: deployer/shop }
  - { group: bank, access: deployer/bank }
  - { group: platform, access: admin }
  - { user: ann@example.com, access: admin }
  - { user: ann, access: deployer/ann }
";

fn provider(config: &str) -> Provider {
    let tls = ClientConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    Provider::new(serde_saphyr::from_str(config).unwrap(), Arc::new(tls))
}

fn keys(published: &[Value]) -> Keys {
    Keys::parse(json!({ "keys": published }).to_string().as_bytes()).unwrap()
}

/// Valid claims with `changes` applied; null removes a claim.
fn claims(changes: Value) -> Value {
    let mut claims = json!({
        "iss": "https://login.example.com", "aud": "weft", "sub": "bob", "hd": "example.com",
        "iat": NOW_S - 10, "exp": NOW_S + 300, "groups": ["all"],
    });
    let all = claims.as_object_mut().unwrap();
    for (claim, value) in changes.as_object().unwrap() {
        match value {
            Value::Null => all.remove(claim),
            value => all.insert(claim.clone(), value.clone()),
        };
    }
    claims
}

/// The caller for these claims, or the reason for the denial.
fn judged(config: &str, changes: Value) -> String {
    let Value::Object(claims) = claims(changes) else {
        unreachable!("claims are an object");
    };
    let config = serde_saphyr::from_str(config).unwrap();
    match claims::judge(&claims, &config, NOW_S) {
        Ok(caller) => caller.to_string(),
        Err(denied) => denied.to_string(),
    }
}

#[test]
fn a_token_counts_by_what_it_says() {
    let good = "oidc:bob (viewer)";
    for (changes, want) in [
        (json!({}), good),
        (
            json!({ "iss": "https://login.example.com/" }),
            "invalid OIDC identity token claim iss is",
        ),
        (
            json!({ "iss": "https://other.example.com" }),
            "invalid OIDC identity token claim iss is",
        ),
        (
            json!({ "iss": ["https://login.example.com"] }),
            "invalid OIDC identity token claim iss",
        ),
        (
            json!({ "iss": null }),
            "invalid OIDC identity token claim iss is missing",
        ),
        (json!({ "aud": ["weft"] }), good),
        (
            json!({ "aud": "shop" }),
            "invalid OIDC identity token claim aud is \"shop\"",
        ),
        (
            json!({ "aud": ["shop", "bank"] }),
            "invalid OIDC identity token claim aud is",
        ),
        (
            json!({ "aud": null }),
            "invalid OIDC identity token claim aud is missing",
        ),
        (json!({ "aud": ["shop", "weft"] }), good),
        // As Dex says it for a client of its own.
        (json!({ "aud": ["shop", "weft"], "azp": "shop" }), good),
        (json!({ "aud": ["shop", "weft"], "azp": "weft" }), good),
        (json!({ "exp": NOW_S - 59 }), good),
        (
            json!({ "exp": NOW_S - 60 }),
            "the identity token has expired",
        ),
        (
            json!({ "exp": null }),
            "invalid OIDC identity token claim exp is missing",
        ),
        (
            json!({ "exp": "4000000000" }),
            "invalid OIDC identity token claim exp is \"4000000000\"",
        ),
        (json!({ "nbf": NOW_S + 60 }), good),
        (
            json!({ "nbf": NOW_S + 61 }),
            "invalid OIDC identity token claim nbf is",
        ),
        (
            json!({ "nbf": "0" }),
            "invalid OIDC identity token claim nbf is \"0\"",
        ),
        (
            json!({ "iat": NOW_S + 61 }),
            "invalid OIDC identity token claim iat is",
        ),
        (
            json!({ "iat": null }),
            "invalid OIDC identity token claim iat is missing",
        ),
        (
            json!({ "hd": "example.org" }),
            "invalid OIDC identity token claim hd is",
        ),
        (
            json!({ "hd": null }),
            "invalid OIDC identity token claim hd is missing",
        ),
        (
            json!({ "sub": "" }),
            "invalid OIDC identity token claim sub is",
        ),
        (
            json!({ "sub": "bob\nann" }),
            "invalid OIDC identity token claim sub is \"bob\\nann\"",
        ),
        (
            json!({ "sub": "b".repeat(256) }),
            "invalid OIDC identity token claim sub is",
        ),
        (
            json!({ "sub": null }),
            "invalid OIDC identity token claim sub is missing",
        ),
        (
            json!({ "groups": { "all": true } }),
            "invalid OIDC identity token claim groups is",
        ),
    ] {
        let verdict = judged(CONFIG, changes.clone());
        assert!(verdict.starts_with(want), "{changes}: {verdict}");
    }
}

#[test]
fn an_email_address_names_its_owner_unless_the_issuer_doubts_it() {
    let config = format!("{CONFIG}username_claim: email\n");
    for (verified, want) in [
        (json!(true), "oidc:ann@example.com (admin)"),
        (
            json!(false),
            "invalid OIDC identity token claim email_verified is false",
        ),
        (json!("true"), "oidc:ann@example.com (admin)"),
        (json!(null), "oidc:ann@example.com (admin)"),
    ] {
        let changes = json!({ "email": "ann@example.com", "email_verified": verified });
        let verdict = judged(&config, changes);
        assert!(verdict.starts_with(want), "{verified}: {verdict}");
    }
}

#[test]
fn a_verified_email_address_can_be_required() {
    let config = CONFIG.replace(
        "required_claims: {",
        "required_claims: { email_verified: true,",
    );
    assert_eq!(
        judged(&config, json!({ "email_verified": true })),
        "oidc:bob (viewer)"
    );
    assert!(judged(&config, json!({})).contains("email_verified is missing"));
}

#[test]
fn groups_are_found_in_nested_claims_and_under_names_with_dots() {
    for (claim, changes) in [
        (
            "realm_access.roles",
            json!({ "realm_access": { "roles": ["shop"] } }),
        ),
        (
            "resource_access.a.b.roles",
            json!({ "resource_access": { "a.b": { "roles": ["shop"] } } }),
        ),
        (
            "https://example.com/roles",
            json!({ "https://example.com/roles": ["shop"] }),
        ),
    ] {
        let verdict = judged(&format!("{CONFIG}groups_claim: {claim}\n"), changes);
        assert_eq!(verdict, "oidc:bob (deployer/shop)", "{claim}");
    }
}

#[test]
fn access_is_the_union_of_all_rules_that_fit() {
    for (sub, groups, want) in [
        ("bob", json!(["shop"]), "oidc:bob (deployer/shop)"),
        ("bob", json!("shop"), "oidc:bob (deployer/shop)"),
        (
            "ann",
            json!(["all", "shop", "bank"]),
            "oidc:ann (deployer/ann/bank/shop)",
        ),
        ("ann", json!(null), "oidc:ann (deployer/ann)"),
        ("ann", json!(["platform", "all"]), "oidc:ann (admin)"),
        (
            "bob",
            json!(["fog", "all", "edge"]),
            "oidc:bob (operator/edge)",
        ),
        ("bob", json!(["fog", "all"]), "oidc:bob (viewer)"),
        ("bob", json!(["edge", "platform"]), "oidc:bob (admin)"),
        // A group's name is nobody's, and a user's no group's.
        (
            "shop",
            json!(["ann"]),
            "no OIDC rule gives oidc:shop any access; add a rule under access in the --oidc file, or correct its groups_claim",
        ),
        (
            "bob",
            json!([]),
            "no OIDC rule gives oidc:bob any access; add a rule under access in the --oidc file, or correct its groups_claim",
        ),
        (
            "bob",
            json!(null),
            "no OIDC rule gives oidc:bob any access; add a rule under access in the --oidc file, or correct its groups_claim",
        ),
    ] {
        let verdict = judged(CONFIG, json!({ "sub": sub, "groups": groups }));
        assert_eq!(verdict, want, "{sub} {groups}");
    }
}

#[test]
fn only_the_issuer_s_own_signature_opens_a_token() {
    signature::install();
    let [own, other, same_name] = ["one", "two", "one"].map(Signer::new);
    let known = keys(&[own.published()]);
    let good = own.token(&claims(json!({})));
    let (head, signature) = good.rsplit_once('.').unwrap();
    let changed = token(
        &json!({ "alg": "ES256", "kid": "one" }),
        &claims(json!({ "sub": "ann" })),
        |_| Vec::new(),
    );
    let with_head = |header: Value| token(&header, &claims(json!({})), |_| Vec::new());
    // Whoever knows the public key could make this one.
    let by_public_key = token(
        &json!({ "alg": "HS256", "kid": "one" }),
        &claims(json!({})),
        |message| {
            let published = own.published().to_string();
            let key = hmac::Key::new(hmac::HMAC_SHA256, published.as_bytes());
            hmac::sign(&key, message).as_ref().to_vec()
        },
    );
    let long = own.token(&claims(json!({ "more": "x".repeat(keys::LONGEST) })));
    for (token, want) in [
        (good.clone(), None),
        (other.token(&claims(json!({}))), Some("no key \"two\"")),
        (same_name.token(&claims(json!({}))), Some("matches no key")),
        (format!("{}{signature}", &changed), Some("matches no key")),
        (format!("{head}."), Some("matches no key")),
        (format!("{good}.x"), Some("is malformed")),
        (with_head(json!({ "alg": "none" })), Some("`none`")),
        (with_head(json!({ "alg": "RS256" })), Some("matches no key")),
        (with_head(json!({ "kid": "one" })), Some("`alg`")),
        (by_public_key, Some("HS256 is not supported")),
        (long, Some("bytes")),
        ("a.b.c".to_owned(), Some("is malformed")),
    ] {
        let denied = known.open(&token).err().map(|denied| denied.to_string());
        let fits = match (&denied, want) {
            (Some(denied), Some(want)) => denied.contains(want),
            (denied, want) => denied.is_none() && want.is_none(),
        };
        assert!(fits, "{token}: {denied:?}, not {want:?}");
    }
    assert_eq!(Keys::default().open(&good), Err(TokenError::NoKeys));
}

#[test]
fn keys_for_anything_but_public_signatures_are_left_out() {
    let own = Signer::new("one").published();
    let with = |field: &str, value: &str| {
        let mut key = own.clone();
        key[field] = value.into();
        key
    };
    let secret = json!({ "kty": "oct", "k": "c2VjcmV0", "kid": "one" });
    for useless in [
        secret,
        with("use", "enc"),
        with("kty", "new"),
        json!({}),
        json!(1),
    ] {
        assert!(keys(std::slice::from_ref(&useless)).is_empty(), "{useless}");
        assert!(!keys(&[useless, own.clone()]).is_empty());
    }
}

/// Made and signed by OpenSSL.
const RSA_KEY: &str = "snfnjYx52aEl0RFhogriLwtNEllrIcnqGSzmINDcH6-bf1jyiqZPfMu6GIqLD4XUB7YdzGFw3J_F9APLZ5LYGrD5PqLic_v1e-dwNzGMfvMjCH65AHGzdggCuWVLr5y4i-aEDXiUeTpk0XaZoM-FFzWpVMNfWGU-uxMyj-CqZSO9QorfMdAGEDd0Uyg97rssswF04HQ95NyeR2PLcXstuVGZjRQ6v06CDdpIMLqJ521pN8Ct3a_tBvKlQpD7sRq_FqcANt62v9kG0LsRW7KsB0vhDzo-_OUQZKSFyfrKMhzoL9OCMjLAmTPfUP-5Znxxy4soJ4DxcwPgknaGe1XIAQ";
const BY_RSA: [&str; 2] = [
    "eyJhbGciOiJSUzI1NiJ9.eyJzdWIiOiJhbm4ifQ.h9P8WkIfGgA_Ypnp5KvPwt1KlmKfwkp0Jp6Gy5E6Qf2b5OJS9fxWmug3IbB_yX-srGdvefZQ7YCMpxNuWbCEiWOyDWx_y6YqzBeJpd4sG_r2WNbnwLdp19kxcb_ZGzEvOcPztFdC3Jpa-OtGuuQ6vyYAiraHNkcT2kCDH2Bif-OCNXmrWgsjRNd6edAN-HbLmv1DPqO9HizI7-sKKEE8HXxNKMR5i71mSLCOWxDO2bjB0-LvEJqAssqAqH_7g7sKBiec1qpza1et6TUW_0rS81iJBVmxtvvFMvxpN6yVX-dDsOaI4SOqyFhrvKBH75Impraccw_ERWEQ21d-eHiDVA",
    "eyJhbGciOiJQUzM4NCJ9.eyJzdWIiOiJhbm4ifQ.Ut4fhBfn1aIS1Z0fn7v2ogFE1ltRDUvUQ8g92ACz2ab2X3C8T-PKHaafs_zCvH5JmZ87iD2aBuP-mVnd0FR4P71auxahVZWHwYpvt_RST04W043SNntrbdsgDI3vPZPrNgFvUJCesMw-K-_531F2URPTlFl3AaX_8afbMY8eRneNf_IqNPYrITrZCtfK57rcn46rxY_6rLg7XKDKtW6oNDFY1z4OmuEcPldKJOm3m3gEHxzz0svO4whFrGH-ws-M2_OT8Z9-hS7gbomjubgNgZvtIqfrpBSrApFC5fS7h8bAjFgZWeSOOriiHUpdu7-bQJlheLwgkPOVCiV6FEgayA",
];

#[test]
fn every_family_of_keys_opens_its_tokens() {
    signature::install();
    let document = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).unwrap();
    let edwards = Ed25519KeyPair::from_pkcs8(document.as_ref()).unwrap();
    let x = base64url(edwards.public_key().as_ref());
    let known = keys(&[
        json!({ "kty": "RSA", "n": RSA_KEY, "e": "AQAB" }),
        json!({ "kty": "OKP", "crv": "Ed25519", "x": x }),
    ]);
    let sign = |message: &[u8]| edwards.sign(message).as_ref().to_vec();
    let by_edwards = token(&json!({ "alg": "EdDSA" }), &json!({ "sub": "ann" }), sign);
    for token in BY_RSA.into_iter().chain([&*by_edwards]) {
        let claims = known.open(token).unwrap();
        assert_eq!(claims["sub"], "ann", "{token}");
        // With another's signature, or for another one's claims, it is none.
        let (head, signature) = token.rsplit_once('.').unwrap();
        let (header, _) = head.split_once('.').unwrap();
        let other = format!("{header}.{}.{signature}", base64url(b"{\"sub\":\"bob\"}"));
        assert_eq!(known.open(&other), Err(TokenError::Signature), "{token}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_issuer_is_asked_rarely_however_many_unknown_keys_are_shown() {
    let provider = provider(CONFIG);
    let [own, other] = ["one", "two"].map(Signer::new);
    let asked = Cell::new(0);
    let keep = provider.keep(|| {
        asked.set(asked.get() + 1);
        ready(Ok(keys(&[own.published()])))
    });
    let start = Instant::now();
    let guess = async {
        for _ in 0..20 {
            let denied = provider
                .caller(&other.token(&claims(json!({}))), NOW_S)
                .await;
            assert_eq!(denied, Err(TokenError::UnknownKey("two".to_owned())));
        }
    };
    tokio::select! {
        () = keep => {}
        () = guess => {}
    }
    assert!(asked.get() > 1);
    assert!(start.elapsed() >= REST * (asked.get() - 1), "{asked:?}");
}

#[tokio::test(start_paused = true)]
async fn known_keys_count_at_once_while_the_issuer_is_silent_and_for_a_day() {
    let provider = provider(CONFIG);
    let [own, other] = ["one", "two"].map(Signer::new);
    let answers = Cell::new(true);
    let keep = provider.keep(|| {
        let answer = answers.replace(false).then(|| keys(&[own.published()]));
        async {
            match answer {
                Some(keys) => Ok(keys),
                None => pending().await,
            }
        }
    });
    let [good, unknown] = [&own, &other].map(|signer| signer.token(&claims(json!({}))));
    let ask = async {
        let start = Instant::now();
        let caller = provider.caller(&good, NOW_S).await;
        assert_eq!(caller.unwrap().to_string(), "oidc:bob (viewer)");
        // Somebody waits for it in vain; nobody else does.
        let waits = provider.caller(&unknown, NOW_S);
        let meanwhile = async {
            sleep(REST + ANSWER / 2).await;
            let start = Instant::now();
            assert!(provider.caller(&good, NOW_S).await.is_ok());
            assert_eq!(start.elapsed(), Duration::ZERO);
        };
        let (waited, ()) = tokio::join!(waits, meanwhile);
        assert_eq!(waited, Err(TokenError::UnknownKey("two".to_owned())));
        sleep(KEEP - start.elapsed() - Duration::from_secs(1)).await;
        assert!(provider.caller(&good, NOW_S).await.is_ok());
        sleep(AGAIN + REST + ANSWER * 2).await;
        assert_eq!(provider.caller(&good, NOW_S).await, Err(TokenError::NoKeys));
    };
    tokio::select! {
        () = keep => {}
        () = ask => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_that_the_issuer_has_replaced_counts_for_ten_more_minutes() {
    let provider = provider(CONFIG);
    let [stolen, next] = ["one", "two"].map(Signer::new);
    let published = Cell::new(&stolen);
    let keep = provider.keep(|| ready(Ok(keys(&[published.replace(&next).published()]))));
    let token = stolen.token(&claims(json!({})));
    let ask = async {
        // Only `caller` asks for the keys early.
        sleep(REST).await;
        provider.known(&token, NOW_S).unwrap();
        sleep(Duration::from_secs(601)).await;
        let unknown = TokenError::UnknownKey("one".to_owned());
        assert_eq!(provider.known(&token, NOW_S), Err(unknown));
    };
    tokio::select! {
        () = keep => {}
        () = ask => {}
    }
}
