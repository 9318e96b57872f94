//! The README's four ways in, and the blocks of the pages on the CNI plugin and the API, as they stand.

use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::Value;
use weft_rig::command::output;

use super::{is_in_mesh, refuses, says};
use crate::{
    build,
    debian::cache,
    host,
    kubernetes::{
        cluster::{NODES, wait},
        testbed::{PATIENCE, Testbed},
        tools,
    },
    manual::Manual,
    registry::{Access, Registry},
};

const WAYS: &str = "Four ways in";
const GENERATOR: &str = "openapi-python-client==0.29.1";
/// Prints a machine's address.
const ADDRESS: &str = "ip -4 -o address show dev eth0 | grep -o '172[0-9.]*' | head -n1";

pub(in crate::kubernetes) fn show(bed: &Testbed) -> Result<()> {
    host::provide(host::Needs::API_CLIENT)?;
    host::provide(host::Needs::PUSH)?;
    let mut readme = Manual::read("README.md")?;
    daemon_set(bed, &readme.take(WAYS)?)?;
    annotation(bed)?;
    cni(bed)?;
    api(bed, &readme.take(WAYS)?)
}

/// Starts a registry that berlin's nodes trust; returns the shell's settings for it.
fn registry(bed: &Testbed) -> Result<String> {
    let address = bed.berlin.on("plain", ADDRESS)?.trim().to_owned();
    let folder = bed.folder.join("registry");
    let registry = Registry::create(&folder, &[&address])?;
    let (listen, ca) = (format!("{address}:5000"), registry.ca());
    let serve = registry.command(&listen, Access::Open)?.join(" ");
    bed.berlin.on(
        "plain",
        &format!("{serve} </dev/null >'{}/log' 2>&1 &", folder.display()),
    )?;
    for node in NODES {
        bed.berlin.on(
            node,
            &format!(
                "install -D '{}' /run/containerd/certs.d/{listen}/ca.crt",
                ca.display()
            ),
        )?;
    }
    wait(PATIENCE, || {
        bed.shell(&format!(
            "curl -fsS --cacert '{}' https://{listen}/v2/",
            ca.display()
        ))
    })?;
    Ok(format!(
        "export REGISTRY={listen} SSL_CERT_FILE='{}'",
        ca.display()
    ))
}

fn daemon_set(bed: &Testbed, block: &str) -> Result<()> {
    bed.report.step("the DaemonSet, through a registry");
    // The programs are built already. That build may have replaced the file of this process.
    let cargo = format!(
        "cargo() {{ shift; '{}' \"$@\" --binaries '{}'; }}",
        bed.built.join("xtask").display(),
        bed.built.display()
    );
    bed.shell(&format!("{}\n{cargo}\n{block}", registry(bed)?))?;
    bed.soon("two commands bring berlin's nodes into the mesh", || {
        is_in_mesh(bed, &bed.berlin)
    })?;
    bed.check(
        "they run the pushed image, which has its version and CA certificates",
        || {
            let set = "daemonset/weft-netmanager -n weft-system";
            bed.berlin.exec(
                set,
                "grep -q CERTIFICATE /etc/ssl/certs/ca-certificates.crt",
            )?;
            says(
                &bed.berlin.get(set)?.to_string(),
                concat!(":5000/weft:", env!("CARGO_PKG_VERSION")),
            )
            .map(|()| "")
        },
    );
    bed.shell(
        "kubectl -n weft-system exec weft-lead-0 -- weft cluster join-string paris --share default --at \"$LEADS\" > join
         helm install weft daemonset/chart --kube-context paris -n weft-system --create-namespace --wait --set cluster=paris --set-file join=join",
    )?;
    bed.soon("paris joins with the chart's default image", || {
        is_in_mesh(bed, &bed.paris)
    })
}

fn annotation(bed: &Testbed) -> Result<()> {
    bed.report.step("the pod annotation");
    let block = Manual::in_language("README.md", "yaml")?.take(WAYS)?;
    bed.paris
        .apply(&block.replace("attach: \"true\"", "attach: \"false\""))?;
    bed.soon(
        "weft diagnose names a Service whose pods do not ask for the mesh",
        || {
            let report = bed
                .berlin
                .weft("diagnose", "")
                .unwrap_or_else(|error| format!("{error:#}"));
            says(&report, "weft.dev/attach=true")
        },
    )?;
    bed.paris.kubectl("delete pod web --now")?;
    bed.paris.apply(&block)?;
    // Its Service selects no pod in berlin.
    bed.berlin
        .apply(&block.replace("labels: { app: web }", "labels: {}"))?;
    bed.soon(
        "a pod calls a VIP whose only backend is in the other cluster",
        || {
            says(
                &bed.berlin
                    .exec("web -n default", "wget -qO- http://web-closest")?,
                "hello",
            )
        },
    )
}

fn cni(bed: &Testbed) -> Result<()> {
    bed.report.step("the CNI configurations, through cnitool");
    let (cnitool, page) = (tools::cnitool()?, "docs/cni.md");
    let mut json = Manual::in_language(page, "json")?;
    let definition = Manual::in_language(page, "yaml")?.take("Under Multus")?;
    let delegate = bed.berlin.kubectl_with(
        "label --local -f - a=b -o jsonpath={.spec.config}",
        &definition,
    )?;
    let run = |file: &str, config: &str, script: &str| {
        bed.berlin.on("n1", &format!(
            "export NETCONFPATH=$(mktemp -d -p /run); cnitool() {{ '{}' \"$@\"; }}\ncat >$NETCONFPATH/{file} <<'END'\n{config}\nEND\n{script}",
            cnitool.display()
        ))
    };
    let script = Manual::read(page)?.take("Try it")?;
    let documented: Value = serde_json::from_str(&json.take("Results")?)?;
    for (name, file, config) in [
        (
            "the README's list",
            "a.conflist",
            Manual::in_language("README.md", "json")?.take(WAYS)?,
        ),
        ("the page's list", "a.conflist", json.take("In a chain")?),
        (
            "the NetworkAttachmentDefinition",
            "a.conf",
            delegate.clone(),
        ),
    ] {
        bed.check(&format!("{name} passes ADD, CHECK and DEL"), || {
            let output = run(file, &config, &script)?;
            says(&output, "10.16.0.0/12 via")?;
            let result = serde_json::Deserializer::from_str(&output)
                .into_iter::<Value>()
                .next()
                .transpose()?;
            ensure!(
                config != delegate || result.as_ref().map(shape) == Some(shape(&documented)),
                "the page shows another result than {output}"
            );
            Ok("")
        });
    }
    bed.check("a configuration with ipam is refused", || {
        let config = delegate.replacen('{', r#"{ "ipam": { "type": "host-local" },"#, 1);
        refuses(run("a.conf", &config, &script), "remove the key")
    });
    Ok(())
}

/// The keys and lengths, without the values.
fn shape(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(shape).collect(),
        Value::Object(fields) => fields
            .iter()
            .map(|(key, it)| (key.clone(), shape(it)))
            .collect(),
        _ => Value::Null,
    }
}

fn api(bed: &Testbed, block: &str) -> Result<()> {
    bed.report.step("the control API");
    bed.check(
        "curl verifies a lead by its address, and applies a goal",
        || says(&bed.shell(block)?, "default/hello/web#0").map(|()| ""),
    );
    let mut page = Manual::read("docs/api.md")?;
    let login = page.take("Credentials")?;
    bed.shell(&format!(
        "{login}{}",
        page.take("Apply, migrate and watch")?
    ))?;
    bed.soon(
        "curl has moved it to paris, as weft sees by the new context",
        || {
            let bindings = bed.shell("weft get bindings")?;
            ensure!(
                bindings.contains("paris") && !bindings.contains("berlin"),
                "{bindings}"
            );
            Ok(())
        },
    )?;
    bed.check("a generated client applies, migrates and watches", || {
        let python = cache("tools")?.join("python");
        output(Command::new("/usr/bin/python3").args(["-m", "venv"]).arg(&python))?;
        output(Command::new(python.join("bin/pip")).args(["install", "--quiet", GENERATOR]))?;
        bed.shell(&format!(
            "{login}export LEAD CERTS PYTHONPATH=. PATH='{}/bin':$PATH
             openapi-python-client generate --path '{root}/docs/openapi.json' --meta none --output-path weft_client >&2
             timeout 300 python '{root}/tests/kubernetes/tools/generated_client.py'",
            python.display(),
            root = build::root().display()
        ))
    });
    Ok(())
}
