//! The packages' `copyright` file: every linked crate, its licence, and the texts.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result};
use serde::Deserialize;
use weft_rig::command::output;

use super::read;
use crate::{arch::Arch, build, linked::Linked};

/// Taken from Debian's base-files: wireguard-control, gotatun and others are published without their licence's text.
const STANDARD_TEXTS: [&str; 4] = ["Apache-2.0", "GPL-2", "LGPL-2.1", "MPL-2.0"];
const LICENCE_FILES: &str = ".*/(LICEN[CS]E|COPYING|COPYRIGHT|NOTICE)([-_][^/]*|[.](md|txt))?";

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Crate>,
}

#[derive(Deserialize)]
struct Crate {
    name: String,
    version: String,
    authors: Vec<String>,
    license: Option<String>,
    /// `None` for the workspace's own.
    source: Option<String>,
    manifest_path: PathBuf,
}

pub(crate) fn copyright(programs: &[&str], arch: Arch) -> Result<String> {
    let mut page = read(&build::root().join("packaging/copyright"))?;
    let mut titles_by_text = BTreeMap::<String, BTreeSet<String>>::new();
    let mut add = |file: &Path, title: &str| {
        let titles = titles_by_text.entry(read(file)?).or_default();
        anyhow::Ok(titles.insert(title.to_owned()))
    };
    for name in STANDARD_TEXTS {
        add(&Path::new("/usr/share/common-licenses").join(name), name)?;
    }
    for linked in linked(programs, arch)? {
        let title = format!("{} {}", linked.name, linked.version);
        let licence = linked.license;
        let licence = licence.with_context(|| format!("{title} names no licence"))?;
        writeln!(page, "{title}: {licence}")?;
        for author in linked.authors {
            writeln!(page, "    {author}")?;
        }
        // At any depth, for bundled C libraries.
        let files = output(
            Command::new("find")
                .args(linked.manifest_path.parent())
                .args(["-regextype", "egrep", "-type", "f"])
                .args(["-iregex", LICENCE_FILES]),
        )?;
        for file in files.lines() {
            add(Path::new(file), &title)?;
        }
    }
    for (text, titles) in titles_by_text {
        let titles = Vec::from_iter(titles).join(", ");
        writeln!(page, "\n======== {titles}\n\n{}", text.trim_end())?;
    }
    Ok(page)
}

/// The third-party crates in `programs`.
fn linked(programs: &[&str], arch: Arch) -> Result<Vec<Crate>> {
    let linked = Linked::programs(programs, arch)?;
    let linked = BTreeSet::from_iter(linked.0.keys().map(|it| (&it.name, &it.version)));
    let metadata = output(
        build::cargo(&["metadata", "--locked", "--format-version=1"])
            .args(["--filter-platform", &arch.rust_target()]),
    )?;
    let mut crates = serde_json::from_str::<Metadata>(&metadata)?.packages;
    crates.retain(|it| it.source.is_some() && linked.contains(&(&it.name, &it.version)));
    Ok(crates)
}
