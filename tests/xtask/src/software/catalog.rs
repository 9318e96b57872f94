//! The software under test and its goal files.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result, ensure};

use crate::{
    build,
    demo::{mesh::Mesh, moves},
};

/// The folder in the goal files that stands for storage which every cluster sees.
const STORAGE: &str = "/srv/weft";

/// CPU requests in the goal files. The lab raises them: the mesh and the clients run beside the instances, outside any
/// cgroup, and each such process weighs as much as an instance that requests one CPU.
const SMALL: [&str; 2] = ["cpu: 100m,", "cpu: 500m,"];

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Software {
    /// Its goal file's name in `examples/`, without the ending.
    pub(super) name: &'static str,
    /// `namespace/application/service`.
    pub(super) service: &'static str,
    pub(super) port: u16,
    /// The user who must be able to write its storage, where it has some.
    pub(super) owner: Option<&'static str>,
    /// The text replacement that an update makes in the goal file.
    pub(super) update: [&'static str; 2],
    /// Replica count during the scaling step.
    pub(super) scaled: u32,
}

pub(super) const NGINX: Software = Software {
    name: "nginx",
    service: "default/site/nginx",
    port: 80,
    owner: None,
    update: ["release 1", "release 2"],
    scaled: 3,
};

pub(super) const TOMCAT: Software = Software {
    name: "tomcat",
    service: "default/shop/tomcat",
    port: 80,
    owner: None,
    update: ["release 1", "release 2"],
    scaled: 3,
};

/// With one writer there is never a second replica: it is scaled to none and back.
pub(super) const REDIS: Software = Software {
    name: "redis",
    service: "default/cache/redis",
    port: 6379,
    owner: Some("redis"),
    update: ["maxclients 1000", "maxclients 1001"],
    scaled: 0,
};

pub(super) const POSTGRES: Software = Software {
    name: "postgres",
    service: "default/bank/postgres",
    port: 5432,
    owner: Some("postgres"),
    update: ["max_connections=100", "max_connections=101"],
    scaled: 0,
};

pub(super) const ALL: [&Software; 4] = [&NGINX, &TOMCAT, &REDIS, &POSTGRES];

impl Software {
    /// Its first slot, as the CLI takes it.
    pub(super) fn slot(&self) -> String {
        format!("{}#0", self.service)
    }

    pub(super) fn storage(&self, mesh: &Mesh) -> PathBuf {
        mesh.dir().join("storage").join(self.name)
    }
}

/// An editable goal file.
#[derive(Clone, Debug)]
pub(super) struct Goal {
    pub(super) of: &'static Software,
    text: String,
}

impl Goal {
    /// The goal file as it is in `examples/`, its storage in the lab's folder.
    pub(super) fn read(of: &'static Software, mesh: &Mesh) -> Result<Self> {
        let storage = mesh.dir().join("storage");
        let path = build::root().join(format!("examples/{}.yaml", of.name));
        let text = fs::read_to_string(&path)
            .with_context(|| format!("failed to read {}", path.display()))?;
        let mut text = text.replace(STORAGE, &storage.display().to_string());
        for cpu in SMALL {
            text = text.replace(cpu, "cpu: 2,");
        }
        Ok(Self { of, text })
    }

    /// Replaces the single occurrence of `old`.
    pub(super) fn change(&mut self, old: &str, new: &str) -> Result<()> {
        let places = self.text.matches(old).count();
        ensure!(
            places == 1,
            "examples/{}.yaml says {old:?} {places} times, not once",
            self.of.name
        );
        self.text = self.text.replace(old, new);
        Ok(())
    }

    pub(super) fn apply(&self, mesh: &Mesh) -> Result<()> {
        moves::apply(mesh, self.of.name, &self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_goal_file_says_once_what_is_changed() {
        for of in ALL {
            let path = build::root().join(format!("examples/{}.yaml", of.name));
            let text = fs::read_to_string(path).unwrap();
            let mut goal = Goal { of, text };
            let [old, new] = of.update;
            goal.change(old, new).unwrap();
            goal.change("replicas: 1\n", "replicas: 3\n").unwrap();
            assert!(goal.change(old, new).is_err());
        }
    }
}
