//! A server that is too busy for its readiness probe.

use anyhow::{Result, ensure};

use super::{START, catalog::REDIS, users::USER};
use crate::demo::{
    mesh::{Mesh, vip},
    report::Report,
};

/// One connection lowers redis's client limit until the VIP refuses new ones, and then raises it again. redis-cli
/// reconnects silently, so the connection prints its ID before and after.
const AT_ITS_LIMIT: &str = r#"
{
    echo CLIENT ID
    echo CONFIG SET maxclients 1
    until redis-cli -h "$1" PING 2>&1 | grep -q "Connection refused"; do sleep 0.2; done
    echo CLIENT ID
    echo CONFIG SET maxclients 1000
} | redis-cli -h "$1" 2>&1
"#;

pub(super) fn show(mesh: &Mesh, report: &Report) -> Result<()> {
    report.step("redis reaches its client limit and fails its readiness probe");
    let address = vip(&mesh.get("services")?, REDIS.service, "balanced", 4)?.to_string();
    let script = ["timeout", "120", "sh", "-c", AT_ITS_LIMIT, "sh", &address];
    let kept = mesh.say(USER, &script).and_then(|output| {
        let lines: Vec<_> = output.lines().collect();
        ensure!(
            matches!(lines[..], [before, "OK", after, "OK"] if before == after),
            "its client got {lines:?}"
        );
        Ok("")
    });
    report.claim(
        "redis: it gets no new connections and keeps the open one",
        kept.map_err(|error| format!("{error:#}")),
    );
    mesh.settled(START).map(drop)
}
