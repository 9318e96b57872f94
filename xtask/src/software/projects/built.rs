//! An image that buildah builds, a named volume, and a folder of the host that two services share.

use std::fs;

use anyhow::{Result, ensure};

use super::{Case, Project};
use crate::{
    demo::mesh::Mesh,
    software::{
        app::{App, distinct},
        stage::{Stage, eventually},
    },
};

/// buildah keeps its images in the lab's folder, and is the only builder that `weft` finds.
const PROFILE: &str = r#"export CONTAINERS_STORAGE_CONF="$PWD/storage.conf"
WEFT=$(command -v weft)
weft() { PATH="$PWD/tools" "$WEFT" "$@"; }
"#;

pub(super) struct Built<'a>(Project<'a>);

impl<'a> Built<'a> {
    pub(super) fn new(mesh: &'a Mesh) -> Result<Self> {
        let project = Project::new(mesh, "built")?;
        project.set(
            "HOST_DIR",
            &format!("/var/lib/weft-lab/{}/media", mesh.id()),
        )?;
        fs::write(project.dir.join("profile"), PROFILE)?;
        project.script(
            r#"mkdir tools app/bin
            ln -s "$(command -v buildah)" "$(command -v runc)" tools
            cp "$(command -v busybox)" app/bin; ln -s busybox app/bin/sh
            printf '[storage]\ndriver = "vfs"\ngraphroot = "%s/graph"\nrunroot = "%s/run"\n' "$PWD" "$PWD" >storage.conf"#,
        )?;
        Ok(Self(project))
    }

    /// A pushed image reaches a host that never ran it, after the lead that took it is gone.
    pub(super) fn fails_over(&self, stage: Stage<'_>) -> Result<()> {
        self.0
            .script("buildah build -t own:1 app; weft image push own:1")?;
        let app = App::new(
            stage.mesh,
            "pushed",
            " { services: [{ name: web, image: 'own:1', constraints: { cluster: [fog] } }] }",
        );
        app.apply()?;
        let nodes = || app.serving("web").map(|it| distinct(&it, "node"));
        let before = nodes()?;
        stage.mesh.lab("kill", &["lead-a", "--only", "lead"])?;
        stage
            .mesh
            .lab("kill", &Vec::from_iter(before.iter().map(String::as_str)))?;
        stage.claim(
            "a pushed image follows a failover, without the first lead",
            || {
                eventually("it serves on the other host", || {
                    let now = nodes()?;
                    ensure!(!now.is_empty() && now != before, "it serves on {now:?}");
                    app.shell(&app.slot("web"), "[ $RELEASE = 2 ]").map(drop)
                })
            },
        );
        Ok(())
    }

    fn store(&self) -> Result<&'static str> {
        let is_renamed = fs::read_to_string(self.0.dir.join("compose.yaml"))?.contains("vault:");
        Ok(if is_renamed { "vault" } else { "store" })
    }
}

impl Case for Built<'_> {
    fn project(&self) -> &Project<'_> {
        &self.0
    }

    fn configuration(&self) -> &'static str {
        "app.conf"
    }

    fn reads(&self, word: &str) -> Result<()> {
        self.0
            .shell(self.store()?, &format!("busybox grep {word} /etc/app.conf"))
    }

    fn record(&self, number: u32) -> Result<()> {
        let has = |dir: &str| {
            (1..=number)
                .map(|it| format!("test -e /{dir}/{it}; "))
                .collect::<String>()
        };
        self.0.shell(
            self.store()?,
            &format!(": >/kept/{number} >/media/{number}; {}", has("kept")),
        )?;
        self.0.shell(
            "reader",
            &format!("{} test $RELEASE = {}", has("media"), number.div_ceil(2)),
        )
    }

    fn particulars(&self, stage: Stage<'_>) -> Result<()> {
        let project = &self.0;
        stage.claim(
            "built: services that share a host's folder run on one node",
            || {
                ensure!(project.node("store")? == project.node("reader")?);
                Ok(())
            },
        );
        stage.claim("built: weft cp copies a folder in and out", || {
            let store = project.service("store");
            project.script(&format!(
                "weft cp app {store}:/kept; weft cp {store}:/kept/app back; diff -r app back"
            ))?;
            // The volume is another mount than the directory that is named.
            project.script(&format!(
                "mkdir -p top/kept/d; echo x >top/kept/d/f; weft cp top/. {store}:/"
            ))?;
            project.shell("store", "test -s /kept/d/f")?;
            project
                .try_script(&format!("weft cp {store}:/absent here"))?
                .exited(1)?
                .says("/absent")
        });
        stage.claim("built: a renamed service keeps its volume", || {
            project.edit("compose.yaml", "store:", "vault:")?;
            project.apply()?;
            project.shell("vault", "test -e /kept/1")
        });
        Ok(())
    }
}
