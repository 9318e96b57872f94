//! One of three pods in paris hangs while it stays ready. The caller's node in berlin ejects it.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{
    load::{self, Load},
    pods,
    slow_requests::in_paris,
};
use crate::{
    demo::{
        load::LoadStats,
        mesh::{find, text},
    },
    kubernetes::testbed::Testbed,
};

const CLIENT: &str = "hung-client";
const SERVICE: &str = "shop/hung/web";
/// A container's first process takes no SIGSTOP from within.
const SERVER: &str = "bookinfo details & echo $! >/tmp/pid; wait";

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report.step("a replica hangs, and its probe passes");
    let outcome = hang(bed);
    let line = format!("-n shop delete pod/{CLIENT} meshapplication/hung --ignore-not-found");
    outcome.and(bed.berlin.kubectl(&line).map(drop))
}

fn hang(bed: &Testbed) -> Result<()> {
    let (berlin, paris) = (&bed.berlin, &bed.paris);
    let mut goal: Value = serde_json::from_str(&in_paris("hung", 0))?;
    let web = &mut goal["spec"]["services"][0];
    (web["replicas"], web["command"]) = (json!(3), json!(["sh", "-c", SERVER]));
    berlin.apply(&goal.to_string())?;
    pods::start(berlin, &[pods::attached(CLIENT, "n1")])?;
    berlin.kubectl("-n shop wait --for=condition=Ready --timeout=2m meshapplication/hung")?;
    let url = format!("http://{}/details", load::address(bed, SERVICE)?);
    bed.soon("a request is answered", || load::once(berlin, CLIENT, &url))?;
    let start = |name| Load::start(berlin, CLIENT, name, &format!("--rate 10 --within 3 {url}"));
    let before = start("before")?;
    let pods = paris.list("pods -l app.kubernetes.io/part-of=hung")?;
    paris.exec(
        text(&pods[0]["metadata"], "name"),
        "kill -STOP $(cat /tmp/pid)",
    )?;
    bed.soon("the service is degraded, and one replica ejected", || {
        let services = bed.listed("services")?;
        let load = &find(&services, "name", SERVICE)?["load"];
        let instances = load["instances"].as_array().into_iter().flatten();
        let ejected = instances.filter(|it| it["ejections"][0]["reason"]["code"] == "silent");
        ensure!(
            ejected.count() == 1 && !load["degraded"].is_null(),
            "{load}"
        );
        Ok(())
    })?;
    before.stop()?;
    bed.check("the other two answer all requests", || {
        let output = berlin.exec(
            CLIENT,
            &format!("bookinfo client --count 30 --within 3 {url}"),
        )?;
        LoadStats::all_answered(&output).map(|_| "")
    });
    Ok(())
}
