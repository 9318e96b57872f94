//! The values of secrets leave the state directory with their instances.

use std::{fs, process::Command};

use control_model::secret::Value;
use serde_json::{from_value, json};
use weft_agent::store::forget_secrets;

use super::*;

fn marker() -> String {
    Value::new(b"a marker's value").into()
}

/// An order with the marker in each field that takes a value.
fn with_secrets(has_completed: bool) -> Want {
    let Want::Run(mut run) = run(Writers::Many) else {
        unreachable!()
    };
    run.secrets = from_value(json!({ "key": marker() })).unwrap();
    let policy =
        json!({ "every_s": 60, "keep": 1, "repository": "s3:s3.invalid/b", "secret": "key" });
    let backup = json!({ "policy": policy, "secret": marker(), "volumes": [], "request": 0 });
    run.backup = from_value(backup).unwrap();
    run.has_completed = has_completed;
    Want::Run(run)
}

fn files_with_marker(dir: &Path) -> String {
    let mut grep = Command::new("grep");
    let found = grep.args(["-rlF", &marker()]).current_dir(dir).output();
    String::from_utf8(found.unwrap().stdout).unwrap()
}

#[tokio::test]
async fn only_an_order_that_may_still_start_is_stored_with_its_secrets() {
    let authority = Authority::new();
    let mut lead = FakeLead::start(&authority.issue("lead/a")).await;
    let foreign = InstanceId {
        service: "bank/app/web".to_owned(),
        ..id(2)
    };
    for (next, wanted, files) in [
        (
            (id(1), with_secrets(false)),
            Phase::Starting,
            "charge.json\n",
        ),
        ((id(1), Want::Stop), Phase::NotReady, ""),
        ((id(1), with_secrets(true)), Phase::Completed, ""),
        ((foreign, with_secrets(false)), Phase::Refused, ""),
    ] {
        let (state, epoch) = (tempfile::tempdir().unwrap(), next.0.epoch);
        let (leads, dir) = (vec![lead.address], Some(state.path().to_owned()));
        let start = || Running::start(&authority, leads.clone(), dir.clone(), FakeDriver::new());
        let is_reported = |report: &Report| {
            let mut instances = report.instances.iter();
            instances.any(|it| (it.id.epoch, it.phase) == (epoch, wanted))
        };
        let (agent, mut stream) = (start().await, lead.stream().await);
        stream.welcome(7, LEASE).await;
        stream.say(orders(11, [(id(1), with_secrets(false))])).await;
        let has_first = |report: &Report| phase(report, 1).is_some();
        stream.report("the first order", has_first).await;
        stream.say(orders(12, [next])).await;
        if wanted != Phase::Starting {
            stream.report("the next order", is_reported).await;
        }
        agent.end().await;
        assert_eq!(files_with_marker(state.path()), files, "{wanted:?}");

        // A crash may come before the ledger is written, and leave a staged file. Earlier releases kept damaged ones.
        let _ = fs::remove_file(state.path().join("ledger.json"));
        for copy in ["charge.json.damaged", "worker.json.damaged", "worker.new"] {
            fs::write(state.path().join(copy), marker()).unwrap();
        }
        let (agent, mut stream) = (start().await, lead.stream().await);
        stream.welcome(7, LEASE).await;
        stream.report("the stored order", is_reported).await;
        agent.end().await;
        assert_eq!(files_with_marker(state.path()), files, "{wanted:?}");
    }
}

#[test]
fn no_role_of_a_host_keeps_orders_that_are_forgotten_or_damaged() {
    let state = tempfile::tempdir().unwrap();
    let (ToAgent::Assignments(orders), Want::Run(run)) = (
        orders(1, [(id(1), with_secrets(false))]),
        with_secrets(false),
    ) else {
        unreachable!()
    };
    let lead_session = json!({ "orders": orders, "cut_off": false, "contact": "settled" });
    let mut worker = weft_agent::store::WorkerState {
        id: "host-id".to_owned(),
        ..Default::default()
    };
    worker.orders.instances.push(control_api::worker::Order {
        id: id(1),
        attempt: 1,
        fence_grace_ms: None,
        template_hash: None,
        want: control_api::worker::Want::Run(run),
    });
    fs::create_dir_all(state.path().join("worker/agent/1")).unwrap();
    for (file, text) in [
        ("charge.json", lead_session.to_string()),
        ("worker.json", marker()),
        ("worker/worker.json", json!(worker).to_string()),
        ("worker/agent/1/charge.json", lead_session.to_string()),
    ] {
        fs::write(state.path().join(file), text).unwrap();
    }
    forget_secrets(state.path()).unwrap();
    assert_eq!(files_with_marker(state.path()), "");
    let worker = fs::read_to_string(state.path().join("worker/worker.json")).unwrap();
    assert!(worker.contains("host-id"), "{worker}");
}
