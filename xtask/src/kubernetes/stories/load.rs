//! Requests at a fixed rate from a pod, each on a connection of its own.

use anyhow::{Context, Result};

use crate::{
    demo::{load::LoadStats, mesh::vip},
    kubernetes::{
        cluster::{Cluster, wait},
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

/// Fails unless one request from a pod to a service of the sample application is answered.
pub(super) fn once(cluster: &Cluster, pod: &str, url: &str) -> Result<()> {
    let output = cluster.exec(pod, &format!("bookinfo client --count 1 --within 10 {url}"))?;
    LoadStats::all_answered(&output)
        .map(drop)
        .context(url.to_owned())
}

/// Fails unless a service answers one request from a pod with any text, within a second.
pub(super) fn once_text(cluster: &Cluster, pod: &str, url: &str) -> Result<()> {
    let output = cluster.exec(
        pod,
        &format!("bookinfo client --answers text --count 1 --within 1 {url}"),
    )?;
    LoadStats::all_answered(&output).map(drop)
}

/// `bookinfo load` in a pod, in the background: it outlives the API server and containerd.
pub(super) struct Load<'a> {
    cluster: &'a Cluster,
    pod: &'a str,
    file: String,
    pid: String,
}

impl<'a> Load<'a> {
    /// `name` is unique in the pod, and `options` end with the URL.
    pub(super) fn start(
        cluster: &'a Cluster,
        pod: &'a str,
        name: &str,
        options: &str,
    ) -> Result<Self> {
        let file = format!("/tmp/load-{name}");
        let script = format!("bookinfo load --seconds 900 {options} >{file} 2>&1 & echo $!");
        let pid = cluster.exec(pod, &script)?.trim().to_owned();
        Ok(Self {
            cluster,
            pod,
            file,
            pid,
        })
    }

    /// Sends no further request.
    pub(super) fn stop(&self) -> Result<()> {
        let script = format!("kill {}", self.pid);
        self.cluster.exec(self.pod, &script).map(drop)
    }

    /// Waits for the requests that were under way at the stop, and returns the counts of all.
    pub(super) fn sum(&self) -> Result<LoadStats> {
        let script = format!("grep '\"sum\"' {}", self.file);
        let (line, _) = wait(PATIENCE, || self.cluster.exec(self.pod, &script))?;
        LoadStats::parse(&line).context("the load's sum")
    }

    /// Describes the sum; an error if a request failed or none was answered.
    pub(super) fn none_failed(&self) -> Result<String> {
        self.sum()?.flawless().map_err(anyhow::Error::msg)
    }
}

/// Runs `story` while each service gets so many requests a second from the pod `client` in berlin, and claims that none
/// failed.
pub(super) fn under(
    bed: &Testbed,
    loads: &[(&str, u32)],
    story: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let mut running = Vec::new();
    for (number, (service, rate)) in loads.iter().enumerate() {
        let form = if *service == BOOKS {
            "bookinfo"
        } else {
            "text"
        };
        let options = format!(
            "--answers {form} --rate {rate} --within 10 'http://{}'",
            address(bed, service)?
        );
        let name = number.to_string();
        running.push(Load::start(&bed.berlin, "client", &name, &options)?);
    }
    story()?;
    running.iter().try_for_each(Load::stop)?;
    for ((service, rate), load) in loads.iter().zip(&running) {
        bed.check(
            &format!("no request to {service} failed, at {rate} a second"),
            || load.none_failed(),
        );
    }
    Ok(())
}
