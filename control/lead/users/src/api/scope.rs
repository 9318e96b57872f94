//! The namespaces that a caller sees in plans, measurements, moves, partitions and reports.

use axum::{Json, extract::FromRequestParts, http::request::Parts};
use control_api::http::{self, CallerRole};
use control_model::name::{AppName, Name};
use netmanager_api::identity::Access;
use weft_lead_access::{
    caller::{Authorisation, Caller},
    problem::Refusal,
    roles::{self, Permission},
};

/// Viewers and admins see all namespaces, and deployers their own.
#[derive(Clone, Debug)]
pub(super) struct Scope(Caller);

impl Scope {
    pub(super) fn sees(&self, namespace: &Name) -> bool {
        match &self.0.access {
            Access::Viewer | Access::Admin => true,
            Access::Deployer { namespaces } => namespaces.contains(namespace.as_str()),
        }
    }

    /// Parses `namespace/application`, and refuses an application that the caller does not see, existing or not.
    pub(super) fn application(&self, field: &str, text: &str) -> Result<AppName, Refusal> {
        let name: AppName = text
            .parse()
            .map_err(|error| Refusal::name(field, text, &error))?;
        if !self.sees(&name.namespace) {
            self.check_deployer(&name.namespace)?;
        }
        Ok(name)
    }

    pub(super) fn check_deployer(&self, namespace: &Name) -> Result<(), Refusal> {
        let namespace = Some(namespace.as_str());
        roles::authorise(&self.0.access, Permission::Deploying, namespace)
            .map_err(|takes| Refusal::access(&self.0, namespace, &takes))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Scope {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Refusal> {
        let asking = Authorisation::from_request_parts(parts, state).await?;
        Ok(Self(asking.caller))
    }
}

/// The caller's name and role.
#[utoipa::path(get, path = "/v1/whoami", responses((status = 200, body = http::Caller)))]
pub(super) async fn whoami(scope: Scope) -> Json<http::Caller> {
    let Caller { name, access } = scope.0;
    let (role, namespaces) = match access {
        Access::Viewer => (CallerRole::Viewer, Vec::new()),
        Access::Deployer { namespaces } => (CallerRole::Deployer, Vec::from_iter(namespaces)),
        Access::Admin => (CallerRole::Admin, Vec::new()),
    };
    Json(http::Caller {
        name,
        role,
        namespaces,
    })
}
