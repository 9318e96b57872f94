//! `weft quota`: limits on the total requests of a namespace's goals.

use clap::{Args, Subcommand};
use control_api::http::{Amounts, Changed, Quota as Shown};
use control_model::{
    goal::{Bytes, Cpu},
    name::Name,
};

use crate::{client::ApiRequest, show, user::Common};

/// Limits the total resources that a namespace's goals request.
#[derive(Debug, Subcommand)]
pub(crate) enum Quota {
    /// Replaces a namespace's quota; omitted resources are unlimited.
    Set(Set),
    /// Lists the quotas and their current usage.
    List(List),
    /// Removes a namespace's quota.
    Remove(Remove),
}

impl Quota {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Set(set) => set.run(),
            Self::List(List { common }) => {
                common.answer(&ApiRequest::get("/v1/quotas"), show::list::<Shown>)
            }
            Self::Remove(remove) => remove.run(),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct List {
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Set {
    /// The namespace.
    namespace: Name,
    #[command(flatten)]
    most: QuotaLimitArgs,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
struct QuotaLimitArgs {
    /// The maximum number of applications.
    #[arg(long, value_name = "COUNT")]
    applications: Option<u64>,
    /// The maximum number of replicas across all services.
    #[arg(long, value_name = "COUNT")]
    instances: Option<u64>,
    /// The maximum total CPU request, as in 2 or 500m.
    #[arg(long, value_name = "CPU")]
    cpu: Option<Cpu>,
    /// The maximum total memory request, as in 512Mi.
    #[arg(long, value_name = "SIZE")]
    memory: Option<Bytes>,
    /// The maximum total GPU request.
    #[arg(long, value_name = "COUNT")]
    gpus: Option<u64>,
}

impl Set {
    fn run(self) -> anyhow::Result<()> {
        let most = &self.most;
        let request = Amounts {
            applications: most.applications,
            instances: most.instances,
            cpu: most.cpu.map(|it| it.to_string()),
            memory: most.memory.map(|it| it.to_string()),
            gpus: most.gpus,
        };
        let path = format!("/v1/quotas/{}", self.namespace);
        let ask = ApiRequest::post(&path).json(&request)?;
        let text = |changed: &Changed| match changed.changed {
            true => format!("set the quota of namespace {}", self.namespace),
            false => format!("namespace {} had that quota already", self.namespace),
        };
        self.common.answer(&ask, text)
    }
}

#[derive(Debug, Args)]
pub(crate) struct Remove {
    /// The namespace.
    namespace: Name,
    #[command(flatten)]
    common: Common,
}

impl Remove {
    fn run(self) -> anyhow::Result<()> {
        let path = format!("/v1/quotas/{}", self.namespace);
        let ask = ApiRequest::delete(&path);
        let text = |changed: &Changed| match changed.changed {
            true => format!("namespace {} has no quota any more", self.namespace),
            false => format!("namespace {} had no quota", self.namespace),
        };
        self.common.answer(&ask, text)
    }
}
