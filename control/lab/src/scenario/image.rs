//! Loads a scenario's images for every host of the lab.

use std::{
    env,
    fs::{self, File},
    io::{self, Write},
    path::Path,
    process::Command,
    time::Duration,
};

use ring::digest::{SHA256, digest};
use serde_json::json;

use super::{check::Scenario, cli::Cli};
use crate::{error::LabError, spec::Kind, tool::Tool};

/// The image that is built from this installation's `weft`. No registry can have this name (RFC 2606).
const BUILT_IN: &str = "weft.invalid/lab";
const LOAD_TIMEOUT: Duration = Duration::from_secs(600);

fn uses_built_in(scenario: &Scenario) -> bool {
    let services = scenario.goals.iter().flat_map(|it| it.services.values());
    let mut images = services.filter_map(|it| it.image.as_deref());
    images.any(|it| it.trim_end_matches(":latest") == BUILT_IN)
}

/// Fails if the scenario has images and this machine has no container runtime.
pub(super) fn check_runtime(scenario: &Scenario) -> Result<(), LabError> {
    let has_images = uses_built_in(scenario) || !scenario.document.images.is_empty();
    if !has_images || scenario.spec.local.contains_key("runtime") {
        return Ok(());
    }
    Tool::CRUN
        .run(&["--version"], "")
        .or_else(|_| Tool::RUNC.run(&["--version"], ""))
}

pub(super) fn load_all(cli: &Cli<'_>, scenario: &Scenario) -> Result<(), LabError> {
    for archive in &scenario.document.images {
        load(cli, &scenario.folder.join(archive))?;
    }
    if uses_built_in(scenario) {
        let archive = cli.lab.data.join("image.tar");
        build(&cli.manifest.binaries.join("weft"), &archive).map_err(LabError::failed(format!(
            "failed to build the image {BUILT_IN}"
        )))?;
        load(cli, &archive)?;
        fs::remove_file(&archive).map_err(LabError::file(&archive))?;
    }
    Ok(())
}

fn load(cli: &Cli<'_>, archive: &Path) -> Result<(), LabError> {
    let load_into = |data: &Path| {
        let (archive, data) = (archive.to_string_lossy(), data.to_string_lossy());
        cli.weft(
            &["image", "load", &archive, "--data-dir", &data],
            LOAD_TIMEOUT,
        )
        .map(drop)
    };
    if cli.lab.images().exists() {
        return load_into(&cli.lab.data);
    }
    for machine in cli.manifest.spec.machines() {
        let owner = match (machine.kind, machine.site.has_workers) {
            (Kind::Node, true) => format!("worker/{}", machine.name),
            (Kind::Agent, false) => format!("agent/{}", machine.site.name),
            _ => continue,
        };
        load_into(&cli.lab.data_folder(format!("{owner}/state/instances"))?)?;
    }
    Ok(())
}

/// Writes an archive in the format of `docker save`, with `weft` and its shared libraries as the only layer.
fn build(weft: &Path, archive: &Path) -> io::Result<()> {
    let mut layer = tar::Builder::new(Vec::new());
    append(&mut layer, "usr/bin/weft", &fs::read(weft)?)?;
    let libraries = Command::new("ldd").arg(weft).output()?.stdout;
    for word in String::from_utf8_lossy(&libraries).split_whitespace() {
        if let Some(name) = word.strip_prefix('/') {
            append(&mut layer, name, &fs::read(word)?)?;
        }
    }
    let layer = layer.into_inner()?;
    let hash = hex::encode(digest(&SHA256, &layer));
    let architecture = match env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let config = json!({
        "architecture": architecture,
        "os": "linux",
        "config": { "Cmd": ["weft", "lab", "hello"] },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{hash}")] },
    });
    let manifest =
        json!([{ "Config": "config.json", "RepoTags": [BUILT_IN], "Layers": ["layer.tar"] }]);
    let mut saved = tar::Builder::new(File::create(archive)?);
    append(&mut saved, "layer.tar", &layer)?;
    append(&mut saved, "config.json", config.to_string().as_bytes())?;
    append(&mut saved, "manifest.json", manifest.to_string().as_bytes())?;
    saved.finish()
}

fn append(archive: &mut tar::Builder<impl Write>, name: &str, content: &[u8]) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Regular);
    header.set_size(content.len() as u64);
    header.set_mode(0o755);
    header.set_uid(0);
    header.set_gid(0);
    archive.append_data(&mut header, name, content)
}
