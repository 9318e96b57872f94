//! Extends an identity token whose issuer renews a session without sending a new one.
//!
//! ```text
//!  IDENTITY_TOKEN ~ sealed(the token's digest, Extension)
//! ```
//!
//! The key derives from the CA's, so every lead has it. The seal lifts only the expiry: the issuer's signature and the
//! rules are checked as ever, and the key alone makes nobody a user.

use serde::{Deserialize, Serialize};
use weft_console::digest;
use weft_lead_authority::seal;
use weft_lead_leader::Lead;

const SEPARATOR: char = '~';

/// Unix times.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Extension {
    /// A time at which the token counted.
    pub(super) valid_at_s: u64,
    pub(super) until_s: u64,
}

impl Extension {
    /// The extended token; `None` without randomness.
    pub(crate) fn attach(&self, identity: &str, key: &str) -> Option<String> {
        let plain = serde_json::to_vec(&(digest(identity), self)).ok()?;
        let sealed = seal::seal(key, plain).ok()?;
        Some(format!("{identity}{SEPARATOR}{sealed}"))
    }
}

/// `None` for a lead whose credentials have no backup key.
pub(crate) fn key(lead: &Lead) -> Option<String> {
    let keys = seal::backup_keys(&lead.issuer.get()?.dir);
    Some(format!("weft console session {}", keys.first()?))
}

/// The issuer's part of a token.
pub(crate) fn identity(token: &str) -> &str {
    token.split_once(SEPARATOR).map_or(token, |it| it.0)
}

/// The time at which to judge a token's claims: `now_s`, unless it has an extension that still counts.
pub(crate) fn judged_at_s(token: &str, key: impl Fn() -> Option<String>, now_s: u64) -> u64 {
    let extended = || {
        let (identity, sealed) = token.split_once(SEPARATOR)?;
        let plain = seal::open(&key()?, sealed)?;
        let (of, extension): (String, Extension) = serde_json::from_slice(&plain).ok()?;
        (of == digest(identity) && now_s < extension.until_s).then_some(extension.valid_at_s)
    };
    extended().unwrap_or(now_s)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_extension_counts_for_its_token_under_its_key_until_it_ends() {
        let extension = Extension {
            valid_at_s: 10,
            until_s: 100,
        };
        let token = extension.attach("A.B.C", "key").unwrap();
        assert_eq!(identity(&token), "A.B.C");
        for (token, key, now_s, want) in [
            (&*token, "key", 99, 10),
            (&token, "key", 100, 100),
            (&token, "other", 99, 99),
            (&token.replace("A.B.C", "A.D.C"), "key", 99, 99),
            ("A.B.C", "key", 99, 99),
        ] {
            assert_eq!(judged_at_s(token, || Some(key.to_owned()), now_s), want);
        }
    }
}
