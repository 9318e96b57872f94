//! The edge is behind a NAT, and its nodes have direct paths all the same.

use anyhow::{Result, ensure};
use serde_json::Value;
use weft_rig::wait::wait;

use super::{
    TIMEOUT,
    mesh::{Mesh, text},
    report::Report,
};

/// The cluster that the demo's topology puts behind a NAT.
const BEHIND_NAT: &str = "edge";

/// Checks the paths that `weft get nodes` reports.
pub(super) fn show(mesh: &Mesh, report: &Report) {
    let mut count = 0;
    let found = wait("the edge's paths are direct", TIMEOUT, || {
        count = direct_paths(&mesh.get("nodes")?)?;
        Ok(())
    });
    report.claim(
        "the edge is behind a NAT, and its paths to all peers are direct",
        found
            .map(|_| format!("{count} paths"))
            .map_err(|error| format!("{error:#}")),
    );
}

/// Counts the paths from the edge's nodes to all other nodes; fails unless each is direct.
fn direct_paths(nodes: &[Value]) -> Result<usize> {
    let full_name = |node| format!("{}/{}", text(node, "cluster"), text(node, "name"));
    let mut count = 0;
    for node in nodes.iter().filter(|it| it["cluster"] == BEHIND_NAT) {
        let own = full_name(node);
        for peer in nodes.iter().map(full_name).filter(|peer| *peer != own) {
            let mut paths = node["paths"].as_array().into_iter().flatten();
            let path = paths.find(|path| path["peer"] == peer);
            let path = path.unwrap_or(&Value::Null);
            ensure!(path["state"] == "direct", "{own} to {peer}: {path}");
            count += 1;
        }
    }
    ensure!(count > 0, "there is no node in {BEHIND_NAT}");
    Ok(count)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_relayed_or_unknown_path_is_not_direct() {
        let count = |paths: Value| {
            let edge = json!({ "cluster": "edge", "name": "edge-1", "paths": paths });
            direct_paths(&[edge, json!({ "cluster": "fog", "name": "fog-1" })]).ok()
        };
        let to_fog = |state| json!([{ "peer": "fog/fog-1", "state": state }]);
        assert_eq!(count(to_fog("direct")), Some(1));
        assert_eq!(count(to_fog("relayed")), None);
        assert_eq!(count(json!([])), None);
    }
}
