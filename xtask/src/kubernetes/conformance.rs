//! The published conformance suite of the Multi-Cluster Services API, unchanged, on the two clusters.
//!
//! The suite makes namespaces of its own and pods without annotations, so Weft serves all namespaces and attaches every
//! pod. Its two images have fixed tags; stand-ins under these names keep the nodes from pulling them.

pub(super) mod module;
mod specs;

use std::{
    fs::{self, File},
    os::unix::fs::symlink,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde_json::json;

use self::{
    module::Module,
    specs::{GROUPS, Spec},
};
use super::{
    cluster::Cluster,
    image::Image,
    programs::{busybox, is_possible},
    stories::is_in_mesh,
    testbed::{CLUSTERS, Testbed},
};
use crate::{
    build,
    demo::{mesh::text, report::Report},
    host,
};

const COREDNS: &str = "localhost/coredns:multicluster";
/// The Corefile's line in `tests/kubernetes/dns.yaml`, and the lines that docs/kubernetes/multicluster.md makes of it.
const ZONES: [&str; 2] = [
    "kubernetes cluster.local in-addr.arpa ip6.arpa {",
    "kubernetes cluster.local clusterset.local in-addr.arpa ip6.arpa {\n        multicluster clusterset.local",
];

const INSTALL: &str = r#"
install() {
  kubectl --context $1 create namespace weft-system
  kubectl --context $1 label namespace weft-system pod-security.kubernetes.io/enforce=privileged
  helm install weft daemonset/chart --kube-context $1 -n weft-system --wait \
    --set "cluster=$1,image=$IMAGE,namespaces=all,attachByDefault=true" "${@:2}"
}
install berlin --set "leads.addresses={$LEADS}"
kubectl -n weft-system exec weft-lead-0 -- weft cluster join-string paris --share '*' > join
install paris --set-file join=join
"#;

/// A choice of specs, for debugging. Each chosen spec must hold.
#[derive(Debug, Args)]
pub(crate) struct Filter {
    /// Only the specs whose text matches.
    #[arg(long, value_name = "REGEX")]
    focus: Option<String>,
    /// Only the specs with these labels, such as 'Required' or 'DNS && !Headless'.
    #[arg(long, value_name = "EXPRESSION")]
    label_filter: Option<String>,
}

impl Filter {
    fn flags(&self) -> Vec<String> {
        let flags = [("focus", &self.focus), ("label-filter", &self.label_filter)];
        let given = flags
            .into_iter()
            .filter_map(|(flag, value)| Some(format!("-ginkgo.{flag}={}", value.as_ref()?)));
        given.collect()
    }
}

/// Runs the suite; the result is in the test bed's claims.
pub(super) fn run(filter: &Filter) -> Result<Testbed> {
    host::check(host::Needs::CONFORMANCE)?;
    is_possible()?;
    let module = Module::provide()?;
    let folder = build::target().join("conformance");
    if folder.exists() {
        fs::remove_dir_all(&folder)?;
    }
    let images = folder.join("images");
    write_images(&module, &images)?;
    let bed = Testbed::up(&build::debug()?, Report::new(false))?;
    bed.check("the suite ran to its end", || {
        bed.report.step("the CRDs, CoreDNS and the suite's images");
        for cluster in bed.clusters() {
            cluster.import(&images)?;
            cluster.apply(&fs::read_to_string(&module.crds)?)?;
            serve_clusterset(cluster)?;
        }
        fs::remove_dir_all(&images)?;
        install(&bed)?;
        let specs = run_suite(&bed, &module, filter, &folder)?;
        judge(&bed, filter, &specs);
        Ok(format!("its output and report are in {}", folder.display()))
    });
    Ok(bed)
}

fn write_images(module: &Module, folder: &Path) -> Result<()> {
    fs::create_dir_all(folder)?;
    let alias = |program: &str, name: &str| {
        let path = folder.join(name);
        symlink(program, &path).map(|()| path)
    };
    // The shell of Debian's busybox would run its own nc and nslookup, whatever is in the PATH.
    let netshoot = vec![
        alias("/bin/dash", "sh")?,
        alias("/bin/nc.openbsd", "nc")?,
        "/usr/bin/nslookup".into(),
    ];
    let busybox = busybox()?;
    for (archive, name, programs) in [
        ("netshoot", "docker.io/nicolaka/netshoot:v0.15", netshoot),
        (
            "socat",
            "docker.io/alpine/socat:1.7.4.4",
            vec!["/usr/bin/socat".into()],
        ),
        ("coredns", COREDNS, vec![module.coredns.clone()]),
    ] {
        let image = Image {
            name,
            busybox: &busybox,
            programs: &programs,
        };
        image.write(&folder.join(format!("{archive}.tar")))?;
    }
    Ok(())
}

/// Makes the cluster's DNS answer for `clusterset.local`.
fn serve_clusterset(cluster: &Cluster) -> Result<()> {
    let rule = json!({ "apiGroups": ["multicluster.x-k8s.io"], "resources": ["serviceimports"], "verbs": ["list", "watch"] });
    let patch = json!([{ "op": "add", "path": "/rules/-", "value": rule }]);
    cluster.kubectl(&format!(
        "patch clusterrole system:coredns --type json -p {patch}"
    ))?;
    let mut map = cluster.get("-n kube-system configmap coredns")?;
    let (corefile, [local, both]) = (text(&map["data"], "Corefile"), ZONES);
    ensure!(corefile.contains(local), "no {local:?} in: {corefile}");
    let corefile = corefile.replace(local, both);
    map["data"]["Corefile"] = json!(corefile);
    cluster.kubectl_with("replace -f -", &map.to_string())?;
    cluster.kubectl(&format!(
        "-n kube-system set image deployment/coredns coredns={COREDNS}"
    ))?;
    cluster
        .kubectl("-n kube-system rollout status deployment/coredns --timeout=150s")
        .map(drop)
}

fn install(bed: &Testbed) -> Result<()> {
    bed.report.step("helm install, for all namespaces and pods");
    bed.shell(INSTALL)?;
    bed.soon("the nodes of both clusters are in the mesh", || {
        is_in_mesh(bed, &bed.berlin)?;
        is_in_mesh(bed, &bed.paris)
    })
}

fn run_suite(bed: &Testbed, module: &Module, filter: &Filter, folder: &Path) -> Result<Vec<Spec>> {
    let (log, report) = (folder.join("suite.log"), folder.join("specs.json"));
    bed.report
        .step(&format!("the suite; it writes to {}", log.display()));
    let output = File::create(&log)?;
    // A failed optional spec fails the program too, so the report decides.
    let status = Command::new(&module.suite)
        .args(["-contexts", &CLUSTERS.join(",")])
        .args(["-organization", "Weft", "-project", "Weft"])
        .args(["-version", env!("CARGO_PKG_VERSION")])
        .args(["-ginkgo.v", "-ginkgo.no-color", "-ginkgo.json-report"])
        .arg(&report)
        .args(filter.flags())
        .env("KUBECONFIG", bed.kubeconfig())
        .current_dir(folder)
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .status()
        .context("failed to start the suite")?;
    let report = fs::read_to_string(&report).with_context(|| {
        format!(
            "the suite wrote no report ({status}): see {}",
            log.display()
        )
    })?;
    specs::parse(&report)
}

fn judge(bed: &Testbed, filter: &Filter, specs: &[Spec]) {
    for spec in specs {
        bed.report.say(&spec.to_string());
    }
    if filter.flags().is_empty() {
        for group in GROUPS {
            let claim = format!("enough {} specs hold", group.label.to_lowercase());
            bed.check(&claim, || group.judge(specs));
        }
        return;
    }
    bed.check("the chosen specs hold", || {
        ensure!(!specs.is_empty(), "the filter matches none");
        let held = specs.iter().filter(|it| it.has_held()).count();
        let sum = format!("{held} of {}", specs.len());
        ensure!(held == specs.len(), "{sum}");
        Ok(sum)
    });
}
