//! Bearer token authentication for the control API.
//!
//! ```text
//!  TCP --> TLS (the lead shows its certificate) --> Authorization: Bearer
//!      NAME.SECRET        --> the leads' state: the hash of the secret, not expired --> Caller --> roles::authorise
//!      an identity token  --> the issuer's keys and the rules of `crate::oidc` --------'
//! ```
//!
//! Tokens are accepted only on an optional port of their own.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use axum::{
    Extension, Router,
    extract::{Request, State},
    http::{HeaderMap, header::AUTHORIZATION},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
};
use control_core::{name::Name, security};
use netmanager_api::identity::fingerprint;
use weft_lead_leader::{Lead, metrics::Area};

use crate::{
    caller::{Caller, Peer, TokenCheck},
    limits::Limits,
    oidc::{Provider, TokenError},
    problem::Refusal,
};

/// Lifetime of a connection without a valid token. Pings alone would keep it open.
const PATIENCE: Duration = Duration::from_secs(15);

/// Set once a connection has presented a valid token.
#[derive(Clone, Default)]
pub struct AuthDeadline(Arc<AtomicBool>);

impl AuthDeadline {
    fn give(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Completes only if no valid token arrived within [`PATIENCE`].
    pub async fn fails_to_come(&self) {
        tokio::time::sleep(PATIENCE).await;
        if self.0.load(Ordering::Relaxed) {
            std::future::pending().await
        }
    }
}

#[derive(Clone)]
struct Authenticator {
    lead: Arc<Lead>,
    issuer: Option<Arc<Provider>>,
}

struct Rejection {
    /// For the log.
    why: String,
    /// For the client.
    answer: Refusal,
}

/// Guards `api` with the leads' own tokens and the identity tokens of `issuer`.
pub fn guard(lead: Arc<Lead>, issuer: Option<Arc<Provider>>, api: Router) -> Router {
    api.layer(from_fn_with_state(Authenticator { lead, issuer }, count))
}

async fn count(
    State(known): State<Authenticator>,
    Extension(peer): Extension<Peer>,
    Extension(welcome): Extension<AuthDeadline>,
    request: Request,
    next: Next,
) -> Response {
    let answer = admit(&known, (peer, &welcome), request, next).await;
    let counters = &known.lead.counters;
    counters.answered(Area::Users, answer.status());
    answer
}

async fn admit(
    known: &Authenticator,
    (Peer(peer), welcome): (Peer, &AuthDeadline),
    mut request: Request,
    next: Next,
) -> Response {
    let shown = bearer(request.headers());
    let limits = request.extensions().get::<Arc<Limits>>().cloned();
    match known.caller(shown).await {
        Ok((caller, standing)) => {
            welcome.give();
            if let Some(Err(refusal)) = limits.map(|limits| limits.ask(&caller.name)) {
                tracing::debug!(%caller, "refused: too many requests");
                return refusal.into_response();
            }
            request.extensions_mut().insert(caller);
            request.extensions_mut().insert(standing);
            next.run(request).await
        }
        Err(Rejection { why, answer }) => {
            if let Some(Err(refusal)) = limits.map(|limits| limits.mistake(peer.ip())) {
                return refusal.into_response();
            }
            let path = request.uri().path();
            let token = shown.map_or("", Token::name);
            tracing::warn!(%peer, token, path, why, "refused");
            answer.into_response()
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Token<'a> {
    /// A token of the leads' own.
    Own { name: &'a str, secret: &'a str },
    /// An identity token, as it is.
    Identity(&'a str),
}

impl<'a> Token<'a> {
    /// The name for the log.
    fn name(self) -> &'a str {
        match self {
            Self::Own { name, .. } => name,
            Self::Identity(_) => "an identity token",
        }
    }
}

fn bearer(headers: &HeaderMap) -> Option<Token<'_>> {
    let text = headers.get(AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = text.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("bearer") {
        return None;
    }
    let token = token.trim();
    let (name, secret) = token.split_once('.')?;
    // The head of an identity token is JSON in base64, which has capital letters: it is nobody's name.
    let is_identity = secret.matches('.').count() == 1 && name.parse::<Name>().is_err();
    Some(match is_identity {
        true => Token::Identity(token),
        false => Token::Own { name, secret },
    })
}

impl Authenticator {
    async fn caller(&self, shown: Option<Token<'_>>) -> Result<(Caller, TokenCheck), Rejection> {
        match (shown, &self.issuer) {
            (Some(Token::Own { name, secret }), _) => Ok(own(&self.lead, name, secret)?),
            (Some(Token::Identity(token)), Some(issuer)) => {
                let now_s = |lead: &Lead| lead.time_of_day.now_ms() / 1_000;
                let caller = issuer.caller(token, now_s(&self.lead)).await?;
                let (issuer, token) = (issuer.clone(), token.to_owned());
                // Verify the signature at most once per second.
                let looked_s = AtomicU64::new(0);
                let standing = TokenCheck::new(move |lead| {
                    let now_s = now_s(lead);
                    if looked_s.load(Ordering::Relaxed) != now_s {
                        let still = issuer.known(&token, now_s);
                        still.map_err(|denied| denied.refusal())?;
                        looked_s.store(now_s, Ordering::Relaxed);
                    }
                    Ok(())
                });
                Ok((caller, standing))
            }
            (Some(Token::Identity(_)), None) => {
                Err("no issuer's identity tokens count here".into())
            }
            (None, _) => Err("no token was shown".into()),
        }
    }
}

impl From<&'static str> for Rejection {
    fn from(why: &'static str) -> Self {
        Self {
            why: why.to_owned(),
            answer: Refusal::token(why),
        }
    }
}

impl From<TokenError> for Rejection {
    fn from(denied: TokenError) -> Self {
        Self {
            why: denied.to_string(),
            answer: denied.refusal(),
        }
    }
}

impl TokenError {
    fn refusal(&self) -> Refusal {
        match self {
            Self::Expired => Refusal::token("the identity token has expired"),
            Self::NoKeys => Refusal::no_keys(),
            Self::NoAccess(name) => Refusal::no_access(name),
            // Reveal nothing to a forger.
            _ => Refusal::token("the identity token does not count: the lead's log says why"),
        }
    }
}

/// One message for all invalid tokens, so that names cannot be probed.
const UNKNOWN: &str = "the token does not count (any more)";

fn token(lead: &Lead, name: &Name) -> Option<security::Token> {
    let now = lead.clock.now_ms();
    lead.replica.read(|base| {
        let now_ms = now.max(base.log_time_ms);
        base.security.token(name, now_ms).cloned()
    })
}

fn own(lead: &Lead, name: &str, secret: &str) -> Result<(Caller, TokenCheck), &'static str> {
    let name: Name = name.parse().map_err(|_| UNKNOWN)?;
    let known = token(lead, &name).ok_or(UNKNOWN)?;
    // The comparison need not take constant time: these are hashes of unguessable secrets.
    if fingerprint(secret.as_bytes()) != known.hash {
        return Err(UNKNOWN);
    }
    let caller = Caller {
        name: format!("token:{name}"),
        access: known.access.parse().map_err(|_| UNKNOWN)?,
    };
    // The name may be reused for another token.
    let standing = TokenCheck::new(move |lead| match token(lead, &name) {
        Some(now) if now == known => Ok(()),
        _ => Err(Refusal::token(UNKNOWN)),
    });
    Ok((caller, standing))
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_connection_ends_on_which_no_token_that_counts_is_shown() {
        for is_given in [false, true] {
            let welcome = AuthDeadline::default();
            let ended = async {
                tokio::join!(welcome.fails_to_come(), async {
                    tokio::time::sleep(PATIENCE / 2).await;
                    if is_given {
                        welcome.clone().give();
                    }
                })
            };
            let has_ended = timeout(PATIENCE * 10, ended).await.is_ok();
            assert_eq!(has_ended, !is_given);
        }
    }

    #[test]
    fn a_bearer_header_has_a_name_and_a_secret_or_an_identity_token() {
        let own = |name, secret| Some(Token::Own { name, secret });
        for (text, want) in [
            ("Bearer ci.abc", own("ci", "abc")),
            ("bearer ci.a.b", own("ci", "a.b")),
            (
                "Bearer eyJh.eyJp.c2ln",
                Some(Token::Identity("eyJh.eyJp.c2ln")),
            ),
            ("Bearer eyJh.eyJp", own("eyJh", "eyJp")),
            ("Bearer ci", None),
            ("Basic ci.abc", None),
            ("ci.abc", None),
            ("", None),
        ] {
            let headers = HeaderMap::from_iter([(AUTHORIZATION, text.parse().unwrap())]);
            assert_eq!(bearer(&headers), want, "{text:?}");
        }
        assert_eq!(bearer(&HeaderMap::new()), None);
    }
}
