//! The oracle `data`: an acknowledged write is served, unless the user has given it up.
//!
//! Every process that takes connections reads the number of the last write from each of its volumes, and writes the next.
//! The writes of a volume form a tree, which branches where a user goes back.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use control_model::{name::InstanceId, volume::VolumeId};

use super::{Checked, mesh::name};
use crate::{network::HostId, plant::ProcessView, restic::Tree};

const FILE: &str = "last-write";
const WRITE_INTERVAL: u64 = 500;
/// The time in which the leads learn of a new instance's generation, milliseconds.
const REPORTED: u64 = 3_000;

#[derive(Clone, Debug, Default)]
pub(super) struct DataOracle {
    next: u64,
    /// The write before each. Writes count from 1, and 0 is an empty volume.
    parents: Vec<usize>,
    volumes: BTreeMap<VolumeId, Volume>,
    /// The prefixes of the pardons since the mesh has settled. They also hold for volumes that had no write yet.
    pardoned: Vec<String>,
    /// The instances whose copies a user has given up while they were out of reach.
    given_up: BTreeSet<InstanceId>,
    /// The instances in the orders of a disk that has gone back, which have since been replaced.
    stale: BTreeSet<InstanceId>,
    /// The hosts that are drained with `--abandon-data`.
    pub(super) abandoned: BTreeSet<HostId>,
    /// The volumes' writers at each host's snapshot.
    snapshots: BTreeMap<HostId, BTreeSet<InstanceId>>,
}

#[derive(Clone, Debug)]
struct Volume {
    head: usize,
    host: HostId,
    /// The instances that have written to this copy, each with the time of its first write.
    writers: BTreeMap<InstanceId, u64>,
    /// For each time that the user has allowed another copy: the write that this must still have.
    pardons: Vec<usize>,
    /// The last write before the last backup that the user asked for.
    backed_up: usize,
}

impl DataOracle {
    fn begin_pardon(&mut self, prefix: &str) -> impl Iterator<Item = &mut Volume> {
        self.pardoned.push(prefix.to_owned());
        self.volumes
            .iter_mut()
            .filter(move |it| it.0.service.starts_with(prefix))
            .map(|it| it.1)
    }

    /// Lets the services with this prefix go on with any copy, or none.
    pub(super) fn pardon(&mut self, prefix: &str) {
        self.begin_pardon(prefix).for_each(|it| it.pardons.push(0));
    }

    /// Lets them go on with their last backup.
    pub(super) fn pardon_restore(&mut self, prefix: &str) {
        self.begin_pardon(prefix)
            .for_each(|it| it.pardons.push(it.backed_up));
    }

    /// Goes back to the pardons of an earlier state, because the command was refused.
    pub(super) fn withdraw_pardons(&mut self, earlier: &Self) {
        self.abandoned.clone_from(&earlier.abandoned);
        self.pardoned.clone_from(&earlier.pardoned);
        for (id, volume) in &mut self.volumes {
            if let Some(earlier) = earlier.volumes.get(id) {
                volume.pardons.clone_from(&earlier.pardons);
            }
        }
    }

    /// The last writes to the volumes that a slot mounts.
    pub(super) fn heads(&self, slot: &str, processes: &[ProcessView]) -> Vec<(VolumeId, usize)> {
        let own = processes
            .iter()
            .filter(|it| format!("{}/{}", it.id.service, it.id.instance) == slot);
        let volumes = own.flat_map(|it| &it.volumes);
        volumes
            .filter_map(|(id, _)| Some((id.clone(), self.volumes.get(id)?.head)))
            .collect()
    }

    pub(super) fn note_backup(&mut self, heads: Vec<(VolumeId, usize)>) {
        for (id, head) in heads {
            if let Some(volume) = self
                .volumes
                .get_mut(&id)
                .filter(|it| it.pardons.is_empty() && descends(&self.parents, it.head, head))
            {
                volume.backed_up = head;
            }
        }
    }

    pub(super) fn note_snapshot(&mut self, host: HostId) {
        let writers = self.volumes.values().flat_map(|it| it.writers.keys());
        self.snapshots.insert(host, writers.cloned().collect());
    }

    /// A disk that goes back within one instance's life is not noticed.
    pub(super) fn note_revert(&mut self, host: HostId, now: u64, is_calm: bool) {
        let known = self.snapshots.remove(&host).unwrap_or_default();
        for volume in self.volumes.values_mut().filter(|it| it.host == host) {
            let is_noticed = is_calm
                && volume
                    .writers
                    .iter()
                    .any(|(id, since)| !known.contains(id) && now >= since + REPORTED);
            if !is_noticed || !volume.pardons.is_empty() {
                volume.pardons.push(0);
            }
            volume.backed_up = 0;
        }
        let writes = |id: &InstanceId| {
            self.volumes.values().any(|it| {
                it.writers.keys().max_by_key(|it| it.epoch) == Some(id)
                    || it.writers.contains_key(id) && !it.pardons.is_empty()
            })
        };
        self.stale = known.into_iter().filter(|it| !writes(it)).collect();
        if !is_calm {
            self.note_fault();
        }
    }

    /// A host that reaches no lead starts the instances of its stored orders, however old its disk is.
    pub(super) fn note_fault(&mut self) {
        self.given_up.append(&mut self.stale);
    }

    /// Withdraws the pardons of the volumes that are served.
    pub(super) fn settle(&mut self, processes: &[ProcessView]) {
        self.stale.clear();
        self.pardoned.clear();
        for process in processes
            .iter()
            .filter(|it| it.accepts && !self.given_up.contains(&it.id))
        {
            for (id, _) in &process.volumes {
                self.volumes
                    .entry(id.clone())
                    .and_modify(|it| it.pardons.clear());
            }
        }
    }

    pub(super) fn write(&mut self, now: u64, processes: &[ProcessView]) -> Checked {
        if now < self.next {
            return Ok(());
        }
        self.next = now + WRITE_INTERVAL;
        for process in processes.iter().filter(|it| it.accepts) {
            for (id, dir) in &process.volumes {
                if !self.given_up.contains(&process.id) {
                    self.write_to(now, process, id, dir)?;
                }
            }
        }
        Ok(())
    }

    fn write_to(&mut self, now: u64, process: &ProcessView, id: &VolumeId, dir: &Path) -> Checked {
        let found =
            fs::read_to_string(dir.join(FILE)).map_or(0, |it| it.parse().expect("it is a number"));
        let volume = self.volumes.entry(id.clone()).or_insert_with(|| Volume {
            head: 0,
            host: process.host,
            writers: BTreeMap::new(),
            pardons: self
                .pardoned
                .iter()
                .filter(|it| id.service.starts_with(*it))
                .map(|_| 0)
                .collect(),
            backed_up: 0,
        });
        if found != volume.head {
            let needed = self.abandoned.contains(&volume.host).then_some(0).or(volume
                .pardons
                .iter()
                .min()
                .copied());
            if !needed.is_some_and(|it| descends(&self.parents, found, it)) {
                let (name, head, host) =
                    (name(process), needed.unwrap_or(volume.head), volume.host);
                return Err(format!(
                    "data: {name} on {} serves volume {} at write {found}, without write {head} of host {host}",
                    process.host, id.name
                ));
            }
            let writers = std::mem::take(&mut volume.writers).into_keys();
            self.given_up.extend(
                writers
                    .filter(|_| volume.host != process.host)
                    .filter(|it| *it != process.id),
            );
            volume
                .pardons
                .pop_if(|_| !self.abandoned.contains(&volume.host));
            volume.pardons.fill(0);
            volume.backed_up = 0;
        }
        self.parents.push(found);
        (volume.head, volume.host) = (self.parents.len(), process.host);
        volume.writers.entry(process.id.clone()).or_insert(now);
        fs::write(dir.join(FILE), volume.head.to_string()).map_err(|error| {
            format!(
                "data: the volume of {} is gone while it runs: {error}",
                name(process)
            )
        })
    }

    /// Checks that some disk has the last write of each volume.
    pub(super) fn check_kept(&self, reverted: &BTreeSet<HostId>) -> Checked {
        let disks = Tree::read(Path::new(".")).expect("it is the run's own");
        let files = disks
            .files()
            .filter(|it| it.0.ends_with(FILE) && !it.0.iter().any(|it| it == "scratch"));
        let kept = BTreeSet::from_iter(files.map(|it| String::from_utf8_lossy(it.1).into_owned()));
        let mut owed = self.volumes.iter().filter(|(_, it)| {
            it.pardons.is_empty()
                && !self.abandoned.contains(&it.host)
                && !reverted.contains(&it.host)
        });
        match owed.find(|(_, it)| !kept.contains(&it.head.to_string())) {
            Some((id, it)) => Err(format!("data: no disk has write {} of {id:?}", it.head)),
            None => Ok(()),
        }
    }
}

fn descends(parents: &[usize], mut write: usize, ancestor: usize) -> bool {
    while write > ancestor {
        write = parents[write - 1];
    }
    write == ancestor
}
