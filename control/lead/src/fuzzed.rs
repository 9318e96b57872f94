//! Entry points for `tests/fuzz`. Each decodes untrusted bytes as the server does.

use control_raft::fuzzed::survives;
use weft_lead_access::oidc;
use weft_lead_authority::issuer;
use weft_lead_leader::{
    ask::{Answer, Ask, AskError},
    decision_inputs::Entry,
};

/// Another lead's message, or its answer; whether it is one as this version writes it.
///
/// # Panics
/// When something that was read is written as something else.
#[must_use]
pub fn lead(bytes: &[u8]) -> bool {
    control_raft::fuzzed::messages(bytes)
        | survives::<Ask>(bytes)
        | survives::<Result<Answer, AskError>>(bytes)
        | survives::<Entry>(bytes)
}

/// A request for a certificate, PEM.
pub fn certificate_request(text: &str) {
    if let Err(error) = issuer::parse(text) {
        assert!(!error.to_string().is_empty(), "who asked reads it");
    }
}

/// An identity token, its claims as if its issuer had signed them, and the keys that an issuer publishes.
pub fn identity_token(bytes: &[u8]) {
    oidc::fuzzed::token(bytes);
}
