//! Clusters that leave or are forgotten.

use std::{path::Path, process::Command};

use crate::{
    Leads,
    diagnose::{agent, eventually},
    text,
};

/// Removes cluster edge with `verb`, runs any command that this prints, and checks that all of edge is revoked.
fn remove_and_revoke(verb: &str) {
    let leads = Leads::started();
    let agent = agent(&leads);
    eventually(|| {
        let nodes = leads.answer(&["get", "nodes"]);
        nodes["items"].get(1).map(drop).ok_or(nodes.to_string())
    });
    drop(agent);
    let warning = text(
        &leads
            .succeed(&["cluster", verb, "edge", "--abandon"])
            .stderr,
    );
    let command = warning.lines().find(|it| it.contains("weft cert revoke"));
    assert_eq!(command.is_some(), verb == "forget", "{warning}");

    let programs = Path::new(env!("CARGO_BIN_EXE_weft")).parent().unwrap();
    eventually(|| {
        let output = Command::new("/bin/sh")
            .current_dir(leads.dir.path())
            .args(["-ec", command.unwrap_or_default()])
            .env("PATH", programs)
            .env("WEFT_LEAD", leads.addresses[0].to_string())
            .env("WEFT_CREDENTIALS", "user-ann")
            .output()
            .unwrap();
        let is_done = output.status.success();
        is_done.then_some(()).ok_or(text(&output.stderr))
    });
    let revoked = leads.answer(&["certificate", "list"]).to_string();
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
fn forget_prints_the_command_that_revokes_the_agent_and_the_nodes() {
    remove_and_revoke("forget");
}
