//! Paths between nodes and between clusters, as the ready nodes report them.
//!
//! ```text
//!  NodeReport::{rtt_us, paths} --+--> NodePair: the worse report of two nodes, for users
//!                                '--> ClusterPaths: the best pair of two clusters, for placement
//! ```
//!
//! Users hear of every fault. Placement acts only on one that no node contradicts and both ends report, so neither a
//! dead node nor a lying one moves an instance.

pub use self::{
    census::{PairCounts, PathCensus},
    links::{LinkPath, link_paths, unknown_links},
};

mod census;
mod links;
