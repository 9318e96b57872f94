//! A lab with clusters of several hosts, and a registry that asks for a password.

use std::{
    fs::{self, File},
    path::Path,
    process::Stdio,
};

use anyhow::{Context, Result};
use weft_rig::{command, wait::wait};

use super::{LAB, START, catalog::replace_once, stage::Stage};
use crate::{
    build,
    demo::{
        self, DemoArgs,
        mesh::{Mesh, topology},
    },
    host,
    registry::{Access, LOGIN, Registry, images},
};

/// The registry shares the first lead's machine, which every site reaches.
pub(super) const MACHINE: &str = "lead-a";
pub(super) const ADDRESS: &str = "100.64.1.3";
pub(super) const REGISTRY: &str = "100.64.1.3:5000";
/// Serves the images of [`REGISTRY`] without a password, for formats that cannot name a login.
pub(super) const OPEN_REGISTRY: &str = "100.64.1.3:5001";
/// The secret with the registry's login.
pub(super) const PULL_SECRET: &str = "registry";

/// Goes through `steps` once the registry serves nginx, redis and PostgreSQL.
pub(super) fn run(
    args: &DemoArgs,
    binaries: &Path,
    steps: impl FnOnce(Stage<'_>, &Registry) -> Result<()>,
) -> Result<()> {
    host::check(host::Needs::REGISTRY)?;
    let dir = build::target().join("registry");
    let registry = Registry::create(&dir, &[ADDRESS])?;
    registry.add("nginx", "1.27", &images::nginx()?)?;
    registry.add("redis", "7", &images::redis()?)?;
    registry.add("postgres", "15", &images::postgres()?)?;
    let sites = fs::read_to_string(topology("several-hosts"))?;
    let (file, ca) = (dir.join("topology.yaml"), registry.ca());
    fs::write(
        &file,
        format!("{sites}local: {{ images: {{ ca_files: [{ca:?}] }} }}\n"),
    )?;
    let file = file.display().to_string();
    let options = [&LAB[..], &["-f", &file]].concat();
    demo::in_a_lab(args, binaries, &options, |mesh, report| {
        serve(mesh, &registry, REGISTRY, Access::Password)?;
        set_secret(mesh, PULL_SECRET, LOGIN)?;
        mesh.round_trips_measured(START)?;
        steps(Stage { mesh, report }, &registry)
    })
}

/// Adds a proxy and Python, and serves all images at [`OPEN_REGISTRY`].
pub(super) fn serve_openly(mesh: &Mesh, registry: &Registry) -> Result<()> {
    host::check(host::Needs::IMPORTS)?;
    registry.add("proxy", "1", &images::proxy()?)?;
    registry.add("visits", "1", &images::visits()?)?;
    serve(mesh, registry, OPEN_REGISTRY, Access::Open)
}

/// Starts the registry in the background. It ends with the lab.
pub(super) fn serve(mesh: &Mesh, registry: &Registry, listen: &str, access: Access) -> Result<()> {
    let command = registry.command(listen, access)?;
    start(
        mesh,
        &format!("registry-{access:?}"),
        &Vec::from_iter(command.iter().map(String::as_str)),
    )?;
    let (ca, url) = (registry.ca(), format!("https://{listen}/v2/"));
    let ca = ca.display().to_string();
    let ask = ["curl", "-fsS", "--cacert", &ca, "-u", LOGIN, &url];
    let answers = || mesh.say(MACHINE, &ask).map(drop);
    wait("the registry answers", START, answers).map(drop)
}

pub(super) fn set_secret(mesh: &Mesh, name: &str, value: &str) -> Result<()> {
    let script = r#"printf %s "$2" | weft secret set "$1""#;
    let words = ["sh", "-c", script, "sh", name, value];
    mesh.say(MACHINE, &words).map(drop)
}

/// Makes a goal file pull its one image from the lab's registry.
pub(super) fn from_the_lab(goal: &str) -> Result<String> {
    let private = format!("      imagePullSecrets: [{PULL_SECRET}]\n      image: {REGISTRY}/");
    replace_once(goal, "      image: ", &private)
}

/// Starts a server beside the registry. It ends with the lab.
pub(super) fn start(mesh: &Mesh, name: &str, command: &[&str]) -> Result<()> {
    let log = File::create(mesh.dir().join(format!("log/{name}.out")))?;
    let mut start = mesh.command(MACHINE, &[&["setsid", "--fork"], command].concat());
    let start = start.stdin(Stdio::null()).stdout(log.try_clone()?);
    command::run(start.stderr(log)).with_context(|| format!("failed to start {name}"))
}
