//! Redis Cluster of three.

use anyhow::Result;

use super::{Case, Project};
use crate::{demo::mesh::Mesh, software::stage::Stage};

pub(super) struct Cluster<'a>(Project<'a>);

impl<'a> Cluster<'a> {
    pub(super) fn new(mesh: &'a Mesh) -> Result<Self> {
        Project::new(mesh, "cluster").map(Self)
    }
}

impl Case for Cluster<'_> {
    fn project(&self) -> &Project<'_> {
        &self.0
    }

    fn configuration(&self) -> &'static str {
        "redis.conf"
    }

    fn reads(&self, word: &str) -> Result<()> {
        self.0
            .shell("three", &format!("grep {word} /etc/redis.conf"))
    }

    /// Each member holds one of the three hash tags.
    fn record(&self, number: u32) -> Result<()> {
        let keys = ["a", "b", "c"].map(|tag| {
            format!("redis-cli -c sadd {tag} {number}; redis-cli -c scard {tag} | grep -x {number}")
        });
        self.0.shell("one", &keys.join("; "))
    }

    fn particulars(&self, stage: Stage<'_>) -> Result<()> {
        stage.claim(
            "cluster: a member's own address and host name are reachable",
            || {
                let own = self.0.script(&format!(
                    "weft exec {} -- sh -c 'uname -n; getent hosts $(uname -n) | cut -d\" \" -f1'",
                    self.0.service("two")
                ))?;
                let calls = own.lines().map(|it| {
                    format!("redis-cli -h {it} config get cluster-announce-ip | grep -x two; ")
                });
                self.0.shell("one", &calls.collect::<String>())
            },
        );
        Ok(())
    }
}
