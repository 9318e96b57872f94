//! Plain nginx Deployments of two clusters behind one set of VIPs.

use anyhow::{Result, ensure};
use serde_json::json;

use super::{
    load::{self, NGINX},
    pods, refuses, says,
};
use crate::kubernetes::testbed::Testbed;

/// Fails unless `nginx-balanced` leads to the pods of both clusters, and to no other.
pub(super) fn both_answer(bed: &Testbed) -> Result<()> {
    let all =
        &pods::ready(&bed.berlin, "app=nginx", 1)? | &pods::ready(&bed.paris, "app=nginx", 1)?;
    let answers = pods::answers(&bed.berlin, "client", "nginx-balanced")?;
    ensure!(answers == all, "{answers:?} answer, of {all:?}");
    Ok(())
}

pub(super) fn export(bed: &Testbed) -> Result<()> {
    bed.report.step("an existing Service joins by annotation");
    bed.follow("Annotate")?;
    let [mut client, mut plain, mut stranger] =
        ["client", "plain", "stranger"].map(|it| pods::idle(it, "n1"));
    client["spec"]["containers"][0]["resources"]["requests"]["cpu"] = json!("300m");
    plain["metadata"]["annotations"] = json!({ "weft.dev/attach": "false" });
    stranger["metadata"]["namespace"] = json!("default");
    stranger["metadata"]["annotations"] = json!({ "weft.dev/attach": "true", "weft.dev/service": NGINX, "weft.dev/instance": "0", "weft.dev/epoch": "1" });
    pods::start(&bed.berlin, &[client, plain, stranger])?;
    bed.soon(
        "the name nginx-balanced leads to the pods of both clusters",
        || both_answer(bed),
    )?;
    bed.check("the guide's client is answered", || {
        says(&bed.follow("Annotate")?, "nginx-").map(|()| "")
    });
    let address = load::address(bed, NGINX)?;
    bed.soon("both clusters' Services show the same VIP", || {
        bed.clusters().iter().try_for_each(|cluster| {
            let shown =
                &cluster.get("service nginx")?["metadata"]["annotations"]["weft.dev/vip.balanced"];
            says(&shown.to_string(), &address.replace(":80", ","))
        })
    })?;
    bed.check(
        "nginx-closest answers, and nginx stays the local Service",
        || {
            pods::answers(&bed.berlin, "client", "nginx-closest")?;
            let local = pods::answers(&bed.berlin, "client", "nginx")?;
            ensure!(
                local == pods::ready(&bed.berlin, "app=nginx", 1)?,
                "{local:?}"
            );
            Ok("")
        },
    );
    bed.check(
        "an attached pod of another namespace is refused, whatever it claims to be",
        || {
            bed.berlin
                .exec("stranger -n default", "ls /sys/class/net/net1")?;
            refuses(
                pods::answers(&bed.berlin, "stranger -n default", &address),
                "refused",
            )
        },
    );
    bed.check(
        "a pod that opts out has no interface, and is refused",
        || {
            refuses(
                bed.berlin.exec("plain", "ls /sys/class/net/net1"),
                "No such file",
            )?;
            refuses(pods::answers(&bed.berlin, "plain", &address), "refused")
        },
    );
    load::under(bed, &[(NGINX, 100)], || {
        bed.paris
            .kubectl("-n shop rollout restart deployment/nginx")?;
        bed.paris
            .kubectl("-n shop rollout status deployment/nginx --timeout=2m")?;
        bed.soon("the VIP follows a rollout in the other cluster", || {
            both_answer(bed)
        })
    })
}
