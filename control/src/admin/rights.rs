//! `weft publish`, `weft privileges` and `weft namespace`: the rights of namespaces.

use ::http::Method;
use clap::{Args, Subcommand};
use control_api::{
    http::{Changed, List},
    publish::{PrivilegedNamespace, Publisher, RestrictedNamespace},
};
use control_model::name::Name;
use weft_identity::Access;

use crate::{
    client::ApiRequest,
    show::{self, Rows},
    user::Common,
};

const PUBLISHERS: &str = "/v1/publishers";
const PRIVILEGES: &str = "/v1/privileges";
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
            let when = if it.changed {
                "from now on"
            } else {
                "as before"
            };
            format!("namespace {} {outcome}, {when}", self.namespace)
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

/// Restricts namespaces whose deployers are not trusted with the hosts; at first none is restricted.
#[derive(Debug, Subcommand)]
pub(crate) enum Namespaces {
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

/// Warns of the power of a new deployer's credential. Without `leads`, it is not known which namespaces are restricted.
pub(super) fn warn_of_deployer(access: &Access, leads: Option<&Common>) {
    let Access::Deployer { namespaces } = access else {
        return;
    };
    let ask = |it: &Common| {
        it.leads
            .ask::<List<RestrictedNamespace>>(&ApiRequest::get(RESTRICTIONS))
            .ok()
    };
    let restricted = leads.and_then(ask).map(|it| it.items);
    for name in namespaces {
        let state = match &restricted {
            Some(all) if all.iter().any(|it| it.namespace == *name) => continue,
            Some(_) => format!("namespace {name} is not restricted, so"),
            None => format!("unless namespace {name} is restricted,"),
        };
        eprintln!(
            "warning: {state} this credential equals root on the hosts, and reads all namespaces' logs: weft namespace restrict {name}"
        );
    }
}
