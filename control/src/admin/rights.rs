//! `weft publish`, `weft privileges` and `weft namespace`: the rights of namespaces.

use ::http::Method;
use clap::{Args, Subcommand};
use control_api::{
    http::Changed,
    publish::{NamespaceGrants, PrivilegedNamespace, Publisher, RestrictedNamespace},
};
use control_model::{grant::Grant, name::Name};

use crate::{
    client::ApiRequest,
    show::{self, Rows},
    user::Common,
};

const PUBLISHERS: &str = "/v1/publishers";
const PRIVILEGES: &str = "/v1/privileges";
const GRANTS: &str = "/v1/grants";
const RESTRICTIONS: &str = "/v1/restrictions";

/// Decides which namespaces may publish ports; at first only `default` may.
#[derive(Debug, Subcommand)]
pub(crate) enum Publish {
    /// Lets a namespace's goals publish ports.
    Allow(Namespace),
    /// Closes a namespace's published ports and refuses new ones.
    Deny(Namespace),
    /// Lists the namespaces that may publish ports, with the services that do.
    List(Common),
}

#[derive(Debug, Args)]
pub(crate) struct Namespace {
    /// The namespace.
    namespace: Name,
    #[command(flatten)]
    common: Common,
}

impl Publish {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Allow(it) => it.change(Method::POST, PUBLISHERS, "may publish ports"),
            Self::Deny(it) => it.change(Method::DELETE, PUBLISHERS, "may not publish ports"),
            Self::List(it) => it.answer(&ApiRequest::get(PUBLISHERS), show::list::<Publisher>),
        }
    }
}

impl Namespace {
    fn change(self, method: Method, list: &str, outcome: &str) -> anyhow::Result<()> {
        let path = format!("{list}/{}", self.namespace);
        let request = ApiRequest::new(method, &path);
        self.common.answer(&request, |it: &Changed| {
            format!("namespace {} {outcome}, {}", self.namespace, when(it))
        })
    }
}

impl Rows for Publisher {
    const HEADER: &'static [&'static str] = &["NAMESPACE", "PUBLISHING"];

    fn row(&self) -> Vec<String> {
        vec![self.namespace.clone(), self.services.join("\n")]
    }
}

/// Decides which namespaces' containers may have devices and privileges; at first none may.
#[derive(Debug, Subcommand)]
pub(crate) enum Privileges {
    /// Lets a namespace's containers have devices, capabilities and privileged mode, which gives its deployers the hosts.
    Allow(Namespace),
    /// Takes that back, once no service of the namespace has any.
    Deny(Namespace),
    /// Lists the namespaces that may have privileges, with the services that do.
    List(Common),
}

impl Privileges {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Allow(it) => it.change(Method::POST, PRIVILEGES, "may have privileges"),
            Self::Deny(it) => it.change(Method::DELETE, PRIVILEGES, "may not have privileges"),
            Self::List(it) => it.answer(
                &ApiRequest::get(PRIVILEGES),
                show::list::<PrivilegedNamespace>,
            ),
        }
    }
}

impl Rows for PrivilegedNamespace {
    const HEADER: &'static [&'static str] = &["NAMESPACE", "PRIVILEGED"];

    fn row(&self) -> Vec<String> {
        vec![self.namespace.clone(), self.services.join("\n")]
    }
}

/// Gives a namespace's deployers rights beyond it, or restricts it for a tenant.
#[derive(Debug, Subcommand)]
pub(crate) enum Namespaces {
    /// Gives a namespace's deployers, and the clusters that share it, a right beyond it. Admins need none.
    Grant(GrantArgs),
    /// Takes a grant back. Goals that use it go on running.
    Revoke(GrantArgs),
    /// Lists the grants.
    Grants(Common),
    /// Gives a namespace nothing of its hosts, hides other namespaces from its deployers, and bounds its uploads and processes.
    Restrict(Namespace),
    /// Lifts that restriction.
    Unrestrict(Namespace),
    /// Lists the restricted namespaces.
    Restricted(Common),
}

impl Namespaces {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Grant(it) => it.change(Method::POST, "has"),
            Self::Revoke(it) => it.change(Method::DELETE, "lacks"),
            Self::Grants(it) => it.answer(&ApiRequest::get(GRANTS), show::list::<NamespaceGrants>),
            Self::Restrict(it) => it.change(Method::POST, RESTRICTIONS, "is restricted"),
            Self::Unrestrict(it) => it.change(Method::DELETE, RESTRICTIONS, "is not restricted"),
            Self::Restricted(it) => it.answer(
                &ApiRequest::get(RESTRICTIONS),
                show::list::<RestrictedNamespace>,
            ),
        }
    }
}

impl Rows for RestrictedNamespace {
    const HEADER: &'static [&'static str] = &["NAMESPACE"];

    fn row(&self) -> Vec<String> {
        vec![self.namespace.clone()]
    }
}

#[derive(Debug, Args)]
pub(crate) struct GrantArgs {
    /// The namespace.
    namespace: Name,
    /// hosts: host programs, hostPath, backups to a folder and egress: all, which equals root on the hosts. logs: all namespaces' logs.
    /// preemption: a priority above 0.
    #[arg(value_name = "hosts|logs|preemption")]
    grant: Grant,
    #[command(flatten)]
    common: Common,
}

impl GrantArgs {
    fn change(self, method: Method, verb: &str) -> anyhow::Result<()> {
        let (namespace, grant) = (&self.namespace, self.grant.as_str());
        let path = format!("{GRANTS}/{namespace}/{grant}");
        self.common
            .answer(&ApiRequest::new(method, &path), |it: &Changed| {
                format!(
                    "namespace {namespace} {verb} the grant {grant}, {}",
                    when(it)
                )
            })
    }
}

impl Rows for NamespaceGrants {
    const HEADER: &'static [&'static str] = &["NAMESPACE", "GRANTS"];

    fn row(&self) -> Vec<String> {
        vec![self.namespace.clone(), self.grants.join(", ")]
    }
}

fn when(it: &Changed) -> &'static str {
    if it.changed {
        "from now on"
    } else {
        "as before"
    }
}
