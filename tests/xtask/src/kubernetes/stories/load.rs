//! Requests at a fixed rate from the pod `client` in berlin, each on a connection of its own.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{
    demo::mesh::vip,
    kubernetes::{
        cluster::wait,
        testbed::{PATIENCE, Testbed},
    },
};

pub(super) const NGINX: &str = "shop/kubernetes/nginx";
pub(super) const SITE: &str = "shop/site/web";
pub(super) const BOOKS: &str = "shop/bookinfo/productpage";

/// The `balanced` IPv4 VIP of a service, with its port.
pub(super) fn address(bed: &Testbed, service: &str) -> Result<String> {
    let port = if service == BOOKS {
        "9080/productpage?"
    } else {
        "80"
    };
    Ok(format!(
        "{}:{port}",
        vip(&bed.listed("services")?, service, "balanced", 4)?
    ))
}

/// Runs `story` while each service gets so many requests a second, and claims that none failed.
pub(super) fn under(
    bed: &Testbed,
    loads: &[(&str, u32)],
    story: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let mut pids = Vec::new();
    for (number, (service, rate)) in loads.iter().enumerate() {
        let form = if *service == BOOKS {
            "bookinfo"
        } else {
            "text"
        };
        // In the background: it outlives the API server and containerd.
        let script = format!(
            "bookinfo load --answers {form} --rate {rate} --within 10 --seconds 900 'http://{}' >/tmp/load{number} 2>&1 & echo $!",
            address(bed, service)?
        );
        pids.push(bed.berlin.exec("client", &script)?.trim().to_owned());
    }
    story()?;
    bed.berlin
        .exec("client", &format!("kill {}", pids.join(" ")))?;
    for (number, (service, rate)) in loads.iter().enumerate() {
        bed.check(
            &format!("no request to {service} failed, at {rate} a second"),
            || {
                let (line, _) = wait(PATIENCE, || {
                    bed.berlin
                        .exec("client", &format!("grep '\"sum\"' /tmp/load{number}"))
                })?;
                let sum =
                    serde_json::from_str::<Value>(&line).context("the load's sum")?["sum"].take();
                ensure!(
                    sum["failed"] == 0 && sum["ok"] != 0,
                    "{} of them: {}, first {}",
                    sum["failed"],
                    sum["failures"],
                    sum["first_failures"][0]
                );
                Ok(format!(
                    "{} answered, the slowest in {} ms",
                    sum["ok"], sum["slowest_ms"]
                ))
            },
        );
    }
    Ok(())
}
