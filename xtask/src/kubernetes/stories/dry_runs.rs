//! The objects of generated goal files, sent to a real API server as dry runs.
//!
//! The agent's seeded property test generates them. Its program is built already if `cargo xtask check` has run.

use std::{fs, process::Command};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_rig::command::stdout_of;

use super::refuses;
use crate::{build, kubernetes::testbed::Testbed};

const PROGRAM: &str = "weft_agent_kubernetes";
const TEST: &str = "every_valid_goal_file_gives_a_valid_deployment";
const GOALS: usize = 100;
/// The agent applies its objects on the server's side too.
const DRY_RUN: &str = "apply --server-side --dry-run=server -o name -f -";

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report.step("generated goal files as dry runs");
    let objects = generate(bed)?;
    for kind in [
        "Deployment",
        "StatefulSet",
        "PersistentVolumeClaim",
        "Secret",
    ] {
        bed.check(&format!("the API server takes every {kind}"), || {
            let items: Vec<_> = objects.iter().filter(|it| it["kind"] == kind).collect();
            ensure!(!items.is_empty(), "none was generated");
            let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
            let names = bed.paris.kubectl_with(DRY_RUN, &list.to_string())?;
            let (taken, sent) = (names.lines().count(), items.len());
            ensure!(taken == sent, "it took {taken} of {sent}");
            Ok(format!("{taken} objects"))
        });
    }
    bed.check("it refuses a host name with an underscore", || {
        let deployment = objects.iter().find(|it| it["kind"] == "Deployment");
        let mut broken = deployment.context("there is no Deployment")?.clone();
        broken["spec"]["template"]["spec"]["hostAliases"][0]["hostnames"] = json!(["a_b"]);
        refuses(bed.paris.kubectl_with(DRY_RUN, &broken.to_string()), "a_b")
    });
    Ok(())
}

fn generate(bed: &Testbed) -> Result<Vec<Value>> {
    let programs = build::test_programs()?;
    let agent = programs.iter().find(|it| it.name == PROGRAM);
    let agent = agent.context("cargo built no tests of the agent")?;
    let path = bed.folder.join("generated.jsonl");
    fs::write(&path, "")?;
    let mut command = Command::new(&agent.path);
    command
        .arg(TEST)
        .current_dir(&agent.package_dir)
        .env("PROPTEST_CASES", GOALS.to_string())
        .env("WEFT_TEST_OBJECTS", &path);
    stdout_of(&mut command)?;
    let lines = fs::read_to_string(&path)?;
    let objects = lines.lines().map(serde_json::from_str);
    Ok(objects.collect::<Result<_, _>>()?)
}
