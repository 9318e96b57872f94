//! Calls from a pod that stays and from new ones. One script calls all routes of a cluster at once, so that the twins
//! meet the same load on the machine.

use std::{collections::BTreeMap, thread};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::{
    manifests::CALLER,
    model::Site,
    snapshot::{Route, Via},
};
use crate::{
    demo::load::LoadStats,
    kubernetes::{
        cluster::{Cluster, wait},
        stories::pods,
        testbed::{PATIENCE, Testbed},
    },
};

const NEW_POD: &str = "churn-new";
/// Calls for each route of a snapshot: twice the largest number of backends.
const PROBES: u32 = 8;

#[derive(Debug, Default)]
pub(super) struct Calls(BTreeMap<(Site, String), LoadStats>);

impl Calls {
    pub(super) fn get(&self, route: &Route) -> Option<&LoadStats> {
        self.0.get(&(route.from, route.authority()))
    }
}

pub(super) fn probe(bed: &Testbed, routes: &[Route]) -> Result<Calls> {
    // A first single call avoids waiting for many timeouts.
    let client = "bookinfo client --answers text http://$to/";
    let call = format!(
        r#"sum=`{client}`; case $sum in *'"ok":1'*) sum=`{client} --count {PROBES}`;; esac; echo "$to $sum""#
    );
    in_both(bed, |site, cluster| {
        cluster.exec(CALLER, &format!("{}; wait", for_each(routes, site, &call)))
    })
}

/// Each call lasts some seconds, so a load tests open connections as well as new ones.
pub(super) fn start_loads(bed: &Testbed, routes: &[Route]) -> Result<()> {
    let call = "bookinfo load --answers text --rate 4 --within 30 --seconds 900 http://$to/slow >$to & echo $! >>../pids";
    in_both(bed, |site, cluster| {
        let loads = for_each(routes, site, call);
        cluster.exec(CALLER, &format!("cd /tmp; rm -rf loads; mkdir loads; : >pids; cd loads; {loads} >/dev/null 2>&1; wait"))
    })
    .map(drop)
}

pub(super) fn stop_loads(bed: &Testbed) -> Result<()> {
    in_both(bed, |_, cluster| {
        cluster.exec(CALLER, "xargs -r kill </tmp/pids")
    })
    .map(drop)
}

/// Waits for the calls that were under way at the stop.
pub(super) fn load_sums(bed: &Testbed) -> Result<Calls> {
    let script =
        r#"cd /tmp/loads; for to in `ls`; do printf "$to "; grep '"sum"' $to || exit; done"#;
    in_both(bed, |_, cluster| {
        Ok(wait(PATIENCE, || cluster.exec(CALLER, script))?.0)
    })
}

/// Starts a pod on each cluster's `n2`, whose init container calls each route once.
pub(super) fn first_calls(bed: &Testbed, routes: &[Route]) -> Result<Calls> {
    let routes: Vec<_> = routes
        .iter()
        .filter(|it| it.via != Via::EarlierVip)
        .cloned()
        .collect();
    let call = r#"echo "$to `bookinfo client --answers text --within 10 http://$to/`""#;
    in_both(bed, |site, cluster| {
        let mut pod = pods::attached(NEW_POD, "n2");
        let script = format!("{}; wait", for_each(&routes, site, call));
        let spec = &mut pod["spec"];
        spec["initContainers"] = json!([{ "name": "call", "image": spec["containers"][0]["image"], "command": ["sh", "-c", script] }]);
        // The last round's pod may still be there.
        wait(PATIENCE, || {
            cluster.kubectl_with("create -f -", &pod.to_string())
        })?;
        let log = wait(PATIENCE, || {
            let pod = cluster.get(&format!("pod {NEW_POD}"))?;
            let state = &pod["status"]["initContainerStatuses"][0]["state"];
            ensure!(
                state["terminated"].is_object(),
                "a new pod in {site:?} does not start: {state}"
            );
            cluster.kubectl(&format!("-n shop logs {NEW_POD} -c call"))
        });
        cluster.kubectl(&format!("-n shop delete pod {NEW_POD} --wait=false"))?;
        Ok(log?.0)
    })
}

/// A shell loop that runs `call` in the background with each of a cluster's routes in `$to`.
fn for_each(routes: &[Route], site: Site, call: &str) -> String {
    let own = routes.iter().filter(|it| it.from == site);
    let authorities: Vec<_> = own.map(Route::authority).collect();
    format!("for to in {}; do ({call}) & done", authorities.join(" "))
}

/// Runs `call` for both clusters at once, and parses its lines of `AUTHORITY JSON`.
fn in_both(bed: &Testbed, call: impl Fn(Site, &Cluster) -> Result<String> + Sync) -> Result<Calls> {
    let outputs = thread::scope(|scope| {
        let threads = Site::ALL.map(|site| {
            let (call, cluster) = (&call, site.cluster(bed));
            scope.spawn(move || (site, call(site, cluster)))
        });
        threads.map(|it| it.join().expect("the thread returns its errors"))
    });
    let mut calls = Calls::default();
    for (site, output) in outputs {
        for line in output?.lines() {
            let (authority, tally) =
                parse(line).with_context(|| format!("a caller in {site:?} printed {line:?}"))?;
            calls.0.insert((site, authority.to_owned()), tally);
        }
    }
    Ok(calls)
}

fn parse(line: &str) -> Option<(&str, LoadStats)> {
    let (authority, json) = line.split_once(' ')?;
    Some((authority, LoadStats::parse(json).ok()?))
}
