//! One key of an issuer's: signs identity tokens, and can be published.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair},
};
use serde_json::{Value, json};

pub struct Signer {
    name: &'static str,
    key: EcdsaKeyPair,
}

impl Signer {
    pub fn new(name: &'static str) -> Self {
        let (kind, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
        let document = EcdsaKeyPair::generate_pkcs8(kind, &random).unwrap();
        let key = EcdsaKeyPair::from_pkcs8(kind, document.as_ref(), &random).unwrap();
        Self { name, key }
    }

    /// The public half, as a set of keys has it.
    pub fn published(&self) -> Value {
        // 4, x, y (SEC 1, 2.3.3).
        let (x, y) = self.key.public_key().as_ref()[1..].split_at(32);
        let [x, y] = [x, y].map(base64url);
        json!({ "kty": "EC", "crv": "P-256", "alg": "ES256", "use": "sig", "kid": self.name, "x": x, "y": y })
    }

    /// A token that says `claims`.
    pub fn token(&self, claims: &Value) -> String {
        let header = json!({ "alg": "ES256", "typ": "JWT", "kid": self.name });
        token(&header, claims, |message| {
            let signature = self.key.sign(&SystemRandom::new(), message);
            signature.unwrap().as_ref().to_vec()
        })
    }
}

/// A token with this head, signed by `sign`.
pub fn token(header: &Value, claims: &Value, sign: impl FnOnce(&[u8]) -> Vec<u8>) -> String {
    let [header, claims] = [header, claims].map(|part| base64url(part.to_string().as_bytes()));
    let message = format!("{header}.{claims}");
    let signature = base64url(&sign(message.as_bytes()));
    format!("{message}.{signature}")
}

/// Bytes as they stand in tokens and keys.
pub fn base64url(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}
