//! Instances reach what their host reaches, and nothing that a link would have to allow.

use anyhow::{Result, ensure};

use crate::{
    demo::mesh::vip,
    software::{
        app::App,
        image_lab::REGISTRY,
        stage::{Stage, eventually},
    },
};

const GOAL: &str = "
  services:
    - { name: open, command: [bookinfo, idle], constraints: { cluster: [edge] } }
    - { name: closed, command: [bookinfo, idle], constraints: { cluster: [edge] }, egress: none }
    - name: private
      command: [weft, lab, hello]
      ports: [{ name: http, port: 80, targetPort: 8080 }]
      constraints: { cluster: [edge] }
  grants: [{ service: private, toHostsOf: edge }]
";

pub(super) fn show(stage: Stage<'_>) -> Result<()> {
    let mesh = stage.mesh;
    let app = App::new(mesh, "egress", GOAL);
    app.apply()?;
    let reaches = |service: &str, url: &str| {
        let script = format!("curl -ks --max-time 5 -o /dev/null {url} && echo yes || echo no");
        Ok::<_, anyhow::Error>(app.shell(&app.slot(service), &script)? == "yes")
    };
    let outside = format!("https://{REGISTRY}/");
    stage.claim("an instance reaches a server beyond its NAT", || {
        ensure!(reaches("open", &outside)?, "it does not");
        Ok(())
    });
    stage.claim("with egress: none it does not", || {
        ensure!(!reaches("closed", &outside)?, "it does");
        Ok(())
    });
    stage.claim(
        "a VIP that is granted to its host stays closed to it",
        || {
            let services = mesh.get("services")?;
            let address = vip(&services, &app.service("private"), "balanced", 4)?;
            let url = format!("http://{address}/");
            let from_the_host = ["curl", "-fsS", "--max-time", "5", &url];
            eventually("the host reaches it", || {
                mesh.say("edge-1", &from_the_host).map(drop)
            })?;
            ensure!(!reaches("open", &url)?, "the instance reaches it too");
            Ok(())
        },
    );
    Ok(())
}
