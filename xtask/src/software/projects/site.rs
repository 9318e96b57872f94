//! nginx and PHP on a shared volume, and MariaDB on a folder that it wrote earlier.

use std::fs;

use anyhow::{Result, ensure};

use super::{Case, OUTSIDER, Project, address_of};
use crate::{
    demo::mesh::Mesh,
    software::stage::{Stage, eventually},
};

/// The visits that the folder's database has counted.
const EARLIER: u32 = 40;
const LOGO: &str = "PNG\0logo";

pub(super) struct Site<'a>(Project<'a>);

impl<'a> Site<'a> {
    pub(super) fn new(mesh: &'a Mesh) -> Result<Self> {
        let project = Project::new(mesh, "site")?;
        fs::write(project.dir.join("html/logo.png"), LOGO)?;
        project.script(&format!(
            r#"printf "%s;\n" "flush privileges" "create database app" "create table app.visits select {EARLIER} as n" \
              "create user app identified by 'app'" "grant all on app.* to app" >first.sql
            mariadb-install-db --no-defaults --force --datadir="$PWD/db" --skip-test-db --innodb-log-file-size=8M --extra-file=first.sql
            chown -R 999:999 db"#
        ))?;
        Ok(Self(project))
    }

    fn get(&self, port: u16, path: &str) -> Result<String> {
        let url = format!(
            "http://{}:{port}/{path}",
            address_of(self.0.mesh, &self.0.node("web")?)?
        );
        self.0
            .mesh
            .say(OUTSIDER, &["curl", "-fsS", "-m", "20", &url])
    }

    fn shows(&self, path: &str, wanted: &str) -> Result<()> {
        let mut page = String::new();
        eventually("the site answers", || {
            self.get(8201, path).map(|it| page = it)
        })?;
        ensure!(page == wanted, "/{path} is {page:?}, not {wanted:?}");
        Ok(())
    }
}

impl Case for Site<'_> {
    fn project(&self) -> &Project<'_> {
        &self.0
    }

    fn configuration(&self) -> &'static str {
        "conf/site.conf"
    }

    fn reads(&self, word: &str) -> Result<()> {
        self.shows("edition", word)
    }

    fn record(&self, number: u32) -> Result<()> {
        self.shows("index.php", &(EARLIER + number).to_string())
    }

    fn particulars(&self, stage: Stage<'_>) -> Result<()> {
        stage.claim("site: its picture arrives", || self.shows("logo.png", LOGO));
        stage.claim("site: it sees its visitor's address", || {
            let (seen, node) = (
                self.get(8201, "visitor")?,
                address_of(stage.mesh, &self.0.node("web")?)?,
            );
            ensure!(
                seen != node
                    && seen.contains('.')
                    && !seen.starts_with("10.")
                    && !seen.starts_with("169.254."),
                "it sees {seen}"
            );
            Ok(())
        });
        stage.claim("site: a port at 127.0.0.1 is open there alone", || {
            ensure!(self.get(8202, "edition").is_err(), "an outsider reaches it");
            stage.mesh.say(
                &self.0.node("web")?,
                &["curl", "-fsS", "-m", "20", "http://127.0.0.1:8202/edition"],
            )
        });
        Ok(())
    }
}
