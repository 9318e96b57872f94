//! The command line.

use std::{
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    path::PathBuf,
};

use anyhow::Context;
use clap::{Args, Parser, Subcommand, ValueEnum, builder::RangedI64ValueParser};
use netmanager_api::{cni::DEFAULT_SOCKET, dial::HostPort};
use tokio::runtime;

use crate::{
    daemon::{self, Settings, TraversalSettings, TunnelSettings},
    datapath::{HookMode, Sizes, hand_back, remove_pins},
    enrol::Enrolment,
    follow::Agent,
    guard,
    install::{Chainer, Install, unchain},
    links::Links,
    paths::{self, candidates::Advertised},
    ready,
    store::{Store, StoreError},
    tunnel,
    wireguard::{Kind, Tunnels, WireGuard},
};

/// Weft's node daemon: configures this node's eBPF data path, WireGuard tunnel and routes.
#[derive(Debug, Parser)]
#[command(name = "weft-netmanager", version)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Runs the node's daemon.
    Run(Box<Run>),
    /// Runs a userspace tunnel; started by `run`, and outlives it.
    Tunnel(tunnel::Options),
    /// Finds direct paths to peers and relays the others; started by `run`, and outlives it.
    Paths(paths::Options),
    /// Starts userspace tunnels for a NetManager that runs in another container.
    Tunnels(tunnel::KeeperOptions),
    /// Checks that the kernel and the caller's capabilities suffice for `run`, and warns of what a host's instances would lack; changes nothing.
    Check,
    /// Exits with 0 if the running daemon can attach new pods, and else prints the reason; for readiness probes.
    Ready(Ready),
    /// Blocks mesh traffic from leaving by a default route until `run` starts; use it early in boot.
    Guard(Guard),
    /// Removes the devices, routes and eBPF objects that `run` created; the node leaves the mesh.
    Remove(Remove),
    /// Prepares the node for the previous release: run it after this version was stopped, then start the previous one.
    Downgrade(Downgrade),
}

#[derive(Debug, Args)]
struct Run {
    /// The node's name within its cluster.
    #[arg(long)]
    node: String,
    /// Address on which the agent listens for nodes (HOST:PORT).
    #[arg(long, requires = "credentials", required_unless_present = "table")]
    agent: Option<String>,
    /// Directory with tls.crt, tls.key and ca.crt.
    #[arg(long)]
    credentials: Option<PathBuf>,
    /// Obtain and renew the certificate at the agent's enrolment address (HOST:PORT). For Kubernetes nodes.
    #[arg(long, value_name = "HOST:PORT", requires_all = ["credentials", "token", "authority"])]
    enrol: Option<String>,
    /// The token of the pod's ServiceAccount, for audience weft.
    #[arg(long, value_name = "FILE")]
    token: Option<PathBuf>,
    /// The mesh's ca.crt, used to verify the agent.
    #[arg(long, value_name = "FILE")]
    authority: Option<PathBuf>,
    /// Read the node's table (VIPs, backends, peers) from this file instead of from an agent.
    #[arg(long, conflicts_with = "agent")]
    table: Option<PathBuf>,
    /// State directory: last service table, pod attachments, tunnel key.
    #[arg(long, default_value = "/var/lib/weft/node")]
    state: PathBuf,
    /// Unix socket on which the NetManager serves the CNI plugin.
    #[arg(long, default_value = DEFAULT_SOCKET)]
    socket: PathBuf,
    /// Directory for pinned eBPF objects; a BPF file system is mounted there if there is none.
    #[arg(long, default_value = "/sys/fs/bpf/weft")]
    bpffs: PathBuf,
    /// UDP port of the tunnel; --renew-tunnel also uses the next port. 0 picks free ports.
    #[arg(long, default_value_t = 27_460)]
    tunnel_port: u16,
    /// Name of the tunnel device, unique on this file system.
    #[arg(long, default_value = "weft-tunnel")]
    tunnel_device: String,
    /// WireGuard implementation. After a restart with another one, the tunnel is renewed without loss.
    #[arg(long, value_enum, default_value_t = Implementation::Auto)]
    wireguard: Implementation,
    /// Socket of `weft-netmanager tunnels`, which starts userspace tunnels so that they outlive this container.
    #[arg(long, value_name = "SOCKET")]
    tunnels: Option<PathBuf>,
    /// Renew the tunnel: create a new device, key and port, and remove the old ones once idle. This is automatic for a
    /// userspace tunnel of another version.
    #[arg(long)]
    renew_tunnel: bool,
    /// Address by which other nodes reach this one, best first; else those of the default route's link.
    #[arg(long)]
    underlay: Vec<IpAddr>,
    /// A public address that leads to the tunnel, such as a forwarded port; --renew-tunnel also uses the next port. Needed
    /// only if the node cannot learn it from a relay.
    #[arg(long, value_name = "IP[:PORT]", requires = "credentials")]
    advertise: Vec<Advertised>,
    /// An extra relay for traffic to nodes that cannot be reached directly, besides the agent's relays.
    #[arg(long, value_name = "HOST:PORT", requires = "credentials")]
    relay: Vec<HostPort>,
    #[command(flatten)]
    install: CniFolders,
    /// At startup, remove the CNI plugin from the configurations in this host directory; for use with Multus.
    #[arg(long, value_name = "DIR", conflicts_with = "cni_conf")]
    cni_unchain: Option<PathBuf>,
    /// Serve Prometheus metrics on this address (IP:PORT).
    #[arg(long)]
    metrics: Option<SocketAddr>,
    /// Name of the host's own mesh interface.
    #[arg(long, default_value = "weft-node")]
    endpoint_device: String,
    /// Kernel hook to which the eBPF programs attach; detected by default.
    #[arg(long)]
    hook: Option<Hook>,
    /// TCP connections that a pod may have, and half as many UDP flows; 0 is no limit.
    #[arg(long, default_value_t = 16_384)]
    flows_per_endpoint: u32,
    /// Maximum number of endpoints: pods and the node's own.
    #[arg(long, default_value_t = 1_024, value_parser = size(16..=65_536))]
    endpoints: u32,
    /// Maximum number of TCP flow entries, two per connection; UDP and ICMP echo get half as many.
    #[arg(long, default_value_t = 131_072, value_parser = size(1_024..=16_777_216))]
    flows: u32,
    /// Maximum number of backends, including those that died in the last two minutes.
    #[arg(long, default_value_t = 16_384, value_parser = size(64..=4_194_304))]
    backends: u32,
    /// Maximum number of load-balancing slots: a backend has one per policy (two during a change), a sticky VIP has 16,381.
    #[arg(long, default_value_t = 262_144, value_parser = size(1_024..=67_108_864))]
    slots: u32,
    /// Maximum number of VIP entries: one per address, and one per declared port of each address.
    #[arg(long, default_value_t = 16_384, value_parser = size(64..=4_194_304))]
    vips: u32,
    /// Maximum number of path MTU entries: one per peer whose path MTU is below the tunnel's, and one per IPv4 block of
    /// such a peer.
    #[arg(long, default_value_t = 16_384, value_parser = size(1..=1_048_576))]
    paths: u32,
    /// Has no effect; accepted so that existing command lines work.
    #[arg(long, hide = true)]
    splice_cgroup: Option<PathBuf>,
}

/// The host's folders for CNI, where the NetManager runs in a container and installs the plugin itself.
#[derive(Debug, Args)]
struct CniFolders {
    /// Copy the CNI plugin into this directory of the host (/opt/cni/bin).
    #[arg(long, value_name = "DIR")]
    cni_bin: Option<PathBuf>,
    /// Append the plugin to the first configuration in this host folder (/etc/cni/net.d), which must be a *.conflist.
    #[arg(long, value_name = "DIR", requires = "cni_bin")]
    cni_conf: Option<PathBuf>,
    /// The CNI plugin binary to copy to --cni-bin.
    #[arg(long, value_name = "FILE", default_value = "/bin/weft-cni")]
    cni_plugin: PathBuf,
}

impl CniFolders {
    fn install(self) -> Option<Install> {
        Some(Install {
            plugin: self.cni_plugin,
            bin: self.cni_bin?,
            conf: self.cni_conf,
        })
    }
}

/// A map's size, which must be in `range`.
fn size(range: RangeInclusive<i64>) -> RangedI64ValueParser<u32> {
    RangedI64ValueParser::new().range(range)
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Hook {
    /// TCX links (Linux 6.6 and later).
    Tcx,
    /// Classifiers of the clsact qdisc.
    Clsact,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Implementation {
    /// The kernel's if it has one, else userspace.
    Auto,
    /// The kernel's; fails if it has none.
    Kernel,
    /// The process `weft-netmanager tunnel`.
    Userspace,
}

impl Implementation {
    fn kind(self) -> Option<Kind> {
        match self {
            Self::Auto => None,
            Self::Kernel => Some(Kind::Kernel),
            Self::Userspace => Some(Kind::Userspace),
        }
    }
}

#[derive(Debug, Args)]
struct Ready {
    /// The CNI socket, as given to `run`.
    #[arg(long, default_value = DEFAULT_SOCKET)]
    socket: PathBuf,
}

#[derive(Debug, Args)]
struct Guard {
    /// State directory, as given to `run`.
    #[arg(long, default_value = "/var/lib/weft/node")]
    state: PathBuf,
}

impl Guard {
    async fn execute(&self) -> anyhow::Result<()> {
        match Store::open(&self.state) {
            Ok(store) => Ok(guard::raise(&store, &Links::connect()?).await?),
            Err(StoreError::InUse { .. }) => {
                tracing::info!(
                    "nothing to restore: a running NetManager maintains the routes that keep mesh traffic off the default route"
                );
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }
}

#[derive(Debug, Args)]
struct Remove {
    /// State directory, as given to `run`; it is kept, with its address allocations.
    #[arg(long, default_value = "/var/lib/weft/node")]
    state: PathBuf,
    /// Name of the tunnel device, as given to `run`.
    #[arg(long, default_value = "weft-tunnel")]
    tunnel_device: String,
    /// Directory for pinned eBPF objects, as given to `run`.
    #[arg(long, default_value = "/sys/fs/bpf/weft")]
    bpffs: PathBuf,
    /// Name of the host's own mesh interface, as given to `run`.
    #[arg(long, default_value = "weft-node")]
    endpoint_device: String,
    /// Socket of `weft-netmanager tunnels`, as given to `run`.
    #[arg(long, value_name = "SOCKET")]
    tunnels: Option<PathBuf>,
    #[command(flatten)]
    install: CniFolders,
    /// Has no effect: the plugin always stays in --cni-bin, where it then does nothing.
    #[arg(long = "keep-plugin")]
    _keep_plugin: bool,
}

#[derive(Debug, Args)]
struct Downgrade {
    /// State directory, as given to `run`.
    #[arg(long, default_value = "/var/lib/weft/node")]
    state: PathBuf,
    /// Directory for pinned eBPF objects, as given to `run`.
    #[arg(long, default_value = "/sys/fs/bpf/weft")]
    bpffs: PathBuf,
}

impl Downgrade {
    fn execute(&self) -> anyhow::Result<()> {
        let _lock = Store::open(&self.state)?;
        let stopped = current_thread()?.block_on(paths::process::stop(&self.state));
        stopped.context("failed to stop the path manager (NAT traversal process)")?;
        Ok(hand_back(&self.bpffs)?)
    }
}

impl Cli {
    /// Runs the subcommand.
    ///
    /// # Errors
    /// When the subcommand fails.
    pub fn execute(self) -> anyhow::Result<()> {
        match self.command {
            Command::Run(options) => {
                // A refusal precedes all changes to the node.
                if let Some(kind) = options.wireguard.kind() {
                    Kind::select(Some(kind))?;
                }
                if options.splice_cgroup.is_some() {
                    tracing::warn!(
                        "--splice-cgroup does nothing and can be removed: socket splicing is no longer supported"
                    );
                }
                if let Some(Err(error)) = options.cni_unchain.as_deref().map(unchain) {
                    tracing::warn!(
                        %error,
                        help = "remove its entry from the *.conflist in --cni-conf (chart value node.cniConf) yourself",
                        "weft-cni may still be in the node's CNI configuration"
                    );
                }
                let settings = options.settings();
                current_thread()?.block_on(daemon::run(settings))?;
                Ok(())
            }
            Command::Tunnel(options) => Ok(tunnel::run(&options)?),
            Command::Paths(options) => Ok(paths::run(&options)?),
            Command::Tunnels(options) => Ok(tunnel::keep(&options)?),
            Command::Check => crate::check::run(),
            Command::Ready(options) => Ok(ready::probe(&options.socket)?),
            Command::Guard(options) => current_thread()?.block_on(options.execute()),
            Command::Downgrade(options) => options.execute(),
            Command::Remove(options) => current_thread()?.block_on(options.execute()),
        }
    }

    /// The log filter when `RUST_LOG` is unset.
    #[must_use]
    pub fn default_log(&self) -> &'static str {
        match self.command {
            Command::Tunnel(_) => tunnel::LOG,
            _ => "info",
        }
    }
}

/// One thread is enough: the daemon mostly waits, and threads cost memory on every node.
fn current_thread() -> anyhow::Result<runtime::Runtime> {
    netmanager_api::beat::align();
    runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("failed to start the NetManager's async runtime")
}

impl Remove {
    /// Goes on after an error and reports the first.
    async fn execute(self) -> anyhow::Result<()> {
        let store = Store::open(&self.state)?;
        let settings = TunnelSettings {
            device: self.tunnel_device,
            port: 0,
            kind: None,
            is_renewed: false,
            keeper: self.tunnels,
        };
        let stopped = paths::process::stop(&self.state).await;
        let mut tunnel = Ok(());
        for generation in 0..2 {
            let place = settings.place(generation, &self.state, tunnel::mtu_over(1_500));
            if !place.state.exists() {
                continue;
            }
            let removed = match WireGuard::open(place) {
                Ok(mut device) => device.remove().await,
                Err(error) => Err(error),
            };
            tunnel = tunnel.and(removed);
        }
        let (installed, forgotten) = match self.install.install() {
            Some(install) => (install.remove(), Chainer::forget(&store)),
            None => (Ok(()), Ok(())),
        };
        let links = Links::connect()?;
        let node = links.remove_node(&self.endpoint_device).await;
        let pods = links.remove_links(&daemon::attached(&store)?).await;
        guard::keep(&store, &[])?;
        remove_pins(&self.bpffs)?;
        node?;
        pods?;
        installed?;
        forgotten?;
        stopped.context("failed to stop the path manager (NAT traversal process)")?;
        Ok(tunnel?)
    }
}

impl Run {
    fn settings(self) -> Settings {
        let traversal = TraversalSettings {
            credentials: self.credentials.clone(),
            advertised: self.advertise,
            relays: self.relay.iter().map(ToString::to_string).collect(),
        };
        let agent = self
            .agent
            .zip(self.credentials)
            .map(|(address, credentials)| Agent {
                address,
                redirect: netmanager_api::cni::agent_file(&self.socket),
                node: self.node.clone(),
                credentials,
            });
        let enrolment = self.enrol.zip(self.token).zip(self.authority);
        let enrolment = enrolment.map(|((address, token), authority)| Enrolment {
            address,
            token,
            authority,
        });
        let gate = format!("{}p", self.endpoint_device);
        Settings {
            node: self.node,
            agent,
            enrolment,
            table: self.table,
            state: self.state,
            socket: self.socket,
            bpffs: self.bpffs,
            hook: self.hook.map(|hook| match hook {
                Hook::Tcx => HookMode::Tcx,
                Hook::Clsact => HookMode::Clsact,
            }),
            sizes: Sizes {
                endpoints: self.endpoints,
                backends: self.backends,
                slots: self.slots,
                vips: self.vips,
                flows: self.flows,
                paths: self.paths,
            },
            quota: self.flows_per_endpoint,
            endpoint_names: (self.endpoint_device, gate),
            tunnel: TunnelSettings {
                device: self.tunnel_device,
                port: self.tunnel_port,
                kind: self.wireguard.kind(),
                is_renewed: self.renew_tunnel,
                keeper: self.tunnels,
            },
            traversal,
            underlay: self.underlay,
            install: self.install.install(),
            metrics: self.metrics,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent_and_needs_somebody_to_follow() {
        Cli::command().debug_assert();
        let parse = |line: &str| Cli::try_parse_from(line.split(' '));
        assert!(parse("weft-netmanager run --node n1 --table t.json").is_ok());
        assert!(parse("weft-netmanager run --node n1 --agent a:1 --credentials d").is_ok());
        assert!(parse("weft-netmanager run --node n1 --agent a:1").is_err());
        assert!(parse("weft-netmanager run --node n1").is_err());
    }

    #[test]
    fn a_map_size_out_of_range_is_refused_by_its_option() {
        for (option, bad) in [
            ("--vips", "63"),
            ("--slots", "67108865"),
            ("--backends", "-1"),
            ("--flows", "1023"),
            ("--endpoints", "x"),
        ] {
            let line = format!("weft-netmanager run --node n1 --table t.json {option}={bad}");
            let error = Cli::try_parse_from(line.split(' '))
                .unwrap_err()
                .to_string();
            assert!(error.contains(option) && error.contains(bad), "{error}");
        }
    }
}
