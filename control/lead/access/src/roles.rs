//! All authorisation rules.
//!
//! ```text
//!  a certificate's role --admit--> one group of routes: leads, agents, nodes, relays, or the control API
//!  in the control API   --authorise--> (access, the route's permission, namespace) --> allowed, or what it takes
//! ```
//!
//! | access | reads | changes in its namespaces | everything else |
//! |---|---|---|---|
//! | viewer | yes | no | no |
//! | deployer | yes | yes | no |
//! | admin | yes | yes, in all | yes |
//!
//! Each route of the control API names its [`Permission`] where it is registered. An operator passes only two of them, and
//! only for its cluster.

use weft_identity::{Access, Role};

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
        | ("weft.relay.v1.Registry", Role::Relay { .. })
        | ("weft.host.v1.Membership", Role::Node { .. })
        | ("raft" | "weft.lead.v1.RelayDoor", Role::Lead { .. }) => Ok(()),
        ("v1" | "openapi.json", _) => Err("user"),
        ("weft.agent.v1.LeadDoor" | "weft.agent.v1.RenewDoor" | "weft.agent.v1.CallDoor", _) => {
            Err("agent")
        }
        ("raft" | "weft.lead.v1.RelayDoor", _) => Err("lead"),
        ("weft.relay.v1.Registry", _) => Err("relay"),
        ("weft.host.v1.Membership", _) => Err("node"),
        _ => Err("nobody"),
    }
}

/// What a route of the control API demands of its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Any authenticated user but an operator.
    Reading,
    /// Any authenticated user. The handler shows an operator its own cluster alone.
    ReadingCluster,
    /// An admin, or the operator of the cluster in the path.
    Operating,
    /// A deployer of the namespace in the path.
    Deploying,
    /// A deployer of every namespace in the body, which the handler checks.
    DeployingByBody,
    Administration,
}

impl Permission {
    /// The name of the least access that has it.
    pub fn least_access(self) -> &'static str {
        match self {
            Self::Reading | Self::ReadingCluster => "viewer",
            Self::Deploying | Self::DeployingByBody => "deployer",
            Self::Operating | Self::Administration => "admin",
        }
    }

    #[must_use]
    pub fn admits_operators(self) -> bool {
        matches!(self, Self::ReadingCluster | Self::Operating)
    }
}

/// `namespace` is the one that the path names. For the routes whose body names it, it is `None` at first, which lets
/// every deployer pass to where the body is read, and the handler asks again for each namespace there. A route that
/// must name it in its path and does not opens for admins only. The same holds for `cluster`.
///
/// # Errors
/// The required access, as text for the user.
pub fn authorise(
    access: &Access,
    permission: Permission,
    namespace: Option<&str>,
    cluster: Option<&str>,
) -> Result<(), String> {
    let admin = || Access::Admin.to_string();
    let operator = |other: &str| format!("operator/{} or {other}", cluster.unwrap_or("CLUSTER"));
    let deployer = || {
        let namespace = namespace.unwrap_or("NAMESPACE");
        format!("deployer/{namespace} or admin")
    };
    match (permission, access) {
        (by, Access::Operator { cluster: own }) if by.admits_operators() => match cluster {
            Some(cluster) if cluster == own => Ok(()),
            None if by == Permission::ReadingCluster => Ok(()),
            _ => Err(operator(by.least_access())),
        },
        (by, Access::Operator { .. }) => Err(by.least_access().to_owned()),
        (_, Access::Admin) | (Permission::Reading | Permission::ReadingCluster, _) => Ok(()),
        (Permission::Operating, _) => Err(operator("admin")),
        (Permission::Administration, _) => Err(admin()),
        (Permission::Deploying | Permission::DeployingByBody, Access::Viewer) => Err(deployer()),
        (by, Access::Deployer { namespaces }) => match namespace {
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
    fn each_route_admits_one_role() {
        let name = || "x".to_owned();
        let roles = [
            ("lead", Role::Lead { name: name() }),
            ("relay", Role::Relay { name: name() }),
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
        let routes = [
            ("/v1/applications", "user"),
            ("/v1/status", "user"),
            ("/openapi.json", "user"),
            ("/weft.agent.v1.LeadDoor/Follow", "agent"),
            ("/weft.agent.v1.RenewDoor/Renew", "agent"),
            ("/weft.agent.v1.CallDoor/Answer", "agent"),
            ("/weft.lead.v1.RelayDoor/Relay", "lead"),
            ("/weft.relay.v1.Registry/Announce", "relay"),
            ("/weft.host.v1.Membership/Renew", "node"),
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
        for (path, opens_for) in routes {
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
    fn an_operator_passes_two_permissions_and_only_for_its_cluster() {
        use Permission::{
            Administration, Deploying, DeployingByBody, Operating, Reading, ReadingCluster,
        };
        let operator = "operator/edge".parse().unwrap();
        for (permission, wanted) in [
            (ReadingCluster, [true, false, true]),
            (Operating, [true, false, false]),
            (Reading, [false; 3]),
            (Deploying, [false; 3]),
            (DeployingByBody, [false; 3]),
            (Administration, [false; 3]),
        ] {
            let passes = |cluster| authorise(&operator, permission, Some("edge"), cluster).is_ok();
            assert_eq!(
                [Some("edge"), Some("fog"), None].map(passes),
                wanted,
                "{permission:?}"
            );
        }
    }

    #[test]
    fn each_permission_admits_its_accesses_and_a_refusal_says_what_it_takes() {
        use Permission::{Administration, Deploying, DeployingByBody, Reading};
        let who = ["viewer", "deployer/shop", "deployer/bank/mail", "admin"];
        let (shop, any) = ("deployer/shop or admin", "deployer/NAMESPACE or admin");
        for (permission, namespace, wanted) in [
            (Reading, Some("shop"), [""; 4]),
            (Deploying, Some("shop"), [shop, "", shop, ""]),
            (Deploying, None, [any, any, any, ""]),
            (DeployingByBody, Some("shop"), [shop, "", shop, ""]),
            (DeployingByBody, None, [any, "", "", ""]),
            (
                Administration,
                Some("shop"),
                ["admin", "admin", "admin", ""],
            ),
        ] {
            let ask =
                |access: &str| authorise(&access.parse().unwrap(), permission, namespace, None);
            let takes = who.map(|access| ask(access).err().unwrap_or_default());
            assert_eq!(takes, wanted, "{permission:?} in {namespace:?}");
        }
    }
}
