//! `weft privileges`: the namespaces whose containers may have power over their hosts.

use ::http::Method;
use clap::Subcommand;
use control_api::publish::PrivilegedNamespace;

use super::publish::Namespace;
use crate::{
    client::ApiRequest,
    show::{self, Rows},
    user::Common,
};

const PATH: &str = "/v1/privileges";

/// Decides which namespaces' containers may have devices and privileges; at first none may.
#[derive(Debug, Subcommand)]
pub(crate) enum Privileges {
    /// Lets a namespace's containers have devices, capabilities and privileged mode, which gives its deployers the hosts.
    Allow(Namespace),
    /// Takes that back, once no service of the namespace has any.
    Deny(Namespace),
    /// Lists the namespaces that may have privileges, with the services that do.
    List {
        #[command(flatten)]
        common: Common,
    },
}

impl Privileges {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Allow(it) => it.change(Method::POST, PATH, "may have privileges"),
            Self::Deny(it) => it.change(Method::DELETE, PATH, "may not have privileges"),
            Self::List { common } => {
                common.answer(&ApiRequest::get(PATH), show::list::<PrivilegedNamespace>)
            }
        }
    }
}

impl Rows for PrivilegedNamespace {
    const HEADER: &'static [&'static str] = &["NAMESPACE", "PRIVILEGED"];

    fn row(&self) -> Vec<String> {
        vec![self.namespace.clone(), self.services.join("\n")]
    }
}
