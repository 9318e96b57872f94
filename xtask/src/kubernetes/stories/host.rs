//! A plain host joins as a cluster, and the site's goal file runs there unchanged.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::{
    goals::{self, SITE_PODS},
    load::{self, SITE},
    pods, says,
};
use crate::{
    bank::{self, Bank},
    host,
    kubernetes::testbed::{NODE_PORT, Testbed},
    registry::images,
};

const CLUSTER: &str = "rome";
const SLOT: &str = "shop/site/web/0";

/// Joins with the string `$JOIN`, and starts the daemons as the units would. The cluster is too dear for anything to
/// move there by itself, and takes no host programs, since this machine has an nginx of its own.
const START: &str = r#"
mkdir -p /run/weft /run/root/agent/instances
weft join --root /run/root --name rome-1 "$JOIN"
cd /run/root/etc/weft
sed -i -E 's/(cpu_price_ueur_h|carbon_g_kwh): .*/&000/' agent.yaml
echo 'accepts: { host_programs: false }' >>agent.yaml
weft image load --data-dir /run/root/agent/instances "$ARCHIVE"
setsid -f weft agent --config agent.yaml --credentials agent --lead "$LEADS" --listen 127.0.0.1:7001 \
  --state /run/root/agent &>/run/agent.log
setsid -f weft-netmanager run --node rome-1 --agent 127.0.0.1:7001 --credentials node --state /run/root/node &>/run/node.log
"#;

fn join(bed: &Testbed, archive: &Path) -> Result<()> {
    let berlin = &bed.berlin;
    let node = berlin.get("node n1")?;
    let node = node["status"]["addresses"][0]["address"].as_str();
    let leads = format!("{}:{NODE_PORT}", node.context("n1 has no address")?);
    let join = berlin.weft(&format!("cluster join-string {CLUSTER} --at {leads}"), "")?;
    let programs = bed.built.display();
    let (join, archive) = (join.trim(), archive.display());
    let variables =
        format!("PATH='{programs}':$PATH JOIN='{join}' LEADS={leads} ARCHIVE='{archive}'");
    berlin.on("plain", &format!("{variables}{START}"))?;
    bed.soon("its node is ready", || {
        let nodes = bed.listed("nodes")?;
        let is_ready = nodes
            .iter()
            .any(|it| it["cluster"] == CLUSTER && it["ready"] == true);
        ensure!(is_ready, "{}", berlin.on("plain", "tail -n 3 /run/*.log")?);
        Ok(())
    })
}

pub(super) fn show(bed: &Testbed) -> Result<()> {
    bed.report.step("a plain host joins, and takes the site");
    let berlin = &bed.berlin;
    join(bed, &bed.folder.join("nginx.tar"))?;
    load::under(bed, &[(SITE, 50)], || {
        berlin.weft(
            &format!("migrate --wait --no-trial {SLOT} --to {CLUSTER}"),
            "",
        )?;
        bed.soon("the site runs in a container there, and in no pod", || {
            pods::ready(berlin, SITE_PODS, 0)?;
            let root = berlin.weft(&format!("exec {SITE} -- ls /bin/busybox /bin/nginx"), "")?;
            says(&root, "/bin/nginx")?;
            goals::serves(bed, SITE)
        })?;
        berlin.weft(&format!("cluster leave {CLUSTER}"), "")?;
        bed.soon("it is back in Kubernetes when the host leaves", || {
            goals::site_is_in(bed, berlin)
        })
    })
}

/// PostgreSQL goes from the host to a claim, and back. The path is direct: an unoptimised relay cannot keep up with pgbench.
pub(super) fn data(bed: &Testbed) -> Result<()> {
    bed.report
        .step("a database moves between a plain host and Kubernetes");
    host::check(host::Needs::SOFTWARE)?;
    host::check(host::Needs::REGISTRY)?;
    let (folder, name) = (bed.folder.join("postgres"), "localhost/postgres:15");
    fs::create_dir_all(&folder)?;
    fs::write(folder.join("image.tar"), images::postgres()?.archive(name)?)?;
    bed.berlin.import(&folder)?;
    join(bed, &folder.join("image.tar"))?;
    // Unlike a hostPath, a local volume gets the pod's fsGroup.
    bed.berlin.on("n2", "mkdir /var/lib/containerd/bank")?;
    let there = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": ["n2"] });
    let volume = json!({ "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": "bank" }, "spec": {
        "capacity": { "storage": "4Gi" }, "accessModes": ["ReadWriteOnce"], "storageClassName": "bank", "local": { "path": "/var/lib/containerd/bank" },
        "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [there] }] } },
    }});
    bed.berlin.apply(&volume.to_string())?;
    let bank = Bank {
        weft: &|line, input| bed.berlin.weft(line, input),
        image: name.to_owned(),
        teller: CLUSTER,
    };
    bank.open(CLUSTER, bank::LARGE, "plain")?;
    bank.tour(&bed.report, &["berlin", CLUSTER]);
    bank.run(&format!("volume delete {} --cluster berlin", bank::DB))?;
    bank.run("delete shop/bank")?;
    bank.run(&format!("cluster leave {CLUSTER} --abandon-data"))
        .map(drop)
}
