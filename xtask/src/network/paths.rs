//! The paths between nodes, as `weft get nodes` lists them.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Result, ensure};
use serde_json::Value;
use weft_rig::wait::wait_every;

use super::DEADLINE;
use crate::demo::mesh::{Mesh, text};

/// Polling interval; each question starts two processes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Two nodes, by name.
pub(super) type Pair<'a> = [&'a str; 2];

/// Every pair of the nodes that are a map's keys, once.
pub(super) fn all_pairs<T>(nodes: &BTreeMap<String, T>) -> Vec<Pair<'_>> {
    let names = || nodes.keys().map(String::as_str);
    let all = names().flat_map(|a| names().map(move |b| [a, b]));
    all.filter(|[a, b]| a < b).collect()
}

/// The site of a lab's node, which is named `SITE-NUMBER`.
pub(super) fn site(node: &str) -> &str {
    node.rsplit_once('-').map_or(node, |(site, _)| site)
}

/// Each node's report on each peer.
#[derive(Debug)]
pub(super) struct Paths(BTreeMap<[String; 2], Value>);

impl Paths {
    pub(super) fn read(mesh: &Mesh) -> Result<Self> {
        let mut paths = BTreeMap::new();
        for node in mesh.get("nodes")? {
            for path in node["paths"].as_array().into_iter().flatten() {
                let peer = text(path, "peer").rsplit('/').next().unwrap_or_default();
                paths.insert([text(&node, "name"), peer].map(str::to_owned), path.clone());
            }
        }
        Ok(Self(paths))
    }

    /// A field of the first node's report on the second; empty if there is none.
    pub(super) fn field(&self, pair: Pair<'_>, field: &str) -> &str {
        let path = self.0.get(&pair.map(str::to_owned));
        path.map_or("", |path| text(path, field))
    }

    /// Checks that both nodes of each pair report the state that `wanted` gives for it.
    pub(super) fn are(
        &self,
        pairs: &[Pair<'_>],
        wanted: impl Fn(Pair<'_>) -> &'static str,
    ) -> Result<()> {
        let ways = pairs.iter().flat_map(|&[a, b]| [[a, b], [b, a]]);
        let wrong: Vec<_> = ways
            .filter(|way| wanted(*way) != self.field(*way, "state"))
            .map(|way @ [from, to]| {
                let [state, cause] = ["state", "cause"].map(|it| self.field(way, it));
                format!("{from} to {to} is {state:?} {cause}")
            })
            .collect();
        ensure!(wrong.is_empty(), "{}", wrong.join("; "));
        Ok(())
    }

    /// The number of pairs whose first node reports `state`.
    pub(super) fn count(&self, pairs: &[Pair<'_>], state: &str) -> usize {
        let has_state = |pair: &&Pair<'_>| self.field(**pair, "state") == state;
        pairs.iter().filter(has_state).count()
    }

    /// Waits until [`Paths::are`] holds; returns the paths and the time taken.
    pub(super) fn wait(
        mesh: &Mesh,
        pairs: &[Pair<'_>],
        wanted: impl Fn(Pair<'_>) -> &'static str,
    ) -> Result<(Self, Duration)> {
        let mut paths = Self(BTreeMap::new());
        let took = wait_every(POLL_INTERVAL, "the paths settle", DEADLINE, || {
            paths = Self::read(mesh)?;
            paths.are(pairs, &wanted)
        })?;
        Ok((paths, took))
    }
}
