//! The messages of `/auth/session`, and the secrets of a login.

use axum::{
    Json,
    body::{Body, to_bytes},
    http::StatusCode,
    response::{IntoResponse, Response},
};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::{
    digest::SHA256,
    rand::{SecureRandom, SystemRandom},
};
use serde::{Deserialize, Serialize};
use serde_json::json;

pub const SESSION_PATH: &str = "/auth/session";
/// Twice the largest identity token.
const MAX_LOGIN_BYTES: usize = 32 << 10;

/// The response to `GET /auth/session`.
#[derive(Debug, Serialize)]
pub struct Session {
    pub logged_in: bool,
    pub methods: &'static [&'static str],
    /// The reason that the cookie is invalid, or that the last login failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// An error response, in the form of the control API's.
#[derive(Debug, PartialEq, Eq)]
pub struct Denied {
    pub status: StatusCode,
    pub error: String,
}

impl Denied {
    pub fn new(status: StatusCode, error: impl Into<String>) -> Self {
        let error = error.into();
        Self { status, error }
    }
}

impl IntoResponse for Denied {
    fn into_response(self) -> Response {
        (self.status, Json(json!({ "error": self.error }))).into_response()
    }
}

/// Reads the body of `POST /auth/session`.
pub async fn posted_token(body: Body) -> Result<String, Denied> {
    #[derive(Deserialize)]
    struct Login {
        token: String,
    }
    let bytes = to_bytes(body, MAX_LOGIN_BYTES).await.ok();
    let login = bytes.and_then(|bytes| serde_json::from_slice::<Login>(&bytes).ok());
    login.map(|it| it.token.trim().to_owned()).ok_or_else(|| {
        let error = format!(
            r#"invalid login request: send {{"token": "..."}} in at most {MAX_LOGIN_BYTES} bytes"#
        );
        Denied::new(StatusCode::BAD_REQUEST, error)
    })
}

/// 256 random bits in base64url.
pub fn random_secret() -> String {
    let mut bytes = [0; 32];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.expect("getrandom does not fail on a supported kernel");
    URL_SAFE_NO_PAD.encode(bytes)
}

/// SHA-256 in base64url, which is also PKCE's `S256`.
pub fn digest(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(ring::digest::digest(&SHA256, bytes.as_ref()))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_digest_is_the_challenge_of_rfc_7636_appendix_b() {
        let challenge = super::digest("dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk");
        assert_eq!(challenge, "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM");
    }
}
