//! All authorisation rules.
//!
//! ```text
//!  a certificate's role --admit--> one group of routes: leads, agents, or the control API
//!  in the control API   --authorise--> (access, method, route, namespace) --> allowed, or what it takes
//! ```
//!
//! | access | reads | changes in its namespaces | everything else |
//! |---|---|---|---|
//! | viewer | yes | no | no |
//! | deployer | yes | yes | no |
//! | admin | yes | yes, in all | yes |
//!
//! A route that is not listed here is denied to everybody.

use axum::http::Method;
use netmanager_api::identity::{Access, Role};

/// Checks that `role` may request `path`; the error names the required role.
///
/// The stream's first message checks that an agent speaks only for its own cluster.
pub fn admit(role: &Role, path: &str) -> Result<(), &'static str> {
    let area = path.split('/').nth(1).unwrap_or_default();
    match (area, role) {
        ("v1" | "openapi.json", Role::User { .. })
        | (
            "weft.agent.v1.LeadDoor" | "weft.agent.v1.RenewDoor" | "weft.agent.v1.CallDoor",
            Role::Agent { .. },
        )
        | ("raft" | "weft.lead.v1.RelayDoor", Role::Lead { .. }) => Ok(()),
        ("v1" | "openapi.json", _) => Err("user"),
        ("weft.agent.v1.LeadDoor" | "weft.agent.v1.RenewDoor" | "weft.agent.v1.CallDoor", _) => {
            Err("agent")
        }
        ("raft" | "weft.lead.v1.RelayDoor", _) => Err("lead"),
        _ => Err("nobody"),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Permission {
    /// Any authenticated user.
    Reading,
    /// A deployer of the namespace in the path.
    Deploying,
    /// A deployer of every namespace in the body, which the handler checks.
    DeployingByBody,
    Administration,
}

fn takes(method: &Method, route: &str) -> Option<Permission> {
    match (method.as_str(), route) {
        (
            "GET",
            "/openapi.json"
            | "/v1/applications"
            | "/v1/services"
            | "/v1/bindings"
            | "/v1/clusters"
            | "/v1/nodes"
            | "/v1/migrations"
            | "/v1/watch/{kind}"
            | "/v1/explain/{namespace}/{application}/{service}"
            | "/v1/rollouts/{namespace}/{application}"
            | "/v1/services/{namespace}/{application}/{service}/instances"
            | "/v1/logs/{namespace}/{application}/{service}/{instance}"
            | "/v1/status"
            | "/v1/leads"
            | "/v1/quotas"
            | "/v1/secrets",
        ) => Some(Permission::Reading),
        ("POST", "/v1/applications" | "/v1/migrations") => Some(Permission::DeployingByBody),
        ("DELETE", "/v1/applications/{namespace}/{name}")
        | ("POST" | "DELETE", "/v1/secrets/{namespace}/{name}")
        | (
            "POST",
            "/v1/exec/{namespace}/{application}/{service}/{instance}"
            | "/v1/services/{namespace}/{application}/{service}/restart"
            | "/v1/services/{namespace}/{application}/{service}/scale",
        ) => Some(Permission::Deploying),
        ("GET", "/v1/backup" | "/v1/tokens" | "/v1/revocations" | "/v1/audit")
        | (
            "POST",
            "/v1/restore"
            | "/v1/leads"
            | "/v1/leads/drain"
            | "/v1/leads/{name}/drain"
            | "/v1/clusters/{name}/drain"
            | "/v1/clusters/{name}/invitation"
            | "/v1/clusters/{name}/leave"
            | "/v1/tokens"
            | "/v1/quotas/{namespace}"
            | "/v1/revocations",
        )
        | (
            "DELETE",
            "/v1/leads/{name}"
            | "/v1/clusters/{name}"
            | "/v1/clusters/{name}/drain"
            | "/v1/clusters/{name}/invitation"
            | "/v1/tokens/{name}"
            | "/v1/quotas/{namespace}",
        ) => Some(Permission::Administration),
        _ => None,
    }
}

/// `namespace` is the one that the path names. For the routes whose body names it, it is `None` at first, which lets
/// every deployer pass to where the body is read, and the handler asks again for each namespace there. A route that
/// must name it in its path and does not opens for admins only.
///
/// # Errors
/// The required access, as text for the user.
pub fn authorise(
    access: &Access,
    method: &Method,
    route: &str,
    namespace: Option<&str>,
) -> Result<(), String> {
    let admin = || Access::Admin.to_string();
    let deployer = || {
        let namespace = namespace.unwrap_or("NAMESPACE");
        format!("deployer/{namespace} or admin")
    };
    match (takes(method, route), access) {
        (None, _) => Err("nobody".to_owned()),
        (Some(_), Access::Admin) | (Some(Permission::Reading), _) => Ok(()),
        (Some(Permission::Administration), _) => Err(admin()),
        (Some(Permission::Deploying | Permission::DeployingByBody), Access::Viewer) => {
            Err(deployer())
        }
        (Some(by), Access::Deployer { namespaces }) => match namespace {
            Some(namespace) if namespaces.contains(namespace) => Ok(()),
            None if by == Permission::DeployingByBody => Ok(()),
            _ => Err(deployer()),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_door_opens_for_one_role_only() {
        let name = || "x".to_owned();
        let roles = [
            ("lead", Role::Lead { name: name() }),
            ("agent", Role::Agent { cluster: name() }),
            (
                "node",
                Role::Node {
                    cluster: name(),
                    node: name(),
                },
            ),
            (
                "user",
                Role::User {
                    name: name(),
                    access: Access::Viewer,
                },
            ),
        ];
        let doors = [
            ("/v1/applications", "user"),
            ("/v1/status", "user"),
            ("/openapi.json", "user"),
            ("/weft.agent.v1.LeadDoor/Follow", "agent"),
            ("/weft.agent.v1.RenewDoor/Renew", "agent"),
            ("/weft.agent.v1.CallDoor/Answer", "agent"),
            ("/weft.lead.v1.RelayDoor/Relay", "lead"),
            // It is behind another handshake.
            ("/weft.join.v1.JoinDoor/Join", "nobody"),
            ("/raft/v1/append", "lead"),
            ("/raft/v1/ask", "lead"),
            ("/", "nobody"),
            ("", "nobody"),
            ("/metrics", "nobody"),
            ("/v1x/applications", "nobody"),
            ("//v1/applications", "nobody"),
            ("/../v1/status", "nobody"),
        ];
        for (path, opens_for) in doors {
            for (name, role) in &roles {
                let want = if *name == opens_for {
                    Ok(())
                } else {
                    Err(opens_for)
                };
                assert_eq!(admit(role, path), want, "{name} at {path:?}");
            }
        }
    }

    #[test]
    fn a_refusal_says_what_it_takes() {
        let ask = |access: &str, method, route, namespace| {
            authorise(&access.parse().unwrap(), &method, route, namespace).unwrap_err()
        };
        let apply = "/v1/applications";
        let of_shop = ask("deployer/bank", Method::POST, apply, Some("shop"));
        assert_eq!(of_shop, "deployer/shop or admin");
        let unnamed = ask(
            "deployer/shop",
            Method::DELETE,
            "/v1/applications/{namespace}/{name}",
            None,
        );
        assert_eq!(unnamed, "deployer/NAMESPACE or admin");
        let any = ask("viewer", Method::POST, apply, None);
        assert_eq!(any, "deployer/NAMESPACE or admin");
        let admin = ask("deployer/shop", Method::POST, "/v1/restore", None);
        assert_eq!(admin, "admin");
    }
}
