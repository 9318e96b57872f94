//! A fleet of both clusters by kubectl alone: each site's own pods call its member, and annotations steer the rollout.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{fleet::mock, goals::shows, load, pods, refuses, says};
use crate::{
    demo::mesh::text,
    kubernetes::{
        cluster::{Cluster, wait},
        testbed::Testbed,
    },
};

const FLEET: &str = "chain";
const CLIENT: &str = "shopper";
/// The name of the local till in every site.
const TILL: &str = "chain-till-balanced";
/// A wave is judged for up to ten minutes.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(660);

/// The till answers with its site and its version. Both waves wait for a promote.
fn goal(version: &str) -> Value {
    // With its own time, a busy machine does not make a good version twice as slow.
    let mut till = mock("till", "--work 60ms");
    till["entrypoint"][3] = json!(format!("${{cluster.name}}-{version}"));
    till["ports"] = json!([{ "name": "http", "port": 80, "targetPort": 8080 }]);
    let caller = mock("caller", "--call till:80 --every 100ms");
    let waves =
        json!([{ "clusters": 1, "pause": "manual" }, { "clusters": "100%", "pause": "manual" }]);
    let spec = json!({
        "fleet": { "clusterSelector": {}, "rollout": { "waves": waves } },
        "services": [till, caller],
        "links": [{ "from": "caller", "to": "till" }],
        "grants": [{ "service": "till", "toNamespace": "shop" }],
    });
    pods::application(FLEET, &spec)
}

pub(super) fn show(bed: &Testbed) -> Result<()> {
    let client = [pods::attached(CLIENT, "n1")];
    let objects = [
        (&bed.berlin, &client[..]),
        (&bed.paris, &client[..]),
        (&bed.berlin, &[goal("a")][..]),
    ];
    pods::with(&objects, || {
        grants(bed)?;
        promotes(bed)?;
        aborts(bed)?;
        offline(bed)
    })?;
    bed.soon("the name goes with the fleet", || {
        bed.clusters()
            .into_iter()
            .try_for_each(|it| refuses(it.get(&format!("service {TILL}")), "not found").map(drop))
    })
}

fn call(cluster: &Cluster, host: &str) -> Result<String> {
    cluster.exec(CLIENT, &format!("timeout 5 wget -qO- http://{host}"))
}

fn serves(cluster: &Cluster, version: &str) -> Result<()> {
    says(
        &call(cluster, TILL)?,
        &format!("{}-{version}", cluster.name()),
    )
}

fn all_serve(bed: &Testbed, version: &str) -> Result<()> {
    bed.clusters()
        .into_iter()
        .try_for_each(|it| serves(it, version))
}

fn annotate(cluster: &Cluster, annotations: &str) -> Result<()> {
    let line = format!("-n shop annotate --overwrite meshapp {FLEET} {annotations}");
    cluster.kubectl(&line).map(drop)
}

/// Fails unless the leads have this revision in this wave.
fn is_at(bed: &Testbed, revision: u64, wave: u32) -> Result<()> {
    let fleets = bed.listed("fleets")?;
    let fleet = fleets.first().context("there is no fleet")?;
    ensure!(
        fleet["revision"] == revision && fleet["wave"] == wave,
        "{fleet}"
    );
    Ok(())
}

/// Waits until the status offers to promote a wave that has passed, such as `2/1`.
fn await_verdict(cluster: &Cluster, wave: &str) -> Result<()> {
    let offer = format!("weft.dev/promote={wave} goes on");
    wait(VERDICT_TIMEOUT, || shows(cluster, FLEET, &[&offer])).map(drop)
}

fn grants(bed: &Testbed) -> Result<()> {
    bed.report.step("a site's own pods are granted its member");
    bed.soon("the fleet runs in both clusters", || {
        shows(&bed.berlin, FLEET, &["Running", "2/2"])
    })?;
    bed.soon("one name leads to the local till in each", || {
        all_serve(bed, "a")
    })?;
    for (from, other) in [(&bed.berlin, &bed.paris), (&bed.paris, &bed.berlin)] {
        let till =
            |site: &Cluster| load::address(bed, &format!("shop/{FLEET}-{}/till", site.name()));
        let claim = format!(
            "a pod in {} reaches its own till's VIP, and not that of {}",
            from.name(),
            other.name()
        );
        bed.check(&claim, || {
            says(&call(from, &till(from)?)?, from.name())?;
            refuses(call(from, &till(other)?), "can't connect")
        });
    }
    Ok(())
}

fn promotes(bed: &Testbed) -> Result<()> {
    bed.report.step("kubectl promotes");
    let (berlin, paris) = (&bed.berlin, &bed.paris);
    berlin.apply(&goal("b").to_string())?;
    bed.check(
        "the first wave passes, and the status says what to type",
        || await_verdict(berlin, "2/1").map(|()| ""),
    );
    let object = berlin.get(&format!("meshapplication {FLEET}"))?;
    let message = text(&object["status"]["conditions"][0], "message");
    bed.report.say(message);

    let mut copy = goal("b");
    copy["metadata"]["annotations"] =
        json!({ "weft.dev/abort": "2", "weft.dev/promote": "2/1/force" });
    pods::with(&[(paris, &[copy])], || {
        bed.soon("the same object in another cluster steers nothing", || {
            shows(paris, FLEET, &["Refused", "in cluster berlin"])?;
            is_at(bed, 2, 1)
        })
    })?;
    annotate(berlin, "weft.dev/abort=1 weft.dev/promote=true")?;
    bed.soon(
        "a stale abort does nothing, and a promote without its wave is refused",
        || {
            shows(berlin, FLEET, &["Refused", "write REVISION/WAVE"])?;
            is_at(bed, 2, 1)
        },
    )?;

    let command = message
        .split_once("; kubectl ")
        .and_then(|it| it.1.split_once(" goes on"));
    berlin.kubectl(command.context("the status has no command")?.0)?;
    let waits_again = || {
        shows(
            berlin,
            FLEET,
            &["Progressing", "weft.dev/promote=2/2 goes on"],
        )?;
        is_at(bed, 2, 2)
    };
    bed.soon("the status's command begins the second wave", || {
        all_serve(bed, "b")
    })?;
    await_verdict(berlin, "2/2")?;
    bed.soon("that one waits, although the annotation stays", waits_again)?;
    pods::restart(berlin, "deployment/weft-agent")?;
    annotate(berlin, "weft.dev/abort=3")?;
    bed.soon("an abort of a revision to come is refused", || {
        shows(berlin, FLEET, &["Refused", "has not had"])
    })?;
    annotate(berlin, "weft.dev/abort-")?;
    bed.soon("a new agent has not promoted again", waits_again)?;
    annotate(berlin, "weft.dev/promote=2/2")?;
    bed.soon("the last promote finishes the revision", || {
        shows(berlin, FLEET, &["Running", "2/2"])
    })
}

fn aborts(bed: &Testbed) -> Result<()> {
    bed.report.step("kubectl aborts");
    let berlin = &bed.berlin;
    berlin.apply(&goal("c").to_string())?;
    bed.soon("the next revision is in its first wave", || {
        shows(berlin, FLEET, &["weft.dev/abort=3 goes back"])
    })?;
    annotate(berlin, "weft.dev/promote=3/1/force")?;
    bed.soon("a forced promote gives it to both sites", || {
        all_serve(bed, "c")
    })?;
    annotate(berlin, "weft.dev/abort=3")?;
    bed.soon("an abort takes both back", || {
        shows(berlin, FLEET, &["revision 3 was undone: aborted", "2/2"])?;
        all_serve(bed, "b")
    })?;
    bed.check(
        "the audit log names the cluster, once for each step",
        || {
            let log = berlin.weft("audit", "")?;
            let count = |step: &str| {
                log.lines()
                    .filter(|it| it.contains("cluster:berlin") && it.contains(step))
                    .count()
            };
            ensure!(
                (count("promote the rollout"), count("abort the rollout")) == (3, 1),
                "{log}"
            );
            Ok("")
        },
    );
    Ok(())
}

fn offline(bed: &Testbed) -> Result<()> {
    bed.report.step("paris is cut off");
    bed.paris.set_uplink("down")?;
    let seen = bed.soon("it is offline, and its pod still calls its till", || {
        says(
            &bed.berlin.weft("get clusters", "")?,
            "paris is offline since",
        )?;
        serves(&bed.paris, "b")
    });
    bed.paris.set_uplink("up")?;
    seen?;
    bed.soon("it returns", || {
        super::is_in_mesh(bed, &bed.paris)?;
        shows(&bed.berlin, FLEET, &["2/2"])
    })
}
