//! New secrets, and the identity of the first admin.

use weft_identity::{Access, Role};
use weft_lead::authority;

/// Bytes of a token's secret.
const SECRET: usize = 32;

/// A secret that nobody can guess, in hexadecimal digits.
pub(crate) fn random_secret() -> anyhow::Result<String> {
    Ok(hex::encode(authority::random::<SECRET>()?))
}

pub(crate) const ADMIN: &str = "admin";

pub(crate) fn admin_role() -> Role {
    Role::User {
        name: ADMIN.to_owned(),
        access: Access::Admin,
    }
}
