//! `weft namespace`: restricted namespaces.

use ::http::Method;
use clap::Subcommand;
use control_api::{http::List, publish::RestrictedNamespace};
use weft_identity::Access;

use super::publish::Namespace;
use crate::{
    client::ApiRequest,
    show::{self, Rows},
    user::Common,
};

const PATH: &str = "/v1/restrictions";

/// Restricts namespaces whose deployers are not trusted with the hosts; at first none is restricted.
#[derive(Debug, Subcommand)]
pub(crate) enum Namespaces {
    /// Gives a namespace nothing of its hosts, hides other namespaces from its deployers, and bounds its uploads and processes.
    Restrict(Namespace),
    /// Lifts that restriction.
    Unrestrict(Namespace),
    /// Lists the restricted namespaces.
    Restricted {
        #[command(flatten)]
        common: Common,
    },
}

impl Namespaces {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Restrict(it) => it.change(Method::POST, PATH, "is restricted"),
            Self::Unrestrict(it) => it.change(Method::DELETE, PATH, "is not restricted"),
            Self::Restricted { common } => {
                common.answer(&ApiRequest::get(PATH), show::list::<RestrictedNamespace>)
            }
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
            .ask::<List<RestrictedNamespace>>(&ApiRequest::get(PATH))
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
