//! The authenticated caller of the control API, and the middleware that authorises it.

use std::{fmt, net::SocketAddr, sync::Arc};

use axum::{
    extract::{FromRequestParts, RawPathParams, Request, State},
    http::{Method, request::Parts},
    middleware::Next,
    response::{IntoResponse, Response},
};
use control_model::name::Name;
use weft_identity::{Access, CertificateInfo, Identity, Role};
use weft_lead_leader::Lead;

use crate::{
    limits,
    problem::Refusal,
    roles::{self, Permission},
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The name in the certificate, `token:NAME` or `oidc:NAME`.
    pub name: String,
    pub access: Access,
}

impl Caller {
    /// The caller behind a certificate, if it is a user's.
    pub fn of(identity: &Identity) -> Option<Self> {
        match &identity.role {
            Role::User { name, access } => Some(Self {
                name: name.clone(),
                access: access.clone(),
            }),
            _ => None,
        }
    }

    fn is_confined(&self, lead: &Lead) -> bool {
        let Access::Deployer { namespaces } = &self.access else {
            return false;
        };
        let mut names = namespaces.iter().filter_map(|it| it.parse::<Name>().ok());
        lead.replica
            .read(|base| names.any(|it| base.access().restricted().contains(&it)))
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.access)
    }
}

type Check = dyn Fn(&Lead) -> Result<(), Refusal> + Send + Sync;

/// Revalidates a token, or the right to read other namespaces, during a long-lived request. A revoked certificate's connection closes.
#[derive(Clone)]
pub struct TokenCheck(Arc<Check>);

impl TokenCheck {
    pub fn new(check: impl Fn(&Lead) -> Result<(), Refusal> + Send + Sync + 'static) -> Self {
        Self(Arc::new(check))
    }

    pub fn check(&self, lead: &Lead) -> Result<(), Refusal> {
        (self.0)(lead)
    }
}

/// Caller and route, for handlers that authorise the namespaces in a body.
#[derive(Clone, Debug)]
pub struct Authorisation {
    pub caller: Caller,
    /// True for a deployer of a restricted namespace, who reads no other.
    pub is_confined: bool,
    permission: Permission,
    method: Method,
    path: String,
}

impl Authorisation {
    /// Whether the caller may do what the route does in `namespace`.
    pub fn within(&self, namespace: &str) -> Result<(), Refusal> {
        self.check(Some(namespace), None)
    }

    fn check(&self, namespace: Option<&str>, cluster: Option<&str>) -> Result<(), Refusal> {
        let (method, path) = (&self.method, &self.path);
        let access = &self.caller.access;
        if self.is_confined && self.permission == Permission::Reading && namespace.is_some() {
            return roles::authorise(access, Permission::Deploying, namespace, None)
                .map_err(|_| Refusal::confined(&self.caller));
        }
        roles::authorise(access, self.permission, namespace, cluster).map_err(|takes| {
            let caller = &self.caller;
            tracing::warn!(
                %caller,
                %method,
                path,
                namespace,
                required = takes,
                help = "if the caller should be allowed, give it credentials with the required access; see operations/access.md",
                "API request refused: insufficient access rights"
            );
            Refusal::access(caller, namespace, &takes)
        })
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Authorisation {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Refusal> {
        let asking = parts.extensions.get::<Self>().cloned();
        asking.ok_or_else(Refusal::nobody)
    }
}

/// True if the replica has revoked the request's certificate. Its connection closes only a moment later.
pub fn is_revoked(lead: &Lead, request: &Request) -> bool {
    let Some(shown) = request.extensions().get::<Arc<CertificateInfo>>() else {
        return false;
    };
    let holder = shown.identity.holder();
    lead.replica.read(|base| {
        let security = base.access().security();
        (security.holders.get(&holder)).is_some_and(|until| shown.issued_ms <= *until)
            || security.certificates.contains_key(&shown.fingerprint)
    })
}

/// Marks the request of a deployer of a restricted namespace.
#[derive(Clone, Copy, Debug)]
struct Confined;

/// Marks such requests for [`guard`], and ends a deployer's watches and logs when one of its namespaces becomes restricted.
pub fn confine(lead: &Lead, request: &mut Request) {
    let caller = request.extensions().get::<Caller>();
    let Some(caller) = caller
        .filter(|it| matches!(it.access, Access::Deployer { .. }))
        .cloned()
    else {
        return;
    };
    if caller.is_confined(lead) {
        request.extensions_mut().insert(Confined);
    } else if request.method() == Method::GET {
        let token = request.extensions().get::<TokenCheck>().cloned();
        request
            .extensions_mut()
            .insert(TokenCheck::new(move |lead| {
                token.as_ref().map_or(Ok(()), |it| it.check(lead))?;
                match caller.is_confined(lead) {
                    true => Err(Refusal::confined(&caller)),
                    false => Ok(()),
                }
            }));
    }
}

/// Authorises a request by its route's permission and its path, and applies the request timeout.
pub async fn guard(
    State(permission): State<Permission>,
    params: RawPathParams,
    mut request: Request,
    next: Next,
) -> Response {
    let Some(caller) = request.extensions().get::<Caller>() else {
        return Refusal::nobody().into_response();
    };
    let asking = Authorisation {
        caller: caller.clone(),
        is_confined: request.extensions().get::<Confined>().is_some(),
        permission,
        method: request.method().clone(),
        path: request.uri().path().to_owned(),
    };
    let param = |wanted: &str| params.iter().find(|it| it.0 == wanted).map(|it| it.1);
    let cluster = match asking.path.starts_with("/v1/clusters/") {
        true => param("name"),
        false => param("cluster"),
    };
    if let Err(refusal) = asking.check(param("namespace"), cluster) {
        return refusal.into_response();
    }
    request.extensions_mut().insert(asking);
    let size = axum::body::HttpBody::size_hint(request.body()).lower();
    limits::in_time(size, next.run(request)).await
}

/// The other end of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Peer(pub SocketAddr);

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::{
        Extension, Router, body::Body, http::StatusCode, middleware::from_fn_with_state,
        routing::get,
    };
    use tokio::time::timeout;
    use tower::ServiceExt;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[tokio::test(start_paused = true)]
    async fn a_request_that_never_ends_is_ended() {
        let never = async || std::future::pending::<()>().await;
        let at_once = async || ();
        let guarded = || from_fn_with_state(Permission::Reading, guard);
        let caller = Caller {
            name: "ann".to_owned(),
            access: Access::Viewer,
        };
        let routes = Router::new()
            .route("/v1/nodes", get(never).layer(guarded()))
            .route("/v1/status", get(at_once).layer(guarded()))
            .layer(Extension(caller));
        for (path, want) in [
            ("/v1/nodes", StatusCode::REQUEST_TIMEOUT),
            ("/v1/status", StatusCode::OK),
        ] {
            let request = Request::get(path).body(Body::empty()).unwrap();
            let answer = timeout(HOUR, routes.clone().oneshot(request)).await;
            assert_eq!(answer.unwrap().unwrap().status(), want, "{path}");
        }
    }
}
