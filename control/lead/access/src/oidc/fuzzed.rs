//! Fuzzing entry point for identity tokens.

use std::sync::LazyLock;

use super::{
    claims::judge,
    config::Config,
    keys::{Claims, Keys},
    signature,
};

/// As after `iat` and before `exp` of the known tokens.
const NOW_S: u64 = 1_800_000_000;
/// RFC 8037, appendix A.2.
const KEYS: &str = r#"{"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}"#;
const CONFIG: &str = "
issuer: https://login.example.com
audience: weft
required_claims: { hd: example.com }
access:
  - { group: shop, access: deployer/shop }
  - { user: ann, access: admin }
";

static ISSUER: LazyLock<(Keys, Config)> = LazyLock::new(|| {
    signature::install();
    let keys = Keys::parse(KEYS.as_bytes()).expect("a key");
    let config = serde_saphyr::from_str(CONFIG).expect("a configuration");
    (keys, config)
});

/// Reads `bytes` as a token, as what one says, and as an issuer's keys.
pub fn token(bytes: &[u8]) {
    let (keys, config) = &*ISSUER;
    if let Ok(text) = str::from_utf8(bytes) {
        let opened = keys.open(text);
        if let Ok(published) = Keys::parse(bytes) {
            let _ = published.open(text);
        }
        if let Ok(claims) = opened {
            let _ = judge(&claims, config, NOW_S);
        }
    }
    if let Ok(claims) = serde_json::from_slice::<Claims>(bytes)
        && let Ok(caller) = judge(&claims, config, NOW_S)
    {
        let issuer = claims.get("iss").and_then(|it| it.as_str());
        assert_eq!(issuer, Some(&*config.issuer), "{caller:?}");
    }
}
