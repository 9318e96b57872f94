//! An issuer's public keys, and token verification with them.

use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, Validation, decode, decode_header,
    errors::ErrorKind,
    jwk::{Jwk, KeyAlgorithm, PublicKeyUse},
};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::TokenError;

pub(super) type Claims = Map<String, Value>;

/// The longest token that is read, bytes: HTTP/2 lets no longer header through here.
pub(super) const LONGEST: usize = 16 << 10;
/// Maximum characters of invalid input in a log line.
const REPEATED: usize = 200;

/// The keys that one issuer signs with.
#[derive(Clone, Debug, Default)]
pub(super) struct Keys(Vec<Key>);

#[derive(Clone, Debug)]
struct Key {
    id: Option<String>,
    /// The one algorithm that it is for, where the issuer says so.
    algorithm: Option<KeyAlgorithm>,
    key: DecodingKey,
}

/// A set of keys as it is published (RFC 7517, 5).
#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Value>,
}

impl Keys {
    /// Reads what an issuer publishes; keys of unknown kinds, for encryption or with a secret are left out.
    pub(super) fn parse(json: &[u8]) -> Result<Self, serde_json::Error> {
        let published: KeySet = serde_json::from_slice(json)?;
        Ok(Self(published.keys.into_iter().filter_map(key).collect()))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The claims of `token`, if one of these keys signed it.
    pub(super) fn open(&self, token: &str) -> Result<Claims, TokenError> {
        if token.len() > LONGEST {
            return Err(TokenError::Long(token.len()));
        }
        let header =
            decode_header(token).map_err(|error| TokenError::Form(short(&error.to_string())))?;
        if header.alg.family() == AlgorithmFamily::Hmac {
            return Err(TokenError::Secret(header.alg));
        }
        if self.is_empty() {
            return Err(TokenError::NoKeys);
        }
        let is_named = |key: &&Key| header.kid.is_none() || header.kid == key.id;
        let named: Vec<_> = self.0.iter().filter(is_named).collect();
        if named.is_empty() {
            return Err(TokenError::UnknownKey(short(
                &header.kid.unwrap_or_default(),
            )));
        }
        for key in named.iter().filter(|key| key.signs_by(header.alg)) {
            match decode(token, &key.key, &only_signed_by(header.alg)) {
                Ok(opened) => return Ok(opened.claims),
                Err(error) if *error.kind() == ErrorKind::InvalidSignature => {}
                Err(error) => return Err(TokenError::Form(short(&error.to_string()))),
            }
        }
        Err(TokenError::Signature)
    }
}

impl Key {
    fn signs_by(&self, algorithm: Algorithm) -> bool {
        let is_for = self.algorithm.is_none_or(|it| it == algorithm.into());
        is_for && self.key.family() == algorithm.family()
    }
}

fn short(text: &str) -> String {
    text.chars().take(REPEATED).collect()
}

fn key(published: Value) -> Option<Key> {
    let jwk: Jwk = serde_json::from_value(published).ok()?;
    let signs = matches!(
        jwk.common.public_key_use,
        None | Some(PublicKeyUse::Signature)
    );
    let key = DecodingKey::from_jwk(&jwk).ok()?;
    (signs && key.family() != AlgorithmFamily::Hmac).then_some(Key {
        id: jwk.common.key_id,
        algorithm: jwk.common.key_algorithm,
        key,
    })
}

/// Checks the signature and nothing else: what a token says is judged where the time is known.
fn only_signed_by(algorithm: Algorithm) -> Validation {
    let mut validation = Validation::new(algorithm);
    validation.required_spec_claims.clear();
    validation.validate_exp = false;
    validation.validate_aud = false;
    validation
}
