//! The `weft lab` subcommands.

use std::{
    env, fs, io,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use clap::{Args, Subcommand};
use nix::mount::{MsFlags, mount};
use serde_json::{Value, json};

use crate::{
    attach,
    down::{self, TeardownScope},
    enter,
    error::LabError,
    faults::{self, Traffic},
    folder::{Lab, Manifest, ids},
    hello, machines, mesh,
    process::{self, LabProcess},
    spec::Spec,
    status::{self, Format},
    tool::Tool,
    topology, wan,
};

/// A whole mesh on this machine, in network namespaces.
#[derive(Debug, Subcommand)]
pub enum LabCommand {
    /// Makes a lab of three clusters or from a topology file, starts the product in it and waits until all of it is ready.
    Up(Up),
    /// Lists the labs.
    List,
    /// The networks and cuts of a lab, and its processes with their memory.
    Status {
        /// Selects the lab.
        #[command(flatten)]
        lab: LabSelector,
        /// One JSON object.
        #[arg(long)]
        json: bool,
    },
    /// Runs a command on a machine or in a pod of a lab.
    Exec {
        /// Selects the lab.
        #[command(flatten)]
        lab: LabSelector,
        /// The machine (`edge-1`, `lead-a`, `router-fog`), an attached pod, or an instance
        /// (`namespace/application/service/number`).
        name: String,
        /// The command and its arguments; a shell when it is left out.
        #[arg(last = true)]
        command: Vec<String>,
    },
    /// Attaches a standalone pod to a node through the CNI plugin.
    Attach {
        /// Selects the lab.
        #[command(flatten)]
        lab: LabSelector,
        /// The node.
        #[arg(long)]
        node: String,
        /// The pod's name, for `exec`.
        #[arg(long)]
        name: String,
    },
    /// Kills the processes on machines with SIGKILL.
    Kill {
        /// Selects the lab.
        #[command(flatten)]
        lab: LabSelector,
        /// The machines.
        #[arg(required = true)]
        machines: Vec<String>,
        /// Only processes with this word in their command line.
        #[arg(long)]
        only: Option<String>,
    },
    /// Restarts the stopped programs of machines.
    Start {
        /// Selects the lab.
        #[command(flatten)]
        lab: LabSelector,
        /// The machines.
        #[arg(required = true)]
        machines: Vec<String>,
    },
    /// Drops the packets between a site and all others, or between two sites.
    Cut {
        /// Selects the lab.
        #[command(flatten)]
        lab: LabSelector,
        /// The site.
        site: String,
        /// The other site; all others when it is left out.
        other: Option<String>,
        /// Drop only UDP.
        #[arg(long)]
        udp: bool,
    },
    /// Removes all cuts, those of a site, or that between two sites.
    Heal {
        /// Selects the lab.
        #[command(flatten)]
        lab: LabSelector,
        /// The site; all sites when it is left out.
        site: Option<String>,
        /// The other site.
        other: Option<String>,
    },
    /// Makes a site's NAT or firewall forget its connections.
    Flush {
        /// Selects the lab.
        #[command(flatten)]
        lab: LabSelector,
        /// The site.
        site: String,
    },
    /// Gives a site's nodes other public addresses.
    Renumber {
        /// Selects the lab.
        #[command(flatten)]
        lab: LabSelector,
        /// The site.
        site: String,
    },
    /// Removes a lab completely, and every lab whose owner process has died.
    Down {
        /// The lab; defaults to the dead labs, or else the only one.
        #[arg(long)]
        lab: Option<String>,
        /// Every lab.
        #[arg(long, conflicts_with = "lab")]
        all: bool,
    },
    /// Serves a one-line web page with the server's address, for a first goal file.
    Hello {
        /// The TCP port to listen on.
        #[arg(long, default_value_t = 8080)]
        port: u16,
    },
    /// The WAN's forwarder, started by `up`.
    #[command(hide = true)]
    Wan {
        /// Selects the lab.
        #[command(flatten)]
        lab: LabSelector,
    },
}

/// Selects the lab.
#[derive(Clone, Debug, Args)]
pub struct LabSelector {
    /// The lab's ID; may be left out when one is up.
    #[arg(long, env = process::MARK)]
    lab: Option<String>,
}

fn lease(text: &str) -> Result<u64, String> {
    match control_core::goal::time::seconds(text).map_err(|error| error.to_string())? {
        seconds @ 1..=600 => Ok(seconds),
        _ => Err("use 1 to 600 seconds".to_owned()),
    }
}

/// The options of a new lab.
#[derive(Clone, Debug, Args)]
pub struct Up {
    /// The topology file: clusters, their networks and the delays between them (docs/lab.md).
    #[arg(short, long)]
    file: Option<PathBuf>,
    /// The one-way delay between two sites, for instance `cloud-edge=15ms`.
    #[arg(long = "delay")]
    delays: Vec<String>,
    /// Time that a cluster may be silent before its instances are placed elsewhere, seconds.
    #[arg(long, default_value_t = 3, value_parser = lease)]
    lease: u64,
    /// The owner process; the lab counts as dead once it exits.
    #[arg(long)]
    owner: Option<i32>,
    /// The folder of the product's binaries; that of `weft` itself when it is left out.
    #[arg(long)]
    binaries: Option<PathBuf>,
    /// The timeout for the lab to become ready, seconds.
    #[arg(long, default_value_t = 60, value_parser = control_core::goal::time::seconds)]
    within: u64,
    /// One JSON object.
    #[arg(long)]
    json: bool,
}

impl LabCommand {
    /// Runs the command and prints to standard output.
    ///
    /// # Errors
    /// If the caller is not root, a lab, machine or program is missing, or the system refuses.
    pub fn run(self) -> Result<(), LabError> {
        if !nix::unistd::geteuid().is_root() && !matches!(self, Self::Hello { .. }) {
            return Err(LabError::NotRoot);
        }
        match self {
            Self::Up(up) => up.run(),
            Self::List => list(),
            Self::Status { lab, json: true } => status::show(&lab.find()?, Format::Json),
            Self::Status { lab, json: false } => status::show(&lab.find()?, Format::Table),
            Self::Exec { lab, name, command } => enter::exec(&lab.find()?, &name, &command),
            Self::Attach { lab, node, name } => attach::attach(&lab.find()?, &node, &name),
            Self::Kill {
                lab,
                machines,
                only,
            } => down::kill_on(&lab.find()?, &machines, only.as_deref()),
            Self::Start { lab, machines } => start(&lab.find()?, &machines),
            Self::Cut {
                lab,
                site,
                other,
                udp,
            } => {
                let sites: Vec<_> = [site].into_iter().chain(other).collect();
                let traffic = if udp { Traffic::Udp } else { Traffic::All };
                status::show_cuts(&faults::cut(&lab.find()?, &sites, traffic)?)
            }
            Self::Heal { lab, site, other } => {
                let sites: Vec<_> = site.into_iter().chain(other).collect();
                status::show_cuts(&faults::heal(&lab.find()?, &sites)?)
            }
            Self::Flush { lab, site } => faults::flush(&lab.find()?, &site)
                .map(|()| println!("the router of {site} has forgotten its connections")),
            Self::Renumber { lab, site } => faults::renumber(&lab.find()?, &site)
                .map(|new| println!("{site} is now at {}", status::public_addresses(&new))),
            Self::Down { lab: Some(id), .. } => down::down(TeardownScope::One(&id)),
            Self::Down { all: true, .. } => down::down(TeardownScope::All),
            Self::Down { .. } => down::down(TeardownScope::Only),
            Self::Hello { port } => hello::serve(port),
            Self::Wan { lab } => wan::run(&lab.find()?.id),
        }
    }
}

impl LabSelector {
    fn find(&self) -> Result<Lab, LabError> {
        Lab::find(self.lab.as_deref())
    }
}

impl Up {
    fn run(&self) -> Result<(), LabError> {
        let mut spec = match &self.file {
            Some(path) => topology::load(path)?,
            None => Spec::default(),
        };
        for delay in &self.delays {
            spec.set_delay(delay)?;
        }
        let binaries = match &self.binaries {
            Some(dir) => fs::canonicalize(dir).map_err(LabError::file(dir))?,
            None => own_folder()?,
        };
        mesh::check_binaries(&binaries)?;
        if self.file.is_some() {
            Tool::NFT.check()?;
        }
        let own = i32::try_from(std::process::id()).ok();
        let mut manifest = Manifest {
            spec,
            owner: self.owner.or(own).and_then(process::of),
            binaries,
            programs: Vec::new(),
            cuts: Vec::new(),
        };
        let lab = Lab::create(&manifest)?;
        let made = self.make(&lab, &mut manifest);
        if made.is_err() {
            // Report the original error.
            if let Err(error) = down::one(&lab) {
                tracing::warn!(lab = lab.id, %error, "failed to clean up");
            }
        }
        made
    }

    fn make(&self, lab: &Lab, manifest: &mut Manifest) -> Result<(), LabError> {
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
        manifest.programs = mesh::prepare(lab, manifest, self.lease)?;
        lab.write(manifest)?;
        for program in &manifest.programs {
            mesh::start(lab, manifest, program)?;
        }
        wait_ready(lab, manifest, Duration::from_secs(self.within))?;
        if self.owner.is_none() {
            lab.update(|manifest| {
                manifest.owner = None;
                Ok(())
            })?;
        }
        if self.json {
            println!("{}", json!({ "lab": lab.id, "dir": lab.dir }));
        } else {
            println!("{}", hello::first_steps(lab, &manifest.spec)?);
        }
        Ok(())
    }
}

/// The folder that this program is in.
fn own_folder() -> Result<PathBuf, LabError> {
    let own = env::current_exe().map_err(LabError::file("/proc/self/exe"))?;
    own.parent()
        .map(ToOwned::to_owned)
        .ok_or_else(|| LabError::file(own.clone())(io::Error::other("the program is in no folder")))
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
        thread::sleep(Duration::from_millis(100));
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

fn list() -> Result<(), LabError> {
    for lab in Lab::all()? {
        let state = if lab.is_dead() { "dead" } else { "up" };
        let processes = process::of_lab(&lab).len();
        println!("{}  {state}  {processes} processes", lab.id);
    }
    Ok(())
}

fn start(lab: &Lab, machines: &[String]) -> Result<(), LabError> {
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

/// The error for an ambiguous choice of lab.
pub(crate) fn ambiguous(labs: &[Lab]) -> LabError {
    LabError::WhichLab {
        count: labs.len(),
        ids: ids(labs),
    }
}
