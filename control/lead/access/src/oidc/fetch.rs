//! Fetches an issuer's discovery document and keys, over TLS only.
//!
//! ```text
//!  ISSUER/.well-known/openid-configuration --> issuer (must be ISSUER), jwks_uri --> keys
//! ```
//!
//! Time and sizes are bounded, and no redirect is followed: the keys come from where the issuer says, or not at all.

use std::{io, str::FromStr, sync::Arc, time::Duration};

use axum::body::{Body, Bytes, to_bytes};
use control_api::https;
use http::{
    HeaderValue, Method, Request, StatusCode, Uri,
    header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, USER_AGENT},
};
use netmanager_api::dial::{self, HostPort};
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use serde::Deserialize;
use tokio_rustls::TlsConnector;

use super::keys::Keys;

/// The largest answer that is read, bytes: keys of 8,192 bits with their certificates, by the hundred.
const ANSWER_LIMIT: usize = 256 << 10;
/// OpenID Connect Discovery, section 4.
const DISCOVERY: &str = "/.well-known/openid-configuration";

#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error("{0:?} is not an https:// URL")]
    Address(String),
    #[error("failed to reach {0}")]
    Connect(Uri, #[source] io::Error),
    #[error("the connection to {0} was interrupted")]
    Http(Uri, #[source] hyper::Error),
    #[error("{0} returned status {1} instead of 200; redirects are not followed")]
    Status(Uri, StatusCode),
    #[error("the response of {0} is too large or incomplete")]
    Body(Uri, #[source] axum::Error),
    #[error("the response of {0} is not a valid OpenID Connect document")]
    Form(Uri, #[source] serde_json::Error),
    #[error(
        "{place} names a different issuer, {found:?}: if that is correct, use it in the --oidc file"
    )]
    OtherIssuer { place: Uri, found: String },
    #[error("the request to the OIDC issuer timed out after {0:?}")]
    Late(Duration),
}

/// An address with `https://`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HttpsUrl {
    uri: Uri,
    name: ServerName<'static>,
    target: HostPort,
}

impl FromStr for HttpsUrl {
    type Err = FetchError;

    fn from_str(text: &str) -> Result<Self, FetchError> {
        let wrong = || FetchError::Address(text.to_owned());
        let uri: Uri = text.parse().map_err(|_| wrong())?;
        let is_plain = !uri.authority().is_some_and(|it| it.as_str().contains('@'));
        if uri.scheme_str() != Some("https") || !is_plain {
            return Err(wrong());
        }
        let host = uri.host().unwrap_or_default();
        let target = format!("{host}:{}", uri.port_u16().unwrap_or(443));
        let target = target.parse().map_err(|_| wrong())?;
        // An IPv6 address stands in brackets.
        let host = host.trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned()).map_err(|_| wrong())?;
        Ok(Self { uri, name, target })
    }
}

#[derive(Deserialize)]
pub(super) struct Discovery {
    issuer: String,
    jwks_uri: String,
    pub(super) authorization_endpoint: Option<String>,
    pub(super) token_endpoint: Option<String>,
    pub(super) userinfo_endpoint: Option<String>,
    pub(super) token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

pub(super) enum Call {
    Get,
    /// A GET with this `Authorization`.
    GetAs(HeaderValue),
    Post(Form),
}

/// A POST to the token endpoint.
pub(super) struct Form {
    pub(super) body: String,
    pub(super) authorization: Option<String>,
}

pub(super) async fn discover(
    tls: &Arc<ClientConfig>,
    issuer: &str,
) -> Result<Discovery, FetchError> {
    let place: HttpsUrl = format!("{}{DISCOVERY}", issuer.trim_end_matches('/')).parse()?;
    let body = request(tls, &place, Call::Get).await?;
    let found: Discovery = serde_json::from_slice(&body)
        .map_err(|error| FetchError::Form(place.uri.clone(), error))?;
    if found.issuer != issuer {
        let (place, found) = (place.uri, found.issuer);
        return Err(FetchError::OtherIssuer { place, found });
    }
    Ok(found)
}

/// The keys that `issuer` signs with now.
pub(super) async fn keys(tls: &Arc<ClientConfig>, issuer: &str) -> Result<Keys, FetchError> {
    let place: HttpsUrl = discover(tls, issuer).await?.jwks_uri.parse()?;
    let body = request(tls, &place, Call::Get).await?;
    Keys::parse(&body).map_err(|error| FetchError::Form(place.uri, error))
}

/// Returns the body of a success, or of a refusal of the call's credentials (RFC 6749, 5.2; RFC 6750, 3.1).
pub(super) async fn request(
    tls: &Arc<ClientConfig>,
    HttpsUrl { uri, name, target }: &HttpsUrl,
    call: Call,
) -> Result<Bytes, FetchError> {
    let host = name.to_str();
    let connector = TlsConnector::from(tls.clone());
    let connected = dial::connect_with(target, |tcp| connector.connect(name.clone(), tcp));
    let stream = connected
        .await
        .map_err(|error| FetchError::Connect(uri.clone(), error))?;
    let broke = |error| FetchError::Http(uri.clone(), error);
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let mut request = Request::get(path)
        .header(HOST, uri.authority().map_or(&*host, |it| it.as_str()))
        .header(ACCEPT, "application/json")
        .header(USER_AGENT, "weft");
    let mut body = String::new();
    let mut expected = vec![StatusCode::OK];
    match call {
        Call::Get => {}
        Call::GetAs(credentials) => {
            request = request.header(AUTHORIZATION, credentials);
            expected.extend([StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN]);
        }
        Call::Post(form) => {
            request = request
                .method(Method::POST)
                .header(CONTENT_TYPE, "application/x-www-form-urlencoded");
            if let Some(credentials) = form.authorization {
                request = request.header(AUTHORIZATION, credentials);
            }
            body = form.body;
            expected.extend([StatusCode::BAD_REQUEST, StatusCode::UNAUTHORIZED]);
        }
    }
    let request = request
        .body(body.into())
        .expect("the parts of an address are good for a request");
    let answered = https::exchange(stream, request, |answer| async move {
        if !expected.contains(&answer.status()) {
            return Err(FetchError::Status(uri.clone(), answer.status()));
        }
        let body = to_bytes(Body::new(answer.into_body()), ANSWER_LIMIT).await;
        body.map_err(|error| FetchError::Body(uri.clone(), error))
    });
    answered.await.map_err(broke)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_https_is_spoken() {
        for good in [
            "https://login.example.com",
            "https://login.example.com:8443/a?b=c",
            "https://192.0.2.1/a",
            "https://[2001:db8::1]:8443/a",
        ] {
            assert!(good.parse::<HttpsUrl>().is_ok(), "{good}");
        }
        for bad in [
            "",
            "login.example.com",
            "http://login.example.com",
            "https://",
            "https:///a",
            "https://ann:secret@login.example.com",
            "file:///etc/passwd",
        ] {
            assert!(bad.parse::<HttpsUrl>().is_err(), "{bad}");
        }
    }
}
