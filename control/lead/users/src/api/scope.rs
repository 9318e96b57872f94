//! The namespaces that a caller sees in plans, measurements, moves, partitions and reports. A confined caller sees no other
//! in any answer, and an operator no other cluster.

use axum::{Json, extract::FromRequestParts, http::request::Parts};
use control_api::http::{self, CallerRole, List};
use control_model::{
    feature::Feature,
    grant::Grant,
    name::{AppName, Name, ServiceName},
};
use control_state::{base::KnowledgeBase, template::Template};
use weft_identity::Access;
use weft_lead_access::{
    caller::{Authorisation, Caller},
    problem::Refusal,
    roles::{self, Permission},
};
use weft_lead_leader::Lead;

/// Viewers and admins see all namespaces, deployers their own, and operators none.
#[derive(Clone, Debug)]
pub(super) struct Scope {
    caller: Caller,
    /// See [`Authorisation::is_confined`].
    pub(super) is_confined: bool,
}

impl Scope {
    pub(super) fn sees(&self, namespace: &Name) -> bool {
        match &self.caller.access {
            Access::Viewer | Access::Admin => true,
            Access::Operator { .. } => false,
            Access::Deployer { namespaces } => namespaces.contains(namespace.as_str()),
        }
    }

    pub(super) fn is_admin(&self) -> bool {
        matches!(self.caller.access, Access::Admin)
    }

    pub(super) fn is_operator(&self) -> bool {
        matches!(self.caller.access, Access::Operator { .. })
    }

    /// False for the operator of another cluster.
    pub(super) fn sees_cluster(&self, name: &str) -> bool {
        !matches!(&self.caller.access, Access::Operator { cluster } if cluster != name)
    }

    /// Refuses an operator this value of a field. `hint` is the way out.
    pub(super) fn deny_operator(&self, option: (&str, &str), hint: &str) -> Result<(), Refusal> {
        match self.is_operator() {
            true => Err(Refusal::beyond_operator(&self.caller, option, hint)),
            false => Ok(()),
        }
    }

    /// Refuses an operator to give up volumes, which are the tenants'.
    pub(super) fn check_may_abandon_data(&self) -> Result<(), Refusal> {
        let hint = "leave it out, and ask an admin to move the tenants' volumes or to give them up";
        self.deny_operator(("abandon_data", "true"), hint)
    }

    /// False if the caller is confined, and `name` begins with another namespace.
    pub(super) fn lists(&self, name: &str) -> bool {
        let namespace = name.split('/').next().unwrap_or_default();
        !self.is_confined || namespace.parse().is_ok_and(|it| self.sees(&it))
    }

    /// Removes the items that a confined caller may not see.
    pub(super) fn confine<T>(
        &self,
        mut list: Json<List<T>>,
        name: fn(&T) -> &String,
    ) -> Json<List<T>> {
        list.items.retain(|it| self.lists(name(it)));
        list
    }

    /// Refuses a confined caller an answer about the whole mesh.
    pub(super) fn check_unconfined(&self) -> Result<(), Refusal> {
        match self.is_confined {
            true => Err(Refusal::confined(&self.caller)),
            false => Ok(()),
        }
    }

    /// Refuses a deployer the sums of clusters, which include other namespaces.
    pub(super) fn check_sees_clusters(&self) -> Result<(), Refusal> {
        match self.caller.access {
            Access::Deployer { .. } => Err(Refusal::access(&self.caller, None, "viewer or admin")),
            _ => Ok(()),
        }
    }

    /// Parses `namespace/application`, and refuses an application that the caller does not see, existing or not.
    pub(super) fn application(&self, field: &str, text: &str) -> Result<AppName, Refusal> {
        let name: AppName = super::parse_name(field, text)?;
        if !self.sees(&name.namespace) {
            self.check_deployer(&name.namespace)?;
        }
        Ok(name)
    }

    /// Refuses a deployer another namespace's logs, unless one of its own has that grant.
    pub(super) fn check_logs(&self, base: &KnowledgeBase, namespace: &Name) -> Result<(), Refusal> {
        let Access::Deployer { namespaces } = &self.caller.access else {
            return Ok(());
        };
        let mut own = namespaces.iter().filter_map(|it| it.parse().ok());
        if self.sees(namespace)
            || !base.meta().supports(Feature::Grants)
            || own.any(|it| base.access().is_granted(&it, Grant::Logs))
        {
            return Ok(());
        }
        let first = namespaces.first().map_or("NAMESPACE", |it| it);
        let takes = format!(
            "viewer, deployer/{namespace} or admin, or that an admin runs weft namespace grant {first} logs"
        );
        Err(Refusal::access(
            &self.caller,
            Some(namespace.as_str()),
            &takes,
        ))
    }

    /// See [`KnowledgeBase::check_off_hosts`]. An admin passes.
    pub(super) async fn check_off_hosts(
        &self,
        lead: &Lead,
        namespace: &Name,
        is_entered: impl Fn(&ServiceName, &Template) -> bool,
    ) -> Result<(), Refusal> {
        if !self.is_admin() {
            lead.catch_up().await?;
            lead.replica
                .read(|base| base.check_off_hosts(namespace, is_entered))?;
        }
        Ok(())
    }

    pub(super) fn check_deployer(&self, namespace: &Name) -> Result<(), Refusal> {
        let namespace = Some(namespace.as_str());
        roles::authorise(&self.caller.access, Permission::Deploying, namespace, None)
            .map_err(|takes| Refusal::access(&self.caller, namespace, &takes))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Scope {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Refusal> {
        let asking = Authorisation::from_request_parts(parts, state).await?;
        Ok(Self {
            caller: asking.caller,
            is_confined: asking.is_confined,
        })
    }
}

/// The caller's name and role.
#[utoipa::path(get, path = "/v1/whoami", responses((status = 200, body = http::Caller)))]
pub(super) async fn whoami(scope: Scope) -> Json<http::Caller> {
    let Caller { name, access } = scope.caller;
    let (role, namespaces, cluster) = match access {
        Access::Operator { cluster } => (CallerRole::Operator, Vec::new(), Some(cluster)),
        Access::Viewer => (CallerRole::Viewer, Vec::new(), None),
        Access::Deployer { namespaces } => (CallerRole::Deployer, Vec::from_iter(namespaces), None),
        Access::Admin => (CallerRole::Admin, Vec::new(), None),
    };
    Json(http::Caller {
        name,
        role,
        namespaces,
        cluster,
    })
}
