//! `examples/images/caddy.yaml` gets its certificates from Pebble, Let's Encrypt's test server.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;

use super::address_of;
use crate::{
    demo::mesh::text,
    registry::Registry,
    software::{
        app::App,
        image_lab::{self, ADDRESS, MACHINE, OPEN_REGISTRY},
        stage::{Stage, eventually},
    },
};

/// Each with the text of its page.
const NAMES: [(&str, &str); 2] = [("shop", "Welcome to nginx"), ("whoami", ADDRESS)];

pub(super) fn show(stage: Stage<'_>, registry: &Registry) -> Result<()> {
    let Stage { mesh, report } = stage;
    report.step("Caddy gets certificates for two host names");
    let ca = registry.ca();
    let mut app = App::example(mesh, "front", "images/caddy")?;
    app.change(
        "image: caddy:2",
        &format!("image: {OPEN_REGISTRY}/caddy:2\n      constraints: {{ cluster: [fog] }}"),
    )?;
    app.change("image: nginx", &format!("image: {OPEN_REGISTRY}/nginx"))?;
    app.change(
        "email admin@example.com",
        &format!("acme_ca https://{ADDRESS}:14000/dir\n              acme_ca_root /ca.crt"),
    )?;
    app.change(
        "      files:\n",
        &format!(
            "      files:\n        - {{ path: /ca.crt, content: {:?} }}\n",
            fs::read_to_string(&ca)?
        ),
    )?;
    app.apply()?;
    let node = address_of(mesh, text(&app.serving("caddy")?[0], "node"))?;
    let config = mesh.dir().join("pebble.json");
    let pebble = json!({ "pebble": {
        "listenAddress": format!("{ADDRESS}:14000"), "managementListenAddress": format!("{ADDRESS}:15000"),
        "certificate": ca.with_file_name("tls.crt"), "privateKey": ca.with_file_name("tls.key"), "httpPort": 80, "tlsPort": 443,
    } });
    fs::write(&config, pebble.to_string())?;
    let names = [
        "pebble-challtestsrv",
        "-http01=",
        "-https01=",
        "-tlsalpn01=",
        "-defaultIPv6=",
        "-defaultIPv4",
        &node,
    ];
    image_lab::start(mesh, "names", &names)?;
    let pebble = [
        "env",
        "PEBBLE_VA_NOSLEEP=1",
        "PEBBLE_WFE_NONCEREJECT=0",
        "pebble",
        "-dnsserver=127.0.0.1:8053",
        "-config",
        &config.to_string_lossy(),
    ];
    image_lab::start(mesh, "pebble", &pebble)?;
    let root = mesh.dir().join("pebble.crt").display().to_string();
    let fetch = [
        "curl",
        "-fsS",
        "--cacert",
        &ca.to_string_lossy(),
        "-o",
        &root,
        &format!("https://{ADDRESS}:15000/roots/0"),
    ];
    eventually("Pebble answers", || mesh.say(MACHINE, &fetch).map(drop))?;
    // Caddy would try again only after a minute.
    app.wait_for(&["restart", &app.service("caddy")])?
        .succeeded()?;
    for (name, wanted) in NAMES {
        let (host, resolve) = (format!("{name}.example.com"), format!("::{node}:"));
        stage.claim(
            &format!("caddy: http://{host} leads to its page over HTTPS"),
            || {
                eventually("it answers", || {
                    let page = mesh.say(
                        MACHINE,
                        &[
                            "curl",
                            "-fsSL",
                            "-m",
                            "10",
                            "--cacert",
                            &root,
                            "--connect-to",
                            &resolve,
                            &host,
                        ],
                    )?;
                    ensure!(page.contains(wanted), "the page is {page:?}");
                    Ok(())
                })
            },
        );
    }
    Ok(())
}
