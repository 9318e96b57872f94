//! The text of `weft explain`, and the units and tables that other commands share.

pub mod explain;
pub mod footprint;
mod grounds;
pub mod refusals;
pub mod scores;
pub mod table;
pub mod units;
