//! Exchanges an identity token, which Azure's registry and Docker's single sign-on give, for a bearer token.
//!
//! It is a refresh token of OAuth 2 (distribution's `spec/auth/oauth.md`). The registry's client has no such request.

use http_auth::ChallengeParser;
use oci_client::{client::ClientConfig, errors::OciDistributionError as OciError};
use reqwest::{
    Certificate, Client, NoProxy, Proxy,
    header::{CONTENT_TYPE, HeaderMap, WWW_AUTHENTICATE},
    redirect::Policy,
};
use serde_json::Value;

/// A client with the same authorities, proxies and timeouts. It follows no redirect, which would pass the token on.
pub(super) fn client(config: &ClientConfig) -> Result<Client, OciError> {
    let authorities = config.extra_root_certificates.iter();
    let authorities = authorities.map(|it| Certificate::from_der(&it.data));
    let mut builder = Client::builder()
        .redirect(Policy::none())
        .user_agent(config.user_agent)
        .danger_accept_invalid_certs(config.accept_invalid_certificates)
        .tls_certs_merge(authorities.collect::<Result<Vec<_>, _>>()?);
    if let Some(timeout) = config.read_timeout {
        builder = builder.timeout(timeout);
    }
    let https = config.https_proxy.as_ref().map(Proxy::https);
    let http = config.http_proxy.as_ref().map(Proxy::http);
    for proxy in https.into_iter().chain(http) {
        let exceptions = config.no_proxy.as_deref().and_then(NoProxy::from_string);
        builder = builder.proxy(proxy?.no_proxy(exceptions));
    }
    Ok(builder.build()?)
}

/// A token to pull `repository`, from the server that the first of `urls` with a challenge names. `None` if none has one.
pub(super) async fn bearer_token(
    client: &Client,
    urls: &[String],
    repository: &str,
    identity_token: &str,
) -> Result<Option<String>, OciError> {
    for url in urls {
        let response = client.get(url).send().await?;
        let Some(realm) = challenge(response.headers(), "realm") else {
            continue;
        };
        let service = challenge(response.headers(), "service").unwrap_or_default();
        let form = form_urlencoded::Serializer::new(String::new())
            .append_pair("grant_type", "refresh_token")
            .append_pair("refresh_token", identity_token)
            .append_pair("client_id", "weft")
            .append_pair("service", &service)
            .append_pair("scope", &format!("repository:{repository}:pull"))
            .finish();
        let request = client
            .post(realm)
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        let response = request.body(form).send().await?;
        let status = response.status();
        if !status.is_success() {
            return Err(OciError::AuthenticationFailure(status.to_string()));
        }
        let answer: Value = serde_json::from_slice(&response.bytes().await?).unwrap_or_default();
        return match answer["access_token"].as_str().or(answer["token"].as_str()) {
            Some(token) => Ok(Some(token.to_owned())),
            None => Err(OciError::RegistryTokenDecodeError(String::new())),
        };
    }
    Ok(None)
}

/// A parameter of the Bearer challenge (RFC 6750, 3).
fn challenge(headers: &HeaderMap, name: &str) -> Option<String> {
    let lines = headers.get_all(WWW_AUTHENTICATE).iter();
    let lines = lines.filter_map(|it| it.to_str().ok());
    let mut challenges = lines.flat_map(ChallengeParser::new).flatten();
    let bearer = challenges.find(|it| it.scheme.eq_ignore_ascii_case("bearer"))?;
    let mut parameters = bearer.params.iter();
    let (_, value) = parameters.find(|it| it.0.eq_ignore_ascii_case(name))?;
    Some(value.to_unescaped())
}
