//! The address of an HTTP server that the agent polls.

use std::{fmt, str::FromStr};

use http::Uri;
use netmanager_api::dial::HostPort;
use serde::Deserialize;

/// `http[s]://HOST[:PORT][/PATH]`. It holds no secret, so messages may show it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Url {
    pub(crate) is_tls: bool,
    /// The host and the port, as written.
    pub(crate) authority: String,
    pub(crate) target: HostPort,
    /// Empty, or with a slash at its start and none at its end.
    pub(crate) path: String,
}

impl Url {
    pub(crate) fn is_loopback(&self) -> bool {
        let address = self.target.socket_addr();
        self.target.name() == Some("localhost") || address.is_some_and(|it| it.ip().is_loopback())
    }
}

impl FromStr for Url {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains(['@', '?', '#']) {
            return Err("the URL has a user, a query or a fragment: leave them out".to_owned());
        }
        let form =
            || format!("{text:?} is not a URL: write it as in https://example.com:8443/path");
        let uri: Uri = text.parse().map_err(|_| form())?;
        let (is_tls, port) = match uri.scheme_str() {
            Some("https") => (true, 443),
            Some("http") => (false, 80),
            _ => return Err(form()),
        };
        let authority = uri.authority().ok_or_else(form)?;
        let target = match authority.as_str() == authority.host() {
            true => format!("{authority}:{port}"),
            false => authority.to_string(),
        };
        Ok(Self {
            is_tls,
            authority: authority.to_string(),
            target: target.parse().map_err(|_| form())?,
            path: uri.path().trim_end_matches('/').to_owned(),
        })
    }
}

impl TryFrom<String> for Url {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_tls { "https" } else { "http" };
        write!(f, "{scheme}://{}{}", self.authority, self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_has_the_port_of_its_scheme_unless_it_names_one() {
        for (text, target, path) in [
            ("https://example.com/", "example.com:443", ""),
            (
                "http://kepler.kepler.svc:28282/metrics",
                "kepler.kepler.svc:28282",
                "/metrics",
            ),
            ("http://[::1]/a/", "[::1]:80", "/a"),
        ] {
            let url: Url = text.parse().unwrap();
            assert_eq!((&*url.target.to_string(), &*url.path), (target, path));
        }
        for text in [
            "example.com",
            "ftp://example.com",
            "https://example.com:99999",
            "https://ann:secret@example.com",
            "https://example.com/?token=secret",
        ] {
            let error = text.parse::<Url>().unwrap_err();
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
