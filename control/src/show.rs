//! Formats control API responses as text.

mod access;
mod applications;
mod apply;
mod clusters;
mod explain;
mod footprint;
mod grounds;
mod leads;
mod load;
mod paths;
mod placement;
mod plan;
mod refusals;
mod report;
mod scores;
mod suggest;
mod table;
mod units;

pub(crate) use self::{
    apply::applied,
    explain::{Detail, explained},
    leads::{lead_added, status},
    load::LoadedService,
    plan::planned,
    report::{report, report_csv, report_gaps},
    suggest::suggested_links,
    table::{Rows, list, or_dash, rows, table, wide_list},
    units::{counted, moment},
};
