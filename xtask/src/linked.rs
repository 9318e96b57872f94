//! The crates that are linked into a program, as `cargo tree` resolves them.
//!
//! `cargo metadata` would add those that only tests' features bring. Macros and build scripts are left out: they run in the build.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use weft_rig::command::output;

use crate::{
    arch::Arch,
    build::{self, DAEMONS, PLUGIN},
    lint::EBPF,
};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Crate {
    pub(crate) name: String,
    pub(crate) version: String,
    /// As its manifest states it.
    pub(crate) licence: String,
    /// True for the crates of this repository.
    pub(crate) is_own: bool,
}

/// Crates, each with its direct dependencies.
#[derive(Debug, Default)]
pub(crate) struct Linked(pub(crate) BTreeMap<Crate, BTreeSet<Crate>>);

impl Linked {
    /// The crates in the packages `programs`. Those that are built together share their features, so they are resolved together.
    pub(crate) fn programs(programs: &[&str], arch: Arch) -> Result<Self> {
        let target = arch.rust_target();
        let mut linked = Self::default();
        for group in [&DAEMONS[..], &[PLUGIN]] {
            let packages = group.iter().flat_map(|name| ["--package", name]);
            let options = Vec::from_iter(packages.chain(["--target", &target]));
            linked.extend(Self::ask_cargo(&options)?.reachable_from(programs));
        }
        Ok(linked)
    }

    /// The crates in the eBPF object.
    pub(crate) fn kernel_programs() -> Result<Self> {
        Self::ask_cargo(&[EBPF])
    }

    pub(crate) fn extend(&mut self, other: Self) {
        for (user, dependencies) in other.0 {
            self.0.entry(user).or_default().extend(dependencies);
        }
    }

    fn ask_cargo(options: &[&str]) -> Result<Self> {
        Self::parse(&output(
            build::cargo(&["tree", "--locked", "--color=never", "--prefix=depth"])
                .args(["--edges=normal,no-proc-macro", "--format= {p}|{l}|"])
                .args(options),
        )?)
    }

    /// Reads lines of the form `DEPTH NAME vVERSION [(FOLDER)]|LICENCE|`.
    pub(crate) fn parse(tree: &str) -> Result<Self> {
        let mut linked = Self::default();
        let mut ancestors = Vec::<Crate>::new();
        for line in tree.lines().filter(|line| !line.is_empty()) {
            let (depth, found) =
                parse_line(line).with_context(|| format!("failed to read cargo's {line:?}"))?;
            ancestors.truncate(depth);
            if let Some(user) = ancestors.last() {
                let dependencies = linked.0.entry(user.clone()).or_default();
                dependencies.insert(found.clone());
            }
            linked.0.entry(found.clone()).or_default();
            ancestors.push(found);
        }
        Ok(linked)
    }

    fn reachable_from(mut self, packages: &[&str]) -> Self {
        let is_root = |it: &&Crate| it.is_own && packages.contains(&it.name.as_str());
        let mut pending = Vec::from_iter(self.0.keys().filter(is_root).cloned());
        let mut reached = Self::default();
        while let Some(next) = pending.pop() {
            if let Some(dependencies) = self.0.remove(&next) {
                pending.extend(dependencies.iter().cloned());
                reached.0.insert(next, dependencies);
            }
        }
        reached
    }
}

fn parse_line(line: &str) -> Option<(usize, Crate)> {
    let (package, licence) = line.rsplit_once('|')?.0.rsplit_once('|')?;
    let mut words = package.split(' ');
    let depth = words.next()?.parse().ok()?;
    let found = Crate {
        name: words.next()?.to_owned(),
        version: words.next()?.strip_prefix('v')?.to_owned(),
        licence: licence.to_owned(),
        is_own: words.next().is_some_and(|source| source.starts_with("(/")),
    };
    Some((depth, found))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_has_the_crates_that_cargo_prints_under_another_but_not_those_of_the_other_alone() {
        let tree = "0 bookinfo v1.0.0 (/my src/bookinfo)|MIT|\n1 tokio v1.2.0|MIT|\n2 mio v0.8.0|MIT OR ISC|\n1 sample v2.0.0|MIT|\n\n\
                    0 weft v1.0.0 (/my src/control)|MIT|\n1 tokio v1.2.0|MIT| (*)";
        let linked = Linked::parse(tree).unwrap().reachable_from(&["weft"]);
        let lines = linked.0.iter().map(|(it, dependencies)| {
            let names = Vec::from_iter(dependencies.iter().map(|it| &it.name));
            format!("{} {} {} {names:?}", it.name, it.licence, it.is_own)
        });
        assert_eq!(
            Vec::from_iter(lines),
            [
                "mio MIT OR ISC false []",
                r#"tokio MIT false ["mio"]"#,
                r#"weft MIT true ["tokio"]"#
            ]
        );
    }

    #[test]
    fn a_line_of_another_form_is_refused() {
        Linked::parse("├── tokio v1.2.0").unwrap_err();
    }
}
