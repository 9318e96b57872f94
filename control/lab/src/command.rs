//! The `weft lab` subcommands.

use std::{env, fs, path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use serde_json::json;

use crate::{
    attach,
    down::{self, TeardownScope},
    enter,
    error::LabError,
    faults,
    folder::{Lab, Traffic},
    gateway, hello,
    mock::Mock,
    process,
    scenario::Run,
    spec::{LineChange, Spec, Wait},
    status::{self, Format},
    topology,
    ui::UiFlags,
    up, wan,
};

/// A whole mesh on this machine, in network namespaces.
#[derive(Debug, Subcommand)]
pub enum LabCommand {
    /// Creates a lab of three clusters or from a topology file, starts Weft in it and waits until all nodes are ready.
    Up(Up),
    /// Runs a scenario file in a new lab and writes a report with plots; exits with 3 if a claim fails.
    Run(Run),
    /// Lists the labs.
    List(Output),
    /// Shows a lab's sites, lines, delays, network cuts and processes with their memory use.
    Status {
        /// Selects the lab.
        #[command(flatten)]
        lab: LabSelector,
        #[command(flatten)]
        output: Output,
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
    /// Opens a lab's web console in this host's browser, as the lab's admin.
    Ui {
        /// Selects the lab.
        #[command(flatten)]
        lab: LabSelector,
        #[command(flatten)]
        flags: UiFlags,
    },
    /// Attaches a standalone pod to a node through the CNI plugin.
    Attach {
        /// Selects the lab.
        #[command(flatten)]
        lab: LabSelector,
        /// The lab node to act on.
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
        /// The names of the lab machines to act on.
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
        /// The names of the lab machines to act on.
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
        /// Drop only UDP packets instead of all traffic.
        #[arg(long)]
        udp: bool,
    },
    /// Restores the traffic that `cut` drops: everywhere, for one site, or between two sites.
    Heal {
        /// Selects the lab.
        #[command(flatten)]
        lab: LabSelector,
        /// The site; all sites when it is left out.
        site: Option<String>,
        /// The other site.
        other: Option<String>,
    },
    /// Changes a site's line, which all of its traffic to and from other sites shares, and prints it.
    Line {
        /// Selects the lab.
        #[command(flatten)]
        lab: LabSelector,
        /// The site.
        site: String,
        #[command(flatten)]
        change: LineChange,
    },
    /// Changes the one-way delay between two sites.
    Delay {
        /// Selects the lab.
        #[command(flatten)]
        lab: LabSelector,
        /// The site.
        site: String,
        /// The other site.
        other: String,
        /// The delay in each direction, as in 15ms; the delays of the sites' lines add to it.
        #[arg(value_name = "LATENCY")]
        time: Wait,
    },
    /// Flushes the connection tracking table of a site's NAT or firewall.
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
        /// The lab's ID; by default that of `WEFT_LAB`, or else the labs whose owner has exited, or else the only lab.
        #[arg(long)]
        lab: Option<String>,
        /// Remove all labs.
        #[arg(long, conflicts_with = "lab")]
        all: bool,
    },
    /// Serves a one-line web page with the server's address, for a first goal file.
    Hello {
        /// The TCP port to listen on.
        #[arg(long, default_value_t = 8080)]
        port: u16,
    },
    /// Serves a synthetic microservice for scenarios, with a service time and calls to other services.
    Mock(Mock),
    /// The gateway to the host, started by `up`.
    #[command(hide = true)]
    Gateway {
        /// Selects the lab.
        #[command(flatten)]
        lab: LabSelector,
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
    /// The lab's ID; optional if only one lab is running.
    #[arg(long, env = process::MARK)]
    lab: Option<String>,
}

/// Selects the output format.
#[derive(Clone, Debug, Args)]
pub struct Output {
    /// The output format.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Format,
    /// The earlier spelling of `-o json`.
    #[arg(long, hide = true)]
    json: bool,
}

impl Output {
    fn format(&self) -> Format {
        if self.json { Format::Json } else { self.output }
    }
}

fn lease(text: &str) -> Result<u64, String> {
    match control_model::goal::time::seconds(text).map_err(|error| error.to_string())? {
        seconds @ 1..=600 => Ok(seconds),
        _ => Err("use 1s to 10m".to_owned()),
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
    /// Time that a cluster may be silent before its instances are placed elsewhere, as in 30s; by default 3s, or 60s
    /// if the lab takes over 30s to start.
    #[arg(long, value_name = "TIME", value_parser = lease)]
    lease: Option<u64>,
    /// The PID of an owner process; once it exits, any `weft lab down` removes the lab.
    #[arg(long)]
    owner: Option<i32>,
    /// The folder of Weft's binaries; by default that of this program.
    #[arg(long)]
    binaries: Option<PathBuf>,
    /// The timeout for the lab to become ready, as in 90s; by default 15m, unless a program keeps exiting.
    #[arg(long,  value_name = "TIME", value_parser = control_model::goal::time::seconds)]
    timeout: Option<u64>,
    /// Let instances and machines reach what this host reaches, by TCP and UDP over IPv4.
    #[arg(long)]
    internet: bool,
    /// Open no port on this host and pull no image through it; each agent and worker keeps its own images.
    #[arg(long, env = "WEFT_LAB_ISOLATED", conflicts_with = "internet")]
    isolated: bool,
    /// The nodes' WireGuard; auto takes the kernel's if there is one.
    #[arg(long, default_value = "auto", value_parser = ["auto", "kernel", "userspace"])]
    wireguard: String,
    #[command(flatten)]
    output: Output,
}

impl LabCommand {
    /// Runs the command and prints to standard output.
    ///
    /// # Errors
    /// If the caller is not root, a lab, machine or program is missing, or the system refuses.
    pub fn run(self) -> Result<(), LabError> {
        let needs_root = !matches!(
            self,
            Self::Hello { .. }
                | Self::Ui { .. }
                | Self::Mock(_)
                | Self::Run(Run { dry_run: true, .. })
        );
        if needs_root && !nix::unistd::geteuid().is_root() {
            return Err(LabError::NotRoot);
        }
        match self {
            Self::Up(up) => up.run(),
            Self::Run(run) => run.run(),
            Self::List(output) => list(output.format()),
            Self::Status { lab, output } => status::show(&lab.find()?, output.format()),
            Self::Exec { lab, name, command } => enter::exec(&lab.find()?, &name, &command),
            Self::Ui { lab, flags } => flags.exec(&lab.find()?),
            Self::Attach { lab, node, name } => attach::attach(&lab.find()?, &node, &name),
            Self::Kill {
                lab,
                machines,
                only,
            } => down::kill_on(&lab.find()?, &machines, only.as_deref())
                .map(|count| println!("killed {count} processes")),
            Self::Start { lab, machines } => up::restart(&lab.find()?, &machines),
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
            Self::Line { lab, site, change } => {
                let line = faults::change_line(&lab.find()?, &site, &change)?;
                status::print(&[status::line_text(&site, &line)])
            }
            Self::Delay {
                lab,
                site,
                other,
                time,
            } => {
                let sites = [site, other];
                faults::change_delay(&lab.find()?, &sites, time.0)?;
                status::print(&[status::delay_text(&sites, time.0)])
            }
            Self::Flush { lab, site } => faults::flush(&lab.find()?, &site).map(|()| {
                println!("flushed the connection tracking table of the router of {site}")
            }),
            Self::Renumber { lab, site } => faults::renumber(&lab.find()?, &site).map(|new| {
                println!(
                    "the public addresses of {site} are now {}",
                    status::public_addresses(&new)
                )
            }),
            Self::Down { all: true, .. } => down::down(TeardownScope::All),
            // As an `env` of clap's, the variable would conflict with `--all`.
            Self::Down { lab, .. } => down::down(TeardownScope::of(
                lab.as_deref(),
                env::var(process::MARK).ok().as_deref(),
            )),
            Self::Hello { port } => hello::serve(port),
            Self::Mock(mock) => mock.serve(),
            Self::Gateway { lab } => gateway::run(&lab.find()?),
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
        spec.has_internet = self.internet;
        spec.wireguard = Some(self.wireguard.clone()).filter(|it| it != "auto");
        let binaries = match &self.binaries {
            Some(dir) => fs::canonicalize(dir).map_err(LabError::file(dir))?,
            None => up::own_folder()?,
        };
        let lab = up::create(up::Options {
            spec,
            binaries,
            owner: self.owner,
            lease_s: self.lease,
            timeout: self.timeout.map(Duration::from_secs),
            is_isolated: self.isolated,
        })?;
        if self.owner.is_none() {
            up::detach(&lab)?;
        }
        status::print(&[match self.output.format() {
            Format::Json => json!({ "lab": lab.id, "dir": lab.dir }).to_string(),
            Format::Table => hello::first_steps(&lab, &lab.manifest()?)?,
        }])
    }
}

fn list(format: Format) -> Result<(), LabError> {
    let mut items = Vec::new();
    for lab in Lab::all()? {
        let state = if lab.is_dead() { "dead" } else { "up" };
        let processes = process::of_lab(&lab).len();
        match format {
            Format::Table => println!("{}  {state}  {processes} processes", lab.id),
            Format::Json => {
                items.push(json!({ "lab": lab.id, "state": state, "processes": processes }))
            }
        }
    }
    if format == Format::Json {
        println!("{}", json!({ "items": items }));
    }
    Ok(())
}
