//! Creates a lab, starts its programs and waits until the mesh is ready.

use std::{
    env, io,
    path::PathBuf,
    time::{Duration, Instant},
};

use nix::mount::{MsFlags, mount};
use serde_json::Value;

use crate::{
    down,
    error::LabError,
    folder::{Lab, Manifest},
    interrupt, machines, mesh,
    process::{self, LabProcess},
    spec::{Layout, Spec},
    status,
    tool::Tool,
};

#[derive(Debug)]
pub(crate) struct Options {
    pub(crate) spec: Spec,
    pub(crate) binaries: PathBuf,
    /// The PID of the lab's owner; by default this process.
    pub(crate) owner: Option<i32>,
    pub(crate) lease_s: u64,
    pub(crate) timeout: Duration,
}

/// Returns a ready lab, or removes the parts that it has made.
pub(crate) fn create(options: Options) -> Result<Lab, LabError> {
    mesh::check_binaries(&options.binaries)?;
    if options.spec.layout == Layout::Internet {
        Tool::NFT.check()?;
    }
    let own = i32::try_from(std::process::id()).ok();
    let mut manifest = Manifest {
        spec: options.spec,
        owner: options.owner.or(own).and_then(process::of),
        binaries: options.binaries,
        programs: Vec::new(),
        cuts: Vec::new(),
    };
    let lab = Lab::create(&manifest)?;
    let made = make(&lab, &mut manifest, options.lease_s)
        .and_then(|()| wait_ready(&lab, &manifest, options.timeout));
    if made.is_err() {
        // Report the original error.
        if let Err(error) = down::one(&lab) {
            tracing::warn!(lab = lab.id, %error, "failed to remove the incomplete lab");
        }
    }
    made.map(|()| lab)
}

/// Lets the lab outlive its owner.
pub(crate) fn detach(lab: &Lab) -> Result<(), LabError> {
    lab.update(|manifest| {
        manifest.owner = None;
        Ok(())
    })
}

fn make(lab: &Lab, manifest: &mut Manifest, lease_s: u64) -> Result<(), LabError> {
    machines::make(lab, &manifest.spec)?;
    let bpffs = lab.folder("bpf")?;
    mount(
        Some("bpf"),
        &bpffs,
        Some("bpf"),
        MsFlags::empty(),
        Some("mode=0700"),
    )
    .map_err(LabError::system(format!(
        "mount a bpffs on {}",
        bpffs.display()
    )))?;
    manifest.programs = mesh::prepare(lab, manifest, lease_s)?;
    lab.write(manifest)?;
    for program in &manifest.programs {
        mesh::start(lab, manifest, program)?;
    }
    Ok(())
}

/// The folder that this program is in.
pub(crate) fn own_folder() -> Result<PathBuf, LabError> {
    let own = env::current_exe().map_err(LabError::file("/proc/self/exe"))?;
    own.parent().map(ToOwned::to_owned).ok_or_else(|| {
        LabError::file(own.clone())(io::Error::other("the path has no parent directory"))
    })
}

/// Waits until every cluster and node is ready, as the leads see it.
fn wait_ready(lab: &Lab, manifest: &Manifest, within: Duration) -> Result<(), LabError> {
    let start = Instant::now();
    loop {
        let missing = match missing(lab, manifest) {
            Ok(None) => return Ok(()),
            Ok(Some(missing)) => missing,
            Err(error) => error.to_string(),
        };
        if start.elapsed() > within {
            return Err(LabError::NotReady {
                id: lab.id.clone(),
                seconds: within.as_secs(),
                missing,
                logs: status::last_words(lab, manifest),
            });
        }
        interrupt::sleep(Duration::from_millis(100))?;
    }
}

/// Describes the parts that are not ready yet.
fn missing(lab: &Lab, manifest: &Manifest) -> Result<Option<String>, LabError> {
    let answer = mesh::ask(lab, manifest, &["get", "nodes", "-o", "json"])?;
    let answer: Value = serde_json::from_str(&answer).map_err(|source| LabError::Manifest {
        path: "weft get nodes -o json".into(),
        source,
    })?;
    let nodes = answer["items"].as_array().map_or(&[][..], Vec::as_slice);
    let wanted: usize = manifest
        .spec
        .sites
        .iter()
        .map(|site| usize::from(site.nodes))
        .sum();
    let ready = nodes.iter().filter(|node| node["ready"] == true).count();
    Ok((ready < wanted).then(|| format!("{ready} of {wanted} nodes are ready")))
}

/// Starts those programs of the machines that are not running.
pub(crate) fn restart(lab: &Lab, machines: &[String]) -> Result<(), LabError> {
    let manifest = lab.manifest()?;
    let running = process::of_lab(lab);
    for machine in machines {
        let mut known = manifest
            .programs
            .iter()
            .filter(|program| program.machine == *machine)
            .peekable();
        if known.peek().is_none() {
            let programs = manifest.programs.iter();
            let mut names: Vec<_> = programs.map(|it| it.machine.as_str()).collect();
            names.dedup();
            return Err(LabError::NoMachine {
                id: lab.id.clone(),
                name: machine.clone(),
                known: names.join(", "),
            });
        }
        for program in known {
            let runs =
                |found: &LabProcess| found.machine == *machine && found.runs(&program.command);
            if !running.iter().any(runs) {
                mesh::start(lab, &manifest, program)?;
            }
        }
    }
    Ok(())
}
