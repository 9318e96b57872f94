//! The work of a machine's movers. The caller decides when a pass is made, and carries the statuses to the leads.

use std::path::PathBuf;

use control_model::{
    mover::{Mover, MoverPhase, MoverStatus, Role},
    name::InstanceId,
};
use weft_agent_host::testing::{complete_staging, copy_volumes};

use super::Plant;

impl Plant {
    /// The movers that run, each with the directory of its volumes.
    pub(crate) fn movers(&self) -> Vec<(InstanceId, Mover, PathBuf)> {
        let inner = self.inner();
        let running = inner
            .instances
            .iter()
            .filter(|(_, it)| it.process.is_some());
        let movers = running.filter_map(|(id, it)| Some((id, it.run.own_mover()?)));
        movers
            .map(|(id, it)| (id.clone(), it.clone(), inner.store.dir_of(it)))
            .collect()
    }

    /// Lets a sender make a pass to the directory `to`, or a mover fetch its backup.
    pub(crate) fn advance_mover(
        &self,
        id: &InstanceId,
        to: Option<&PathBuf>,
        is_final: bool,
    ) -> Option<MoverStatus> {
        let inner = &mut *self.inner();
        let instance = inner.instances.get_mut(id)?;
        let (mover, store) = (instance.run.own_mover()?, &inner.store);
        if matches!(
            instance.mover.phase,
            MoverPhase::Finished | MoverPhase::Failed
        ) {
            return Some(instance.mover.clone());
        }
        let (outcome, is_done) = match mover.role {
            Role::Restore { .. } => (
                store.restore(mover, &*inner.site.as_ref()?.restic),
                is_final,
            ),
            _ => {
                let volumes = Vec::from_iter(mover.volumes.iter().map(|it| it.id.clone()));
                let (to, is_done) = (to?, is_final && store.is_locked(mover));
                let copied = copy_volumes(&volumes, &store.dir_of(mover), to).and_then(|()| {
                    if is_done {
                        complete_staging(to)
                    } else {
                        Ok(())
                    }
                });
                (copied.map(|()| "copied".to_owned()), is_done)
            }
        };
        let (phase, message) = match outcome {
            Ok(message) if is_done => (MoverPhase::Finished, message),
            Ok(message) => (MoverPhase::CaughtUp, message),
            Err(error) => (MoverPhase::Failed, error.to_string()),
        };
        instance.mover = MoverStatus { phase, message };
        Some(instance.mover.clone())
    }
}
