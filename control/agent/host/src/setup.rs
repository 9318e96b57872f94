//! Opens the driver's directories and starts the parts that all instances share.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use control_model::host::HostFacts;
use nix::fcntl::{Flock, FlockArg};
use tokio::sync::watch;
use weft_agent_driver::{Hosts, Statuses, lease};

use super::{
    network::{self, Network},
    shared::Shared,
};
use crate::{
    config::LocalConfig,
    container::host::ContainerHost,
    instance::{
        cni::Plugin,
        output::Recorder,
        pod::{Pod, sweep},
    },
    linux::{cgroup::Cgroups, signals},
    storage::volumes::VolumeStore,
};

pub(crate) mod adopt;

#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    #[error("failed to use the run directory {path}")]
    RunDir {
        /// `driver.local.run_dir`.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "failed to use the data directory {path}: set driver.local.data_dir to use another one"
    )]
    DataDir {
        /// `driver.local.data_dir`, or the one below `--state`.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The log recorder failed to start.
    #[error("failed to start the recorder of the instances' output")]
    Recorder(#[source] io::Error),
    /// Another agent works on the run directory.
    #[error("another agent uses the directory {path}: give each cluster its own")]
    Busy {
        /// `driver.local.run_dir` or `data_dir`.
        path: PathBuf,
    },
    /// The plugin is not there.
    #[error("driver.local.cni_plugin = {path} is not the weft-cni binary")]
    Plugin {
        /// `driver.local.cni_plugin`.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The agent's own network namespace cannot be named.
    #[error("failed to open the agent's network namespace")]
    Netns(#[source] io::Error),
    #[error("failed to start a node's network thread")]
    Network(#[source] io::Error),
}

/// The agent's paths that the driver needs.
#[derive(Clone, Debug)]
pub struct AgentPaths {
    /// The `weft` binary, which the driver runs for its helper processes.
    pub weft: PathBuf,
    /// The agent's state directory: private directories are there, unless `driver.local.data_dir` says otherwise.
    pub state: Option<PathBuf>,
}

#[derive(Debug)]
pub(crate) struct Opened {
    pub(crate) shared: Arc<Shared>,
    /// The run directory's and the data directory's.
    pub(crate) locks: [Flock<File>; 2],
    /// The pods that an earlier agent left.
    pub(crate) pods: Vec<Pod>,
}

pub(crate) fn open(config: &LocalConfig, paths: AgentPaths) -> Result<Opened, LocalError> {
    let run_dir = |source| LocalError::RunDir {
        path: config.run_dir.clone(),
        source,
    };
    // Instances have another working directory.
    let dir = std::path::absolute(&config.run_dir).map_err(run_dir)?;
    let pods = dir.join("pods");
    let lock = create_private_dir(&pods)
        .and_then(|()| lock(&dir))
        .map_err(run_dir)?;
    let lock = lock.ok_or_else(|| LocalError::Busy {
        path: config.run_dir.clone(),
    })?;
    let (data, data_lock) = data_dir(config, paths.state.as_deref())?;
    check_plugin(&config.cni_plugin)?;
    if let Err(error) = signals::catch_ignored() {
        tracing::warn!(%error, "failed to reset ignored signals: instances will ignore the same signals as this process");
    }
    sweep(&pods, &data).map_err(run_dir)?;
    let cgroups = Cgroups::find(Path::new("/sys/fs/cgroup"), &config.run_dir);
    let cgroups = Arc::new(cgroups);
    let recorder = Recorder::start(&paths.weft, &dir, cgroups.clone());
    let recorder = recorder.map_err(LocalError::Recorder)?;
    let data_dir = |source| LocalError::DataDir {
        path: data.clone(),
        source,
    };
    let hosts = watch::Sender::new(hosts(config));
    let shared = Arc::new(Shared {
        containers: ContainerHost::open(config, &data, hosts.clone()).map_err(data_dir)?,
        volumes: VolumeStore::open(&data).map_err(data_dir)?,
        nodes: nodes(config)?,
        networks: networks(config, &dir, &data, &hosts)?,
        cgroups,
        recorder,
        statuses: watch::Sender::new(Statuses::new()),
        hosts,
        lease: dir.join(lease::FILE),
        weft: paths.weft,
        egress: config.egress,
        frozen: Default::default(),
        exits: Default::default(),
        data: data.clone(),
        pods,
    });
    crate::pressure::watch(Arc::downgrade(&shared)).map_err(data_dir)?;
    adopt::adopt_jobs(&shared).map_err(data_dir)?;
    let pods = Pod::list(&shared.pods).map_err(run_dir)?;
    adopt::adopt_containers(&shared, &pods);
    let locks = [lock, data_lock];
    Ok(Opened {
        shared,
        locks,
        pods,
    })
}

/// The nodes' machines, before their runtime and ports are known.
fn hosts(config: &LocalConfig) -> Hosts {
    let hosts = config.nodes.iter().map(|node| {
        let facts = HostFacts {
            arch: weft_image::host_architecture().to_owned(),
            knows_options: true,
            limits_egress: true,
            ..HostFacts::default()
        };
        (node.name.clone(), facts)
    });
    hosts.collect()
}

/// Creates a directory that only the agent can read, because it stores environments.
fn create_private_dir(dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    fs::set_permissions(dir, fs::Permissions::from_mode(0o700))
}

/// Returns `None` if another process holds the lock.
fn lock(dir: &Path) -> io::Result<Option<Flock<File>>> {
    let file = File::create(dir.join("lock"))?;
    Ok(Flock::lock(file, FlockArg::LockExclusiveNonblock).ok())
}

/// The directory for private directories and volumes; on disk if the agent has a directory there.
fn data_dir(
    config: &LocalConfig,
    state: Option<&Path>,
) -> Result<(PathBuf, Flock<File>), LocalError> {
    let dir = config.data_path(state);
    let error = |source| LocalError::DataDir {
        path: dir.clone(),
        source,
    };
    let path = std::path::absolute(&dir).map_err(error)?;
    let lock = create_private_dir(&path)
        .and_then(|()| lock(&path))
        .map_err(error)?;
    let lock = lock.ok_or_else(|| LocalError::Busy { path: dir.clone() })?;
    Ok((path, lock))
}

fn nodes(config: &LocalConfig) -> Result<BTreeMap<String, Plugin>, LocalError> {
    let mut nodes = BTreeMap::new();
    for node in &config.nodes {
        let plugin = Plugin {
            binary: config.cni_plugin.clone(),
            socket: node.cni_socket.clone(),
            netns: node.netns.clone(),
            own_netns: File::open("/proc/self/ns/net").map_err(LocalError::Netns)?,
        };
        nodes.insert(node.name.clone(), plugin);
    }
    Ok(nodes)
}

/// Starts each node's network, which reports its ports to `hosts`.
fn networks(
    config: &LocalConfig,
    run_dir: &Path,
    data_dir: &Path,
    hosts: &watch::Sender<Hosts>,
) -> Result<BTreeMap<String, Network>, LocalError> {
    let mut networks = BTreeMap::new();
    for node in &config.nodes {
        let settings = network::Settings {
            node: node.name.clone(),
            netns: node.netns.clone(),
            state_file: run_dir.join("network").join(format!("{}.json", node.name)),
            taken_file: data_dir
                .join("taken-ports")
                .join(format!("{}.json", node.name)),
            egress: config.egress,
        };
        let (hosts, name) = (hosts.clone(), node.name.clone());
        let network = Network::start(settings, move |ports| {
            hosts.send_modify(|hosts| hosts.entry(name.clone()).or_default().ports = ports);
        });
        networks.insert(node.name.clone(), network.map_err(LocalError::Network)?);
    }
    Ok(networks)
}

fn check_plugin(path: &Path) -> Result<(), LocalError> {
    let plugin = |source| LocalError::Plugin {
        path: path.to_owned(),
        source,
    };
    let metadata = fs::metadata(path).map_err(plugin)?;
    if !metadata.is_file() || metadata.permissions().mode() & 0o111 == 0 {
        return Err(plugin(io::Error::other("it is not an executable file")));
    }
    Ok(())
}
