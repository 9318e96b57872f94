//! Clusters that leave or are forgotten.

use crate::{
    Leads,
    diagnose::{agent, eventually},
};

/// Removes cluster edge with `verb`, and checks that all of edge is revoked.
fn remove_and_revoke(verb: &str) {
    let leads = Leads::started();
    let agent = agent(&leads);
    eventually(|| {
        let nodes = leads.answer(&["get", "nodes"]);
        nodes["items"].get(1).map(drop).ok_or(nodes.to_string())
    });
    drop(agent);
    leads.succeed(&["cluster", verb, "edge", "--abandon"]);
    let revoked = leads.answer(&["cert", "revocations"]).to_string();
    for holder in ["agent/edge", "node/edge/n1", "node/edge/n2"] {
        let holder = format!("weft://demo/{holder}");
        assert!(revoked.contains(&holder), "{revoked}");
    }
}

#[test]
fn leave_revokes_the_agent_and_the_nodes() {
    remove_and_revoke("leave");
}

#[test]
fn forget_revokes_the_agent_and_the_nodes() {
    remove_and_revoke("forget");
}
