//! Jobs run once, report their exit codes, and hold back what depends on them.

use anyhow::{Result, ensure};
use serde_json::json;

use super::{pods, refuses, says};
use crate::kubernetes::testbed::{BOOKINFO, Testbed};

const LABELS: &str = "-l app.kubernetes.io/part-of=batch";

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report.step("jobs");
    let (berlin, paris) = (&bed.berlin, &bed.paris);
    let service = |name, restart, script| {
        json!({ "name": name, "image": BOOKINFO, "restart": restart, "entrypoint": ["sh", "/script"],
        "files": [{ "path": "/script", "content": script }], "constraints": { "cluster": ["paris"] },
        "volumes": [{ "name": "tries", "mountPath": "/tries", "emptyDir": {} }] })
    };
    let mut services = vec![
        service(
            "db",
            "always",
            "trap exit TERM; nc -ll -p 80 -e echo migrated & wait",
        ),
        service("migrate", "never", "sleep 1 | nc db 80 | grep migrated"),
        service("retry", "onFailure", "! mkdir /tries/first"),
    ];
    services[0]["ports"] = json!([{ "name": "db", "port": 80 }]);
    services[1]["dependsOn"] = json!([{ "service": "db", "condition": "ready" }]);
    services[2]["dependsOn"] = json!([{ "service": "migrate", "condition": "completed" }]);
    let apply = |services: &[_]| {
        let goal = pods::application(
            "batch",
            &json!({ "services": services, "links": [{ "from": "migrate", "to": "db" }] }),
        );
        berlin.weft("apply --wait --timeout 2m -f -", &goal.to_string())
    };
    bed.check(
        "a job calls its link, and the next one is retried until it succeeds",
        || {
            apply(&services)?;
            says(&berlin.weft("logs shop/batch/migrate", "")?, "migrated").map(|()| "")
        },
    );
    paris.kubectl("-n shop delete job batch-migrate-0")?;
    pods::restart(paris, "deployment/weft-agent")?;
    services.push(service("broken", "never", "exit 7"));
    bed.check("a failed job's exit code fails the wait", || {
        refuses(apply(&services), "code 7")
    });
    bed.check("neither a deletion nor a new agent repeats a job", || {
        refuses(paris.get("job batch-migrate-0"), "NotFound")
    });
    berlin.weft("restart shop/batch/migrate", "")?;
    bed.soon("weft restart does", || {
        says(
            &paris.kubectl("-n shop logs job/batch-migrate-0")?,
            "migrated",
        )
    })?;
    berlin.weft("delete shop/batch", "")?;
    bed.soon("Jobs, pods and Secrets go with the application", || {
        let left = paris.kubectl(&format!("-n shop get jobs,pods,secrets -o name {LABELS}"))?;
        ensure!(left.is_empty(), "{left}");
        Ok(())
    })
}
