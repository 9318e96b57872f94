//! The login of `weft ui`: a one-time link, exchanged for a cookie and a key.
//!
//! A browser sends its cookies to every port of the loopback, so any local server can learn the cookie. The key stays in
//! the storage of the page's origin, which includes the port. A request needs both.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use axum::{
    Json, Router,
    body::Body,
    extract::{Request, State},
    http::{HeaderMap, StatusCode, request::Parts},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::{MethodRouter, get},
};
use serde_json::json;

use crate::{
    Assets, CONSOLE_HEADER, Cookie, Denied, HOME, SESSION_PATH, Session, Site, digest,
    posted_token, random_secret, redirect_from_root,
};

const REMEDY: &str = "open the latest link that weft ui printed";

/// Digests only, so that comparisons need not take constant time.
#[derive(Default)]
struct Secrets {
    code: String,
    sessions: BTreeSet<String>,
}

struct Logins {
    address: SocketAddr,
    cookie_name: String,
    secrets: Mutex<Secrets>,
    show_link: Box<dyn Fn(String) + Send + Sync>,
}

type Shared = State<Arc<Logins>>;

/// The console at `address`, with `api` behind its login. Calls `show_link` at once, and again after each login.
pub fn routes(
    address: SocketAddr,
    assets: Assets,
    api: MethodRouter,
    show_link: impl Fn(String) + Send + Sync + 'static,
) -> Router {
    let logins = Arc::new(Logins {
        address,
        cookie_name: format!("weft-ui-{}", address.port()),
        secrets: Mutex::default(),
        show_link: Box::new(show_link),
    });
    logins.renew_link(&mut logins.secrets());
    let api = api.layer(from_fn_with_state(logins.clone(), authenticate));
    let session = get(session).post(log_in).delete(log_out).with_state(logins);
    let routes = assets.routes().route(SESSION_PATH, session);
    Site::Loopback.guard(routes.route("/v1/{*path}", api).fallback(not_found))
}

impl Logins {
    fn secrets(&self) -> MutexGuard<'_, Secrets> {
        self.secrets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn cookie(&self) -> Cookie<'_> {
        Cookie {
            name: &self.cookie_name,
            attributes: "SameSite=Strict",
            parts: 1,
        }
    }

    fn renew_link(&self, secrets: &mut Secrets) {
        let code = random_secret();
        secrets.code = digest(&code);
        (self.show_link)(format!("http://{}{HOME}#login={code}", self.address));
    }

    fn presented(&self, headers: &HeaderMap) -> Option<String> {
        let key = headers.get(CONSOLE_HEADER)?.to_str().ok()?;
        Some(session_id(&self.cookie().read(headers)?, key))
    }

    fn is_logged_in(&self, headers: &HeaderMap) -> bool {
        let id = self.presented(headers);
        id.is_some_and(|id| self.secrets().sessions.contains(&id))
    }
}

fn session_id(cookie: &str, key: &str) -> String {
    digest(format!("{cookie}.{key}"))
}

async fn authenticate(State(logins): Shared, request: Request, next: Next) -> Response {
    if !logins.is_logged_in(request.headers()) {
        return Denied::new(StatusCode::UNAUTHORIZED, format!("not logged in: {REMEDY}"))
            .into_response();
    }
    next.run(request).await
}

async fn session(State(logins): Shared, headers: HeaderMap) -> Json<Session> {
    let logged_in = logins.is_logged_in(&headers);
    let has_ended = !logged_in && logins.presented(&headers).is_some();
    Json(Session {
        logged_in,
        methods: &["link"],
        reason: has_ended.then(|| format!("the session has ended: {REMEDY}")),
    })
}

async fn log_in(State(logins): Shared, request: Parts, body: Body) -> Result<Response, Denied> {
    Site::require_header(&request)?;
    let code = posted_token(body).await?;
    let mut secrets = logins.secrets();
    if digest(code) != secrets.code {
        let error = format!("this login link is invalid or already used: {REMEDY}");
        return Err(Denied::new(StatusCode::UNAUTHORIZED, error));
    }
    logins.renew_link(&mut secrets);
    let (cookie, key) = (random_secret(), random_secret());
    secrets.sessions.insert(session_id(&cookie, &key));
    Ok((logins.cookie().set(&cookie)?, Json(json!({ "key": key }))).into_response())
}

async fn log_out(State(logins): Shared, request: Parts) -> Result<(StatusCode, HeaderMap), Denied> {
    Site::require_header(&request)?;
    if let Some(id) = logins.presented(&request.headers) {
        logins.secrets().sessions.remove(&id);
    }
    Ok((StatusCode::NO_CONTENT, logins.cookie().clear()))
}

async fn not_found(request: Parts) -> Result<Response, Denied> {
    let error = format!(
        "no page at {}: the console is at {HOME}",
        request.uri.path()
    );
    redirect_from_root(&request).ok_or(Denied::new(StatusCode::NOT_FOUND, error))
}
