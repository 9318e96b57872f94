//! Paris is cut off, and comes back.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};

use super::{annotated, chart, goals, load::BOOKS, pods};
use crate::{
    demo::{mesh::text, report::seconds},
    kubernetes::{cluster::wait, testbed::Testbed},
};

const LONG: Duration = Duration::from_secs(300);
const GREEN_PODS: &str = "app.kubernetes.io/part-of=green";

pub(super) struct Partition {
    since: Instant,
    /// The instances' pods in paris at that time. New ones may start there as soon as it is back.
    stale: BTreeSet<String>,
}

fn pods_in_paris(bed: &Testbed) -> Result<BTreeSet<String>> {
    let pods = bed
        .paris
        .list("pods -l app.kubernetes.io/managed-by=weft")?;
    let names = pods.iter().map(|pod| text(&pod["metadata"], "name"));
    Ok(names.map(str::to_owned).collect())
}

impl Partition {
    pub(super) fn begin(bed: &Testbed) -> Result<Self> {
        bed.report.step("paris is lost");
        bed.berlin.apply(&goals::small(
            "shop",
            "french",
            "constraints: { residency: [fr] },",
        ))?;
        let green = goals::small("shop", "green", "requests: { cpu: 100m },");
        bed.berlin
            .apply(&green.replace("spec: {", "spec: { weights: { energy: 1 },"))?;
        bed.soon("three applications have instances there", || {
            pods::ready(&bed.paris, GREEN_PODS, 1)?;
            pods::ready(&bed.paris, "app.kubernetes.io/name=details", 1)?;
            goals::shows(&bed.berlin, "french", &["Running"])
        })?;
        let stale = pods_in_paris(bed)?;
        bed.berlin.set_uplink("down")?;
        let since = Instant::now();
        bed.soon(
            "the two that may leave run in berlin, and Bookinfo's page is served",
            || {
                pods::ready(&bed.berlin, "app.kubernetes.io/name=details", 1)?;
                pods::ready(&bed.berlin, GREEN_PODS, 1)?;
                goals::serves(bed, BOOKS)
            },
        )?;
        bed.soon("nginx-balanced leads to berlin's pod alone", || {
            let answers = pods::answers(&bed.berlin, "client", "nginx-balanced")?;
            ensure!(
                answers == pods::ready(&bed.berlin, "app=nginx", 1)?,
                "{answers:?}"
            );
            Ok(())
        })?;
        bed.soon("paris says that no lead answers", || {
            goals::shows(&bed.paris, "bookinfo", &["Unknown", "NoLead"])
        })?;
        bed.berlin
            .kubectl("-n shop delete meshapplication french --wait=false")?;
        bed.soon("a deletion waits for the instance there", || {
            goals::shows(&bed.berlin, "french", &["terminating in cluster paris"])
        })?;
        bed.check("the wait can be abandoned", || {
            bed.berlin
                .kubectl("-n shop annotate meshapplication french weft.dev/abandon=true")?;
            bed.berlin
                .kubectl("-n shop wait --for=delete meshapplication/french")
                .map(|_| "")
        });
        Ok(Self { since, stale })
    }

    /// Lets it last for five minutes.
    pub(super) fn last(&self, bed: &Testbed) -> Result<()> {
        wait(LONG, || {
            ensure!(self.since.elapsed() >= LONG, "it lasts");
            Ok(())
        })?;
        bed.check(
            "paris, cut off for five minutes, still reaches its own nginx by the VIP",
            || {
                pods::start(&bed.paris, &[pods::idle("island", "n1")])?;
                bed.paris
                    .exec(
                        "deployment/nginx",
                        "timeout 10 wget -qO- http://nginx-balanced",
                    )
                    .map(|_| "")
            },
        );
        Ok(())
    }

    pub(super) fn heal(self, bed: &Testbed) -> Result<()> {
        bed.report.step(&format!(
            "paris is back after {}",
            seconds(self.since.elapsed())
        ));
        bed.berlin.set_uplink("up")?;
        bed.soon(
            "its stale pods end, and its nginx takes requests again",
            || {
                chart::is_in_mesh(bed, &bed.paris)?;
                let left = &pods_in_paris(bed)? & &self.stale;
                ensure!(left.is_empty(), "{left:?} are still there");
                goals::shows(&bed.paris, "bookinfo", &["Running"])?;
                annotated::both_answer(bed)
            },
        )?;
        bed.soon("a service moves back to its cleaner power", || {
            pods::ready(&bed.paris, GREEN_PODS, 1)?;
            pods::ready(&bed.berlin, GREEN_PODS, 0).map(drop)
        })?;
        bed.berlin
            .kubectl("-n shop delete meshapplication green --timeout=2m")
            .map(drop)
    }
}
