//! Idempotency keys, which make changes safe to retry.
//!
//! The lead generates a key for a request without one, so that its own retries apply the change once.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use axum::{
    extract::{FromRef, FromRequestParts},
    http::request::Parts,
};
use control_api::http::KEY;
use control_state::{
    command::{Command, Once, Signed},
    idempotency::{Digest, KEY_LIMIT, digest},
    mode::Mode,
    outcome::Outcome,
};
use weft_identity::fingerprint;
use weft_lead_access::{caller::Caller, problem::Refusal};
use weft_lead_leader::Lead;

/// The longest key of a caller's, characters.
const LONGEST: usize = 64;

/// Writes an audit record before the action: afterwards this lead may no longer be a member.
///
/// # Errors
/// When it cannot be noted; nothing is done then.
pub(crate) async fn note(lead: &Lead, by: &str, what: String) -> Result<(), Refusal> {
    tracing::info!(
        by,
        what,
        "audit: a user requested a privileged operation through the API"
    );
    // Removing a lead that is gone lets the level rise.
    if lead.mode() == Mode::BelowFloor {
        return Ok(());
    }
    let signed = Signed {
        by: by.to_owned(),
        what,
        command: Command::Tick,
    };
    lead.propose(vec![Command::Signed(Box::new(signed))])
        .await?;
    Ok(())
}

/// Extracts a request's idempotency key, or generates one.
pub(crate) struct Key {
    user: String,
    keys: Arc<Keys>,
    chosen: Option<String>,
    /// Method, path and query: not the lead's address, which HTTP/2 puts before them.
    place: String,
}

impl<S: Send + Sync> FromRequestParts<S> for Key
where
    Arc<Keys>: FromRef<S>,
{
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Refusal> {
        let caller = parts.extensions.get::<Caller>();
        let user = caller.map(|caller| caller.name.clone());
        let user = user.ok_or_else(Refusal::nobody)?;
        let chosen = parts.headers.get(KEY).map(|value| {
            let rule =
                format!("an idempotency key must be 1 to {LONGEST} visible ASCII characters");
            match value.to_str() {
                Ok(key) if (1..=LONGEST).contains(&key.len()) => Ok(key.to_owned()),
                Ok(key) => Err(Refusal::field(KEY, key, rule)),
                Err(_) => Err(Refusal::field(KEY, "", rule)),
            }
        });
        Ok(Self {
            user,
            keys: FromRef::from_ref(state),
            chosen: chosen.transpose()?,
            place: format!(
                "{} {}?{}",
                parts.method,
                parts.uri.path(),
                parts.uri.query().unwrap_or_default()
            ),
        })
    }
}

impl Key {
    /// The request whose body this is.
    pub(crate) fn request(self, body: &[u8]) -> Request {
        Request {
            key: match &self.chosen {
                Some(key) => of_user(&self.user, key),
                None => self.keys.next(),
            },
            by: self.user,
            is_chosen: self.chosen.is_some(),
            body: digest(&[self.place.as_bytes(), body]),
        }
    }
}

/// Scopes a key to its user. Slashes in the name are percent-encoded, and a long name is replaced by its SHA-256.
fn of_user(user: &str, key: &str) -> String {
    let written = user.replace('%', "%25").replace('/', "%2F");
    match written.len() + 1 + LONGEST <= KEY_LIMIT {
        true => format!("{written}/{key}"),
        false => format!("{}/{key}", fingerprint(user.as_bytes())),
    }
}

/// Generates keys that are unique across restarts of a lead.
#[derive(Debug)]
pub(crate) struct Keys {
    lead: u64,
    born_ms: u64,
    given: AtomicU64,
}

impl Keys {
    pub(crate) fn new(lead: u64, born_ms: u64) -> Self {
        Self {
            lead,
            born_ms,
            given: AtomicU64::new(0),
        }
    }

    fn next(&self) -> String {
        let number = self.given.fetch_add(1, Ordering::Relaxed);
        format!("{}.{}.{number}", self.lead, self.born_ms)
    }
}

/// A request that changes something.
pub(crate) struct Request {
    by: String,
    key: String,
    is_chosen: bool,
    body: Digest,
}

impl Request {
    /// The stored outcomes, if this request is a retry.
    pub(crate) fn recall(
        &self,
        lead: &Lead,
        count: usize,
    ) -> Result<Option<Vec<Outcome>>, Refusal> {
        if !self.is_chosen {
            return Ok(None);
        }
        lead.replica.read(|base| {
            let parts = (0..).take(count);
            let outcomes = parts.map(|part| {
                let known = base.memory().recall(&self.key, part, self.body)?;
                Ok(known.cloned())
            });
            outcomes.collect()
        })
    }

    /// Its commands, to be carried out once.
    pub(crate) fn once(&self, lead: &Lead, commands: Vec<Command>) -> Vec<Command> {
        let once = |(part, command)| {
            Command::Once(Box::new(Once {
                key: self.key.clone(),
                body: self.body,
                part,
                command: lead.sign(&self.by, command),
            }))
        };
        (0..).zip(commands).map(once).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_users_never_have_one_key() {
        assert_eq!(of_user("ann", "a/b"), "ann/a/b");
        let keys = [("oidc:a", "b/c"), ("oidc:a/b", "c"), ("oidc:a%2Fb", "c")];
        let keys = keys.map(|(user, key)| of_user(user, key));
        assert_eq!(keys, ["oidc:a/b/c", "oidc:a%2Fb/c", "oidc:a%252Fb/c"]);
        let longest = of_user(&"/".repeat(255), &"k".repeat(LONGEST));
        assert!(longest.len() <= KEY_LIMIT, "{longest}");
        assert_ne!(longest, of_user(&"/".repeat(254), &"k".repeat(LONGEST)));
    }
}
