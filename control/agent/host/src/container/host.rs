//! This machine's means to run containers: its runtime, its image store and its GPUs.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::{Duration, Instant, SystemTime},
};

use control_model::host::NO_RUNTIME;
use tokio::sync::watch;
use weft_agent_driver::Hosts;
use weft_image::{Settings, Store};

use super::{
    apparmor::AppArmor,
    cdi::{ContainerEdits, Inventory},
    lab,
    rootfs::check_overlay,
    uploads::AwaitedUploads,
};
use crate::{
    config::LocalConfig,
    error::{SpawnError, failed_to},
    oci::Runtime,
};

/// Interval for noticing that a runtime was installed, replaced or removed.
const DETECT_INTERVAL: Duration = Duration::from_secs(2);
/// Interval for collecting unused layers, and for probing a runtime again that did not work.
const COLLECT_INTERVAL: Duration = Duration::from_secs(60);
/// The directories of CDI files, by the CDI specification.
const CDI_DIRS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

#[derive(Debug)]
pub(crate) struct ContainerHost {
    pub(crate) store: Store,
    pub(crate) settings: Settings,
    pub(crate) apparmor: AppArmor,
    pub(super) awaited_uploads: AwaitedUploads,
    data: PathBuf,
    configured_runtime: Option<PathBuf>,
    /// The runtime, or the reason why this machine takes no images.
    runtime: Mutex<Result<Runtime, String>>,
    cdi_dirs: Vec<PathBuf>,
    /// The IDs of the assigned GPUs, by pod name.
    gpus: Mutex<BTreeMap<String, Vec<String>>>,
    hosts: watch::Sender<Hosts>,
}

/// The runtimes' files with their modification times.
type Candidates = Vec<(PathBuf, Option<SystemTime>)>;

impl ContainerHost {
    /// Detects the runtime and enters it in `hosts`. A thread keeps that current and collects layers until the value is
    /// dropped.
    pub(crate) fn open(
        config: &LocalConfig,
        data: &Path,
        hosts: watch::Sender<Hosts>,
    ) -> io::Result<Arc<Self>> {
        let cdi_dirs = config.cdi_dirs.clone();
        let host = Arc::new(Self {
            store: lab::open_store(data).map_err(io::Error::other)?,
            settings: config.images.clone(),
            apparmor: AppArmor::new(Path::new("/")),
            awaited_uploads: AwaitedUploads::default(),
            data: data.to_owned(),
            configured_runtime: config.runtime.clone(),
            runtime: Mutex::new(Err(String::new())),
            cdi_dirs: cdi_dirs.unwrap_or_else(|| CDI_DIRS.map(PathBuf::from).into()),
            gpus: Mutex::default(),
            hosts,
        });
        let candidates = host.candidates();
        host.detect(&candidates);
        let weak = Arc::downgrade(&host);
        std::thread::Builder::new()
            .name("containers".to_owned())
            .spawn(move || maintain(&weak, candidates))?;
        Ok(host)
    }

    /// The runtime, or the reason why there is none, with the way out.
    pub(crate) fn runtime(&self) -> Result<Runtime, String> {
        lock(&self.runtime).clone()
    }

    fn candidates(&self) -> Candidates {
        let paths = Runtime::candidates(self.configured_runtime.as_deref());
        let dated = paths.into_iter().map(|path| {
            let modified = fs::metadata(&path).and_then(|it| it.modified());
            (path, modified.ok())
        });
        dated.collect()
    }

    fn detect(&self, candidates: &Candidates) {
        let mut found = Err(match &self.configured_runtime {
            Some(path) => format!(
                "driver.local.runtime = {} is not an executable file: install it, or leave the field out",
                path.display()
            ),
            None => format!("this node has no {NO_RUNTIME}: apt-get install runc"),
        });
        for (path, _) in candidates {
            found = found.or_else(|_| Runtime::probe(path));
        }
        let found = found.and_then(|runtime| {
            check_overlay(&self.data.join("overlay-check")).map_err(|error| {
                format!("overlayfs does not work in the data directory: put driver.local.data_dir on ext4, XFS or Btrfs ({error})")
            })?;
            Ok(runtime)
        });
        if std::mem::replace(&mut *lock(&self.runtime), found.clone()) == found {
            return;
        }
        match &found {
            Ok(runtime) => {
                tracing::info!(runtime = runtime.describe(), "found a container runtime")
            }
            Err(reason) => tracing::warn!(
                reason,
                help =
                    "it needs runc or crun, and overlayfs; the daemon checks again within a minute",
                "this host cannot run container images"
            ),
        }
        let runtime = found.as_ref().map(Runtime::describe).unwrap_or_default();
        self.hosts.send_modify(|hosts| {
            for facts in hosts.values_mut() {
                facts.runtime.clone_from(&runtime);
                facts.runtime_failure = found.as_ref().err().cloned().unwrap_or_default();
            }
        });
    }

    /// Gives a pod `count` GPUs that no other has, keeping those that it has. Returns their IDs and edits.
    pub(crate) fn assign_gpus(
        &self,
        pod: &str,
        count: u32,
    ) -> Result<(Vec<String>, ContainerEdits), SpawnError> {
        if count == 0 {
            return Ok(Default::default());
        }
        let inventory = Inventory::load(&self.cdi_dirs);
        let mut assigned = lock(&self.gpus);
        let holder = |id: &String| assigned.iter().find(|(_, ids)| ids.contains(id));
        let free = inventory.gpus.keys();
        let mut free: Vec<_> = free
            .filter(|id| holder(id).is_none_or(|it| it.0 == pod))
            .cloned()
            .collect();
        free.sort_by_key(|id| holder(id).is_none());
        if free.len() < count as usize {
            return Err(SpawnError::Permanent(self.too_few(
                count,
                free.len(),
                &inventory,
            )));
        }
        free.truncate(count as usize);
        let edits = inventory.edits(&free).map_err(failed_to("give it a GPU"))?;
        assigned.insert(pod.to_owned(), free.clone());
        Ok((free, edits))
    }

    fn too_few(&self, count: u32, free: usize, inventory: &Inventory) -> String {
        let dirs: Vec<_> = self
            .cdi_dirs
            .iter()
            .map(|it| it.to_string_lossy())
            .collect();
        let way_out = inventory.error.as_deref().unwrap_or(
            "describe the GPUs there (nvidia-ctk cdi generate), or lower the node's gpus",
        );
        format!(
            "requests.gpus: {count}, but the CDI files in {} list {} GPUs, of which {free} are free: {way_out}",
            dirs.join(" and "),
            inventory.gpus.len(),
        )
    }

    /// Records the GPUs of a pod that an earlier agent started.
    pub(crate) fn adopt_gpus(&self, pod: &str, ids: &[String]) {
        lock(&self.gpus).insert(pod.to_owned(), ids.to_vec());
    }

    /// Frees a pod's GPUs, and its layers for collection.
    pub(crate) fn release(&self, pod: &str) {
        lock(&self.gpus).remove(pod);
        if let Err(error) = self.store.release(pod) {
            tracing::warn!(pod, %error, "failed to release an instance's container image for garbage collection");
        }
    }

    /// Frees the layers of all pods but these, such as those that a reboot has ended.
    pub(crate) fn retain(&self, pods: &BTreeSet<String>) {
        if let Err(error) = self.store.retain(pods) {
            tracing::warn!(%error, "failed to release the container images of ended instances for garbage collection");
        }
    }
}

fn maintain(host: &Weak<ContainerHost>, mut known: Candidates) {
    let mut collect_at = Instant::now() + COLLECT_INTERVAL;
    loop {
        std::thread::sleep(DETECT_INTERVAL);
        let Some(host) = host.upgrade() else {
            return;
        };
        let is_due = Instant::now() >= collect_at;
        let candidates = host.candidates();
        if candidates != known || (is_due && host.runtime().is_err()) {
            host.detect(&candidates);
            known = candidates;
        }
        if is_due {
            if let Err(error) = host.store.collect(&host.settings) {
                tracing::warn!(
                    %error,
                    help = "they remain on this host; look for a mount inside their folder, or a read-only disk",
                    "failed to delete unused container image layers"
                );
            }
            collect_at = Instant::now() + COLLECT_INTERVAL;
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
