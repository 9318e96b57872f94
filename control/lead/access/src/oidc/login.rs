//! The authorization code flow (OpenID Connect Core 3.1) with PKCE (RFC 7636), for the console.
//!
//! The browser keeps the [`Attempt`], so one lead may begin a login and another finish it.

use std::{fs, path::Path};

use base64::{Engine, engine::general_purpose::STANDARD};
use control_model::goal::decode;
use form_urlencoded::{Serializer, byte_serialize};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use weft_console::{digest, random_secret};

use super::{
    ANSWER, Provider,
    claims::judge,
    extension::Extension,
    fetch::{self, Call, FetchError, Form, HttpsUrl},
    keys::Claims,
};

const MAX_ERROR_CHARS: usize = 300;

/// The secrets of one login.
#[derive(Serialize, Deserialize)]
pub(crate) struct Attempt {
    pub(crate) state: String,
    nonce: String,
    verifier: String,
    redirect_uri: String,
    /// The console's path at which the login ends.
    pub(crate) next: String,
}

impl Attempt {
    pub(crate) fn new(redirect_uri: String, next: String) -> Self {
        let [state, nonce, verifier] = [(); 3].map(|()| random_secret());
        Self {
            state,
            nonce,
            verifier,
            redirect_uri,
            next,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum LoginError {
    #[error("the request to the identity provider failed: see the lead's log")]
    Fetch(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("the identity provider sent no {0}")]
    Missing(&'static str),
    #[error("the identity provider refused the login: {0:?}")]
    Refused(String),
    #[error(
        "the identity provider renewed the session without an id_token, and its userinfo does not confirm the user and their access: log in again"
    )]
    Unconfirmed,
    #[error("the lead failed to read its client_secret_file")]
    Secret(#[source] std::io::Error),
    #[error("too many logins are in progress: try again")]
    Busy,
}

impl LoginError {
    /// RFC 6749, 4.1.2.1 and 5.2. Providers name the cause only in the description.
    pub(crate) fn refused(code: &str, description: Option<String>) -> Self {
        let text = description.map_or_else(|| code.to_owned(), |it| format!("{code}: {it}"));
        Self::Refused(text.chars().take(MAX_ERROR_CHARS).collect())
    }
}

impl From<FetchError> for LoginError {
    fn from(error: FetchError) -> Self {
        Self::Fetch(error.into())
    }
}

#[derive(Default, Deserialize)]
struct TokenResponse {
    id_token: Option<String>,
    access_token: Option<String>,
    refresh_token: Option<String>,
    error: Option<String>,
    error_description: Option<String>,
}

/// The issuer's answer to a login or its renewal. The caller must verify the identity token.
pub(crate) struct Tokens {
    /// A renewal may bring none (OpenID Connect Core 12.2).
    pub(crate) identity: Option<String>,
    pub(crate) access: Option<String>,
    pub(crate) refresh: Option<String>,
}

impl Provider {
    /// The address of the issuer's login page.
    pub(crate) async fn login_url(&self, attempt: &Attempt) -> Result<String, LoginError> {
        let found = self
            .bounded(fetch::discover(&self.tls, &self.config.issuer))
            .await?;
        let endpoint = found.authorization_endpoint;
        let endpoint = endpoint.ok_or(LoginError::Missing("authorization_endpoint"))?;
        endpoint.parse::<HttpsUrl>()?;
        let mut scopes = vec!["openid"];
        scopes.extend(
            self.config
                .scopes
                .iter()
                .map(String::as_str)
                .filter(|it| *it != "openid"),
        );
        let query = encode(&[
            ("response_type", "code"),
            ("client_id", &self.config.audience),
            ("redirect_uri", &attempt.redirect_uri),
            ("scope", &scopes.join(" ")),
            ("state", &attempt.state),
            ("nonce", &attempt.nonce),
            ("code_challenge", &digest(&attempt.verifier)),
            ("code_challenge_method", "S256"),
        ]);
        let separator = if endpoint.contains('?') { '&' } else { '?' };
        Ok(format!("{endpoint}{separator}{query}"))
    }

    pub(crate) async fn redeem(&self, attempt: &Attempt, code: &str) -> Result<Tokens, LoginError> {
        self.exchange(&[
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", attempt.redirect_uri.as_str()),
            ("code_verifier", attempt.verifier.as_str()),
        ])
        .await
    }

    /// OpenID Connect Core 12. An issuer that sends no new refresh token keeps the old one valid.
    pub(crate) async fn renew(&self, refresh: String) -> Result<Tokens, LoginError> {
        let grant = [
            ("grant_type", "refresh_token"),
            ("refresh_token", &*refresh),
        ];
        let mut tokens = self.exchange(&grant).await?;
        tokens.refresh.get_or_insert(refresh);
        Ok(tokens)
    }

    /// Extends the expired `identity` by its own lifetime, if the issuer says that the owner of the access token is the
    /// same user, with the same access (OpenID Connect Core 5.3).
    pub(crate) async fn confirm(
        &self,
        identity: &str,
        access: &str,
        now_s: u64,
    ) -> Result<Extension, LoginError> {
        let found = self
            .bounded(fetch::discover(&self.tls, &self.config.issuer))
            .await?;
        let endpoint: HttpsUrl = found
            .userinfo_endpoint
            .ok_or(LoginError::Missing("id_token or userinfo_endpoint"))?
            .parse()?;
        let bearer = format!("Bearer {access}").parse();
        let call = Call::GetAs(bearer.map_err(|_| LoginError::Missing("valid access_token"))?);
        let body = self
            .bounded(fetch::request(&self.tls, &endpoint, call))
            .await?;
        let compare = || {
            let old = self.keys.borrow().open(identity).ok()?;
            let mut new: Claims = serde_json::from_slice(&body).ok()?;
            for claim in ["iss", "aud", "iat", "exp"] {
                new.insert(claim.to_owned(), old.get(claim)?.clone());
            }
            let [issued_s, expired_s] = ["iat", "exp"].map(|it| Some(old[it].as_f64()? as u64));
            let valid_at_s = expired_s?;
            let caller = |claims| judge(claims, &self.config, valid_at_s).ok();
            let is_same = old.get("sub")? == new.get("sub")? && caller(&old)? == caller(&new)?;
            is_same.then_some(Extension {
                valid_at_s,
                until_s: now_s.saturating_add(valid_at_s.saturating_sub(issued_s?)),
            })
        };
        compare().ok_or(LoginError::Unconfirmed)
    }

    async fn exchange(&self, grant: &[(&str, &str)]) -> Result<Tokens, LoginError> {
        let found = self
            .bounded(fetch::discover(&self.tls, &self.config.issuer))
            .await?;
        let endpoint = found
            .token_endpoint
            .ok_or(LoginError::Missing("token_endpoint"))?;
        let endpoint: HttpsUrl = endpoint.parse()?;
        let secret = self.config.client_secret_file.as_deref().map(read_secret);
        let secret = secret.transpose().map_err(LoginError::Secret)?;
        let client = self.config.audience.as_str();
        let mut fields = grant.to_vec();
        let methods = found.token_endpoint_auth_methods_supported;
        let takes_basic =
            methods.is_none_or(|all| all.iter().any(|it| it == "client_secret_basic"));
        let mut authorization = None;
        match secret.as_deref() {
            Some(secret) if takes_basic => authorization = Some(basic(client, secret)),
            Some(secret) => fields.extend([("client_id", client), ("client_secret", secret)]),
            None => fields.push(("client_id", client)),
        }
        let form = Form {
            body: encode(&fields),
            authorization,
        };
        let body = self
            .bounded(fetch::request(&self.tls, &endpoint, Call::Post(form)))
            .await?;
        let response: TokenResponse = serde_json::from_slice(&body).unwrap_or_default();
        if let Some(error) = response.error {
            return Err(LoginError::refused(&error, response.error_description));
        }
        Ok(Tokens {
            identity: response.id_token,
            access: response.access_token,
            refresh: response.refresh_token,
        })
    }

    /// True if the issuer signed `token` with the nonce of `attempt`.
    pub(crate) fn has_nonce(&self, token: &str, attempt: &Attempt) -> bool {
        let claims = self.keys.borrow().open(token);
        claims.is_ok_and(|claims| claims.get("nonce").is_some_and(|it| *it == attempt.nonce))
    }

    /// Limits the time and number of requests to the issuer, which anybody can cause.
    async fn bounded<T>(
        &self,
        request: impl Future<Output = Result<T, FetchError>>,
    ) -> Result<T, LoginError> {
        let _permit = self.logins.try_acquire().map_err(|_| LoginError::Busy)?;
        let response = timeout(ANSWER, request).await;
        Ok(response.unwrap_or(Err(FetchError::Late(ANSWER)))?)
    }
}

pub(super) fn read_secret(path: &Path) -> std::io::Result<String> {
    Ok(decode(&fs::read(path)?)?.trim().to_owned())
}

fn encode(fields: &[(&str, &str)]) -> String {
    Serializer::new(String::new()).extend_pairs(fields).finish()
}

/// RFC 6749, 2.3.1.
fn basic(client: &str, secret: &str) -> String {
    let parts = [client, secret].map(|it| byte_serialize(it.as_bytes()).collect::<String>());
    format!("Basic {}", STANDARD.encode(parts.join(":")))
}
