//! Backs an instance's volumes up, as consistent as a crash. It needs no lead.
//!
//! ```text
//!  copy to a staging directory --> freeze --> final pass --> thaw --> restic reads the staging directory
//! ```
//!
//! restic on the live files would mix moments, and a database restored from that starts with wrong data.

pub(crate) mod restic;

use std::{
    fs::{self, File},
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant, UNIX_EPOCH},
};

use control_model::{
    goal::runtime::Egress,
    name::InstanceId,
    volume::{BackupOrder, BackupStatus},
};
use nix::sched::{CloneFlags, setns};
use weft_volume::{CopyError, Pass, Sender, copy_locally};

use self::restic::Restic;
use crate::{
    instance::pod::{Pod, PodRecord},
    shared::Shared,
    storage::volumes::{BackupRecord, make_roots, roots},
};

const MAX_FREEZE: Duration = Duration::from_secs(30);
/// The pause after an attempt, unless the period is shorter or the order changes.
const RETRY_DELAY: Duration = Duration::from_secs(600);

/// The backups of one instance.
#[derive(Debug, Default)]
pub(crate) struct Schedule {
    running: Option<JoinHandle<()>>,
    is_cancelled: Arc<AtomicBool>,
    attempted: Option<(BackupOrder, Instant)>,
}

fn now_s() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

impl Schedule {
    /// Starts a backup if one is due.
    pub(crate) fn poll(&mut self, shared: &Arc<Shared>, instance: &PodRecord) {
        let is_idle = self.running.as_ref().is_none_or(JoinHandle::is_finished);
        let Some(order) = instance
            .run
            .backup
            .as_deref()
            .filter(|it| is_idle && !it.volumes.is_empty())
        else {
            return;
        };
        let every = Duration::from_secs(order.policy.every_s.into());
        if self
            .attempted
            .as_ref()
            .is_some_and(|(last, at)| last == order && at.elapsed() < every.min(RETRY_DELAY))
        {
            return;
        }
        let mut record = BackupRecord::of(shared.volumes.root(), &order.volumes);
        let BackupStatus {
            taken_s,
            failure,
            request,
        } = &record.status;
        if failure.is_none()
            && [0, *request].contains(&order.request)
            && taken_s.is_some_and(|it| it.abs_diff(now_s()) < every.as_secs())
        {
            return;
        }
        self.attempted = Some((order.clone(), Instant::now()));
        let (shared, id, order, is_cancelled) = (
            shared.clone(),
            instance.id.clone(),
            order.clone(),
            self.is_cancelled.clone(),
        );
        let run = move || {
            let failure = back_up(&shared, (&id, &order), &mut record, &is_cancelled)
                .err()
                .map(|it| it.to_string());
            if is_cancelled.load(Relaxed) {
                return;
            }
            (record.status.failure, record.status.request) = (failure.clone(), order.request);
            match record
                .write(shared.volumes.root(), &order.volumes)
                .err()
                .map(|it| it.to_string())
                .or(failure)
            {
                None => tracing::info!(
                    service = id.service,
                    instance = id.instance,
                    "backed up a slot's volumes"
                ),
                Some(error) => tracing::warn!(
                    service = id.service,
                    instance = id.instance,
                    error,
                    "failed to back up a slot's volumes"
                ),
            }
        };
        self.running = thread::Builder::new()
            .name("backup".to_owned())
            .spawn(run)
            .ok();
    }

    pub(crate) fn cancel(&self) {
        self.is_cancelled.store(true, Relaxed);
    }
}

impl Drop for Schedule {
    fn drop(&mut self) {
        self.cancel();
    }
}

fn back_up(
    shared: &Shared,
    (id, order): (&InstanceId, &BackupOrder),
    record: &mut BackupRecord,
    is_cancelled: &AtomicBool,
) -> io::Result<()> {
    // The supervisor's thread is in the instance's network.
    setns(File::open("/proc/self/ns/net")?, CloneFlags::CLONE_NEWNET)?;
    let (policy, root) = (&order.policy, shared.volumes.root());
    let secret = order.secret.as_ref().ok_or_else(|| {
        io::Error::other(format!(
            "secret {} is not set: see weft secret set",
            policy.secret
        ))
    })?;
    if shared.egress == Egress::None && policy.repository.starts_with("s3:") {
        return Err(io::Error::other(
            "this host has egress: none, so it reaches no S3 server: use a folder",
        ));
    }
    let private = Pod::of(&shared.pods, id)
        .map_err(io::Error::other)?
        .private(&shared.data)?;
    let staging = private.join("backup");
    let volumes = order.volumes.clone();
    let copies = make_roots(&staging, &volumes)?;
    let restic = Restic::new(
        &policy.repository,
        secret,
        (&staging, &private.join("restic")),
        is_cancelled,
    )?;
    if record.lineage.is_empty() {
        record.lineage = fs::read_to_string("/proc/sys/kernel/random/uuid")?
            .trim()
            .to_owned();
    }
    record.write(root, &volumes)?;
    restic.prepare(record)?;
    let passes = |sender: &mut Sender<'_>| {
        for _ in 0..2 {
            sender.pass(Pass::Live)?;
            restic.check_cancelled()?;
        }
        let users = shared.volumes.users(volumes.iter());
        shared.frozen().extend(users.clone());
        let passed = frozen_pass(shared, &users, sender);
        shared.frozen().retain(|it| !users.contains(it));
        match shared.volumes.users(volumes.iter()) == users {
            true => passed.map(|()| now_s()),
            false => Err(CopyError::Refused(
                "an instance started or stopped on its volumes meanwhile".to_owned(),
            )),
        }
    };
    let taken_s = copy_locally(&roots(root, &volumes), &copies, passes).map_err(|error| {
        // It may have filled the disk.
        let _ = fs::remove_dir_all(&staging);
        io::Error::other(format!("failed to make a staging copy: {error}"))
    })?;
    restic.back_up(record)?;
    record.status.taken_s = Some(taken_s);
    restic.keep_last(policy.keep)
}

fn frozen_pass(
    shared: &Shared,
    users: &[InstanceId],
    sender: &mut Sender<'_>,
) -> Result<(), CopyError> {
    let freeze = |id| {
        shared.cgroups.freeze(
            Pod::of(&shared.pods, id).map_err(io::Error::other)?.name(),
            MAX_FREEZE,
        )
    };
    let frozen = users.iter().map(freeze).collect::<io::Result<Vec<_>>>();
    let frozen = frozen.map_err(|error| {
        CopyError::Refused(format!("failed to freeze the instance's cgroup: {error}"))
    })?;
    sender.pass(Pass::Final)?;
    match frozen.iter().all(|it| it.holds()) {
        true => Ok(()),
        false => Err(CopyError::Refused(format!(
            "the service would have been frozen for over {} s: use its own backup tool",
            MAX_FREEZE.as_secs()
        ))),
    }
}
