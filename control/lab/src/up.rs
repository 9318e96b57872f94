//! Creates a lab, starts its programs and waits until the mesh is ready.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
    process::Child,
    time::{Duration, Instant},
};

use nix::{
    mount::{MsFlags, mount},
    sys::{
        stat::{Mode, umask},
        statfs::{OVERLAYFS_SUPER_MAGIC, statfs},
    },
};
use serde_json::Value;

use crate::{
    access, down,
    error::LabError,
    folder::{DATA, HOST_NETNS, Lab, Manifest},
    gateway::Forwarded,
    interrupt, machines, mesh,
    process::{self, LabProcess, OWN_NETNS},
    process_id,
    spec::{Layout, Spec},
    status,
    tool::Tool,
};

/// The default timeout. It ends only a lab that hangs: one whose programs fail ends sooner.
const READY_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// A program may time out while a slow machine starts all others, so it is restarted as a service manager would.
const MAX_STARTS: u8 = 3;
const DEFAULT_LEASE_S: u64 = 3;
/// A start that takes this long shows a machine on which agents may never renew the default lease in time.
const SLOW_START: Duration = Duration::from_secs(30);
const SLOW_LEASE: &str = "60s";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct Options {
    pub(crate) spec: Spec,
    pub(crate) binaries: PathBuf,
    /// The PID of the lab's owner; by default this process.
    pub(crate) owner: Option<i32>,
    /// `None` chooses by the speed of the machine.
    pub(crate) lease_s: Option<u64>,
    pub(crate) timeout: Option<Duration>,
    pub(crate) is_isolated: bool,
}

/// Returns a ready lab, or removes the parts that it has made.
pub(crate) fn create(options: Options) -> Result<Lab, LabError> {
    mesh::check_binaries(&options.binaries)?;
    if options.spec.layout == Layout::Internet || options.spec.has_internet {
        Tool::NFT.check()?;
    }
    // The user behind sudo and the instances' users must be able to enter the folders.
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
    for lab in Lab::all()?.iter().filter(|lab| !lab.dir.exists()) {
        if let Err(error) = down::one(lab) {
            tracing::warn!(lab = lab.id, %error, "failed to remove the data of a lab from before the reboot");
        }
    }
    let own = i32::try_from(std::process::id()).ok();
    let mut manifest = Manifest {
        spec: options.spec.clone(),
        owner: options.owner.or(own).and_then(process_id::of),
        binaries: options.binaries.clone(),
        programs: Vec::new(),
        cuts: Vec::new(),
        host: process::netns_of(Path::new(OWN_NETNS)).filter(|_| !options.is_isolated),
    };
    let lab = Lab::create(&manifest)?;
    let lease_s = options.lease_s.unwrap_or(DEFAULT_LEASE_S);
    let made =
        make(&lab, &mut manifest, lease_s).and_then(|()| start(&lab, &mut manifest, &options));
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
    mount_new("bpf", &lab.folder("bpf")?, "mode=0700")?;
    make_data_folder(lab)?;
    manifest.programs = mesh::prepare(lab, manifest, lease_s)?;
    if manifest.host.is_some() {
        let (file, none) = (lab.path(HOST_NETNS), None::<&str>);
        fs::write(&file, "").map_err(LabError::file(&file))?;
        mount(Some(OWN_NETNS), &file, none, MsFlags::MS_BIND, none)
            .map_err(LabError::system("mount the host's network namespace"))?;
        access::grant_to_sudo_user(lab)?;
    }
    lab.write(manifest)
}

/// A container's writable layer cannot lie on overlayfs, which is the root of most containers and live systems.
fn make_data_folder(lab: &Lab) -> Result<(), LabError> {
    fs::create_dir_all(&lab.data).map_err(LabError::file(&lab.data))?;
    if statfs(&lab.data).is_ok_and(|it| it.filesystem_type() == OVERLAYFS_SUPER_MAGIC) {
        eprintln!(
            "note: {DATA} is on overlayfs, so the lab keeps its images and volumes in memory; mount a disk there to avoid that"
        );
        mount_new("tmpfs", &lab.data, "mode=0755")?;
    }
    Ok(())
}

fn mount_new(kind: &str, dir: &Path, options: &str) -> Result<(), LabError> {
    let action = format!("mount a {kind} file system on {}", dir.display());
    mount(Some(kind), dir, Some(kind), MsFlags::empty(), Some(options))
        .map_err(LabError::system(action))
}

/// The folder that this program is in.
pub(crate) fn own_folder() -> Result<PathBuf, LabError> {
    let own = env::current_exe().map_err(LabError::file("/proc/self/exe"))?;
    own.parent().map(ToOwned::to_owned).ok_or_else(|| {
        LabError::file(own.clone())(io::Error::other("the path has no parent directory"))
    })
}

/// Starts the programs and waits until every node is ready, as the leads see it.
fn start(lab: &Lab, manifest: &mut Manifest, options: &Options) -> Result<(), LabError> {
    let within = options.timeout.unwrap_or(READY_TIMEOUT);
    let mut has_default_lease = options.lease_s.is_none();
    let mut running: Vec<(Option<Child>, u8)> = Vec::new();
    running.resize_with(manifest.programs.len(), Default::default);
    let start = Instant::now();
    loop {
        if has_default_lease && start.elapsed() > SLOW_START {
            has_default_lease = false;
            eprintln!("note: this machine is slow, so the lab continues with --lease {SLOW_LEASE}");
            for (program, (child, starts)) in manifest.programs.iter_mut().zip(&mut running) {
                if let Some(at) = program.command.iter().position(|it| it == "--lease") {
                    SLOW_LEASE.clone_into(&mut program.command[at + 1]);
                    let stopped = child
                        .take()
                        .map(|mut it| it.kill().and_then(|()| it.wait()));
                    stopped
                        .transpose()
                        .map_err(LabError::failed("failed to stop a lead"))?;
                    *starts = 0;
                }
            }
            lab.write(manifest)?;
        }
        for (program, (child, starts)) in manifest.programs.iter().zip(&mut running) {
            if child
                .as_mut()
                .is_some_and(|it| matches!(it.try_wait(), Ok(None)))
            {
                continue;
            }
            if *starts == MAX_STARTS {
                return Err(LabError::Exited {
                    machine: program.machine.clone(),
                    kind: status::kind(&program.command),
                    logs: status::last_words(lab, manifest),
                });
            }
            *child = Some(mesh::start(lab, manifest, program)?);
            *starts += 1;
        }
        let asked = Instant::now();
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
        // Asking must not take a slow machine's CPU from the programs.
        interrupt::sleep(asked.elapsed().clamp(POLL_INTERVAL, 10 * POLL_INTERVAL))?;
    }
}

/// Describes the parts that are not ready yet.
fn missing(lab: &Lab, manifest: &Manifest) -> Result<Option<String>, LabError> {
    if manifest.host.is_some() && Forwarded::read(lab).is_none() {
        return Ok(Some("the gateway has not started".to_owned()));
    }
    let ask = |args: &[&str]| {
        let answer = mesh::ask(lab, manifest, args)?;
        serde_json::from_str::<Value>(&answer).map_err(|source| LabError::Manifest {
            path: format!("weft {}", args.join(" ")).into(),
            source,
        })
    };
    let answer = ask(&["get", "nodes", "-o", "json"])?;
    let nodes = answer["items"].as_array().map_or(&[][..], Vec::as_slice);
    let wanted: usize = manifest
        .spec
        .sites
        .iter()
        .map(|site| usize::from(site.nodes))
        .sum();
    let ready = nodes.iter().filter(|node| node["ready"] == true).count();
    if ready < wanted {
        return Ok(Some(format!("{ready} of {wanted} nodes are ready")));
    }
    let is_new = ask(&["status", "-o", "json"])?["level"] == 0;
    Ok(is_new.then(|| "the leads have not agreed on a feature level".to_owned()))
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
