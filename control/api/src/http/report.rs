//! Reports: cost, energy and carbon over a period.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// The period of a report: by default the last 24 hours.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct ReportQuery {
    /// Its start; not together with `last_ms`.
    pub from_ms: Option<u64>,
    /// Its end; by default now.
    pub to_ms: Option<u64>,
    /// Its length, milliseconds.
    pub last_ms: Option<u64>,
}

/// The cost, energy and carbon of a period.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Report {
    /// The period, cut at the ledger's last entry.
    pub period: Period,
    /// The intervals without data, which the sums exclude.
    pub gaps: Vec<Period>,
    /// By name, or the most expensive first if paged; deleted applications too. A deployer sees its namespaces only.
    pub applications: Vec<Account>,
    /// The kind of the `groups`; left out in a report by application.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<ReportGrouping>,
    /// The namespaces or clusters, in place of `applications`. The cluster `(unknown)` has the records of leads before 0.5.0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<Account>,
    /// The sum of their `actual`.
    pub actual: Consumption,
    /// The sum of their `staying_put`.
    pub staying_put: Consumption,
    /// The number of applications or groups before paging; only with `application`, `offset` or `limit`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total: Option<u32>,
    /// The sums over time; only with `step_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub series: Option<Vec<ReportStep>>,
}

/// The contents of a report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default)]
#[into_params(parameter_in = Query)]
pub struct ReportDetailQuery {
    /// Only this one, as `namespace/application`.
    pub application: Option<String>,
    /// Add a series with steps of this length: whole hours, and at most 750 steps.
    pub step_ms: Option<u64>,
    /// `namespace` or `cluster` sums the applications up into `groups`. By cluster there is no `application` and no `step_ms`.
    #[param(inline)]
    pub by: Option<ReportGrouping>,
}

/// The rows of a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReportGrouping {
    Application,
    Namespace,
    Cluster,
}

impl ReportGrouping {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Application => "application",
            Self::Namespace => "namespace",
            Self::Cluster => "cluster",
        }
    }
}

/// The sums of one step of a report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReportStep {
    /// Its start.
    pub from_ms: u64,
    /// Its end.
    pub to_ms: u64,
    /// The time for which there is data, milliseconds.
    pub covered_ms: u64,
    /// The instances where they ran.
    pub actual: Consumption,
    /// The consumption of these instances, had none been moved to improve its placement.
    pub staying_put: Consumption,
}

/// A span of time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Period {
    /// Its start.
    pub from_ms: u64,
    /// Its end.
    pub to_ms: u64,
}

/// One application, namespace or cluster in a report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Account {
    /// `namespace/application`, or the name of the group.
    pub name: String,
    /// Its consumption in the clusters where its instances ran.
    pub actual: Consumption,
    /// Its consumption if no instance had been moved to improve placement, at the same usage and prices.
    pub staying_put: Consumption,
}

/// Money, energy and carbon.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Consumption {
    /// Micro-EUR.
    pub cost_ueur: u64,
    /// Milliwatt-hours.
    pub energy_mwh: u64,
    /// Milligrams of CO2e.
    pub carbon_mg: u64,
}
