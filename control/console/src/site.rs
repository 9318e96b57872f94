//! Defences against other web sites: DNS rebinding, forged requests, framing and injected scripts.

use std::{net::IpAddr, sync::Arc};

use axum::{
    Router,
    extract::{Request, State},
    http::{
        HeaderValue, StatusCode,
        header::{HOST, ORIGIN},
        request::Parts,
        uri::Authority,
    },
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
};

use crate::session::Denied;

/// The page sends this header on every fetch. Another origin would need a CORS preflight for it, which never succeeds.
pub const CONSOLE_HEADER: &str = "x-weft-console";

const SECURITY_HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("x-content-type-options", "nosniff"),
    // With `no-referrer` a browser may send `Origin: null` to the page's own server.
    ("referrer-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// The hosts at which a console is served. Any port is accepted, since tunnels and load balancers change it.
#[derive(Clone, Debug)]
pub enum Site {
    /// HTTP at `localhost` and loopback addresses.
    Loopback,
    /// HTTPS at `localhost`, any IP address and these names.
    Named(Arc<[String]>),
}

impl Site {
    /// Puts `routes` behind [`Self::origin`] and [`harden`].
    pub fn guard(&self, routes: Router) -> Router {
        routes.layer(from_fn_with_state(self.clone(), check))
    }

    /// Checks `Host` and `Origin`, and returns the console's origin as the browser sees it.
    pub fn origin(&self, request: &Parts) -> Result<String, Denied> {
        let header = || request.headers.get(HOST)?.to_str().ok();
        let authority = request.uri.authority().map(Authority::as_str);
        let host = authority.or_else(header).unwrap_or_default();
        let (scheme, remedy) = match self {
            Self::Loopback => ("http", "open the link that weft ui printed"),
            Self::Named(_) => (
                "https",
                "use the lead's IP address, or add the name with weft lead --console-host",
            ),
        };
        if host.contains('@') || !host.parse().is_ok_and(|it| self.serves(&it)) {
            let error = format!("the console is not served at host {host:?}: {remedy}");
            return Err(Denied::new(StatusCode::FORBIDDEN, error));
        }
        let own = format!("{scheme}://{host}");
        match request.headers.get(ORIGIN) {
            Some(origin) if !origin.as_bytes().eq_ignore_ascii_case(own.as_bytes()) => {
                let error = format!(
                    "origin {origin:?} may not use the console at {own}; a proxy must preserve the Host header"
                );
                Err(Denied::new(StatusCode::FORBIDDEN, error))
            }
            _ => Ok(own),
        }
    }

    /// Refuses a request without [`CONSOLE_HEADER`].
    pub fn require_header(request: &Parts) -> Result<(), Denied> {
        match request.headers.contains_key(CONSOLE_HEADER) {
            true => Ok(()),
            false => Err(Denied::new(
                StatusCode::FORBIDDEN,
                "the header X-Weft-Console is missing",
            )),
        }
    }

    fn serves(&self, authority: &Authority) -> bool {
        let host = authority.host();
        let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
        host.eq_ignore_ascii_case("localhost")
            || match self {
                Self::Loopback => address.is_ok_and(|it| it.is_loopback()),
                Self::Named(names) => {
                    address.is_ok() || names.iter().any(|it| it.eq_ignore_ascii_case(host))
                }
            }
    }
}

async fn check(State(site): State<Site>, parts: Parts, request: Request, next: Next) -> Response {
    match site.origin(&parts) {
        Ok(_) => harden(next.run(request).await),
        Err(denied) => harden(denied),
    }
}

/// Adds the security headers that a response does not set itself.
pub fn harden(response: impl IntoResponse) -> Response {
    let mut response = response.into_response();
    for (name, value) in SECURITY_HEADERS {
        let entry = response.headers_mut().entry(name);
        entry.or_insert(HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_hosts_and_their_own_origin_pass() {
        let sites = [
            Site::Loopback,
            Site::Named(["weft.example".to_owned()].into()),
        ];
        for (host, origin, want) in [
            ("127.0.0.1:81", None, [true, true]),
            ("[::1]:81", Some("http://[::1]:81"), [true, false]),
            ("localhost:81", Some("http://localhost:82"), [false, false]),
            ("localhost", Some("null"), [false, false]),
            ("192.0.2.1", None, [false, true]),
            ("Weft.example", Some("https://weft.example"), [false, true]),
            ("a.weft.example", None, [false, false]),
            ("127.0.0.1.example", None, [false, false]),
            ("a@localhost", None, [false, false]),
            ("", None, [false, false]),
        ] {
            let mut request = Request::builder().header(HOST, host);
            if let Some(origin) = origin {
                request = request.header(ORIGIN, origin);
            }
            let (request, ()) = request.body(()).unwrap().into_parts();
            let passed = sites.each_ref().map(|site| site.origin(&request).is_ok());
            assert_eq!(passed, want, "{host} {origin:?}");
        }
    }

    #[test]
    fn the_policy_allows_only_own_resources_and_no_framing() {
        let response = harden(());
        let policy = response.headers()["content-security-policy"]
            .to_str()
            .unwrap();
        let directives = Vec::from_iter(policy.split("; "));
        for needed in ["default-src 'none'", "frame-ancestors 'none'"] {
            assert!(directives.contains(&needed), "{policy}");
        }
        let mut sources = directives.iter().filter_map(|it| it.split_once("-src "));
        assert!(
            sources.all(|it| ["'none'", "'self'"].contains(&it.1)),
            "{policy}"
        );
    }
}
