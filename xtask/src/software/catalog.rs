//! The software under test and its goal files.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};

use super::image_lab::from_the_lab;
use crate::{
    build,
    demo::{mesh::Mesh, moves},
};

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

/// The form in which the servers come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Packaging {
    /// Programs of the host, with the goal files of `examples/`.
    Programs,
    /// Images of the lab's registry, with those of `examples/images/`.
    Images,
}

impl Packaging {
    pub(super) fn all(self) -> &'static [&'static Software] {
        match self {
            Self::Programs => &[&NGINX, &TOMCAT, &REDIS, &POSTGRES],
            Self::Images => &[&NGINX, &REDIS, &POSTGRES],
        }
    }

    /// The servers that keep no data.
    pub(super) fn stateless(self) -> impl Iterator<Item = &'static Software> {
        self.all().iter().copied().filter(|of| of.owner.is_none())
    }

    fn goal(self, of: &Software) -> Result<String> {
        match self {
            Self::Programs => example(of.name),
            Self::Images => from_the_lab(&example(&format!("images/{}", of.name))?),
        }
    }
}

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
    /// The goal file as it is in `examples/`, with its volume on storage that every cluster sees: the lab's folder.
    pub(super) fn read(of: &'static Software, packaging: Packaging, mesh: &Mesh) -> Result<Self> {
        let mut text = packaging.goal(of)?;
        if of.owner.is_some() {
            text = with_host_path(&text, &of.storage(mesh))?;
        }
        for cpu in SMALL {
            text = text.replace(cpu, "cpu: 2,");
        }
        Ok(Self { of, text })
    }

    /// Replaces the single occurrence of `old`.
    pub(super) fn change(&mut self, old: &str, new: &str) -> Result<()> {
        self.text = replace_once(&self.text, old, new)?;
        Ok(())
    }

    pub(super) fn apply(&self, mesh: &Mesh) -> Result<()> {
        moves::apply(mesh, self.of.name, &self.text)
    }

    /// Waits until the leads count the last change as complete.
    pub(super) fn rolled_out(&self, mesh: &Mesh) -> Result<()> {
        let file = mesh.dir().join(format!("{}.yaml", self.of.name));
        fs::write(&file, &self.text).context("failed to write the goal file")?;
        let file = file.display().to_string();
        mesh.cli(&["apply", "--wait", "-f", &file]).map(drop)
    }
}

/// Replaces the single occurrence of `old` in a goal file.
pub(super) fn replace_once(goal: &str, old: &str, new: &str) -> Result<String> {
    let places = goal.matches(old).count();
    ensure!(
        places == 1,
        "the goal file says {old:?} {places} times, not once"
    );
    Ok(goal.replace(old, new))
}

/// The text of `examples/NAME.yaml`.
pub(super) fn example(name: &str) -> Result<String> {
    let path = build::root().join(format!("examples/{name}.yaml"));
    fs::read_to_string(&path).with_context(|| format!("failed to read {}", path.display()))
}

/// Puts a goal file's one volume on `storage`.
fn with_host_path(goal: &str, storage: &Path) -> Result<String> {
    let (head, rest) = goal.split_once("mountPath: ").context("no volume")?;
    let (fields, tail) = rest.split_once(" }").context("the volume has no end")?;
    let (mount, storage) = (
        fields.split(',').next().unwrap_or(fields),
        storage.display(),
    );
    Ok(format!(
        "{head}mountPath: {mount}, hostPath: {storage}, shared: true }}{tail}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_database_gets_the_labs_storage_and_no_other() {
        for of in [&REDIS, &POSTGRES] {
            let goal = with_host_path(&example(of.name).unwrap(), Path::new("/lab")).unwrap();
            let line = goal.lines().find(|line| line.contains("volumes:")).unwrap();
            assert!(
                line.ends_with(", hostPath: /lab, shared: true }]"),
                "{line}"
            );
            assert_eq!(line.matches("hostPath").count(), 1, "{line}");
        }
    }

    #[test]
    fn every_goal_file_says_once_what_is_changed() {
        let both = [Packaging::Programs, Packaging::Images].into_iter();
        for (of, packaging) in both.flat_map(|it| it.all().iter().map(move |of| (*of, it))) {
            let text = packaging.goal(of).unwrap();
            let mut goal = Goal { of, text };
            let [old, new] = of.update;
            goal.change(old, new).unwrap();
            goal.change("replicas: 1\n", "replicas: 3\n").unwrap();
            assert!(goal.change(old, new).is_err());
        }
    }
}
