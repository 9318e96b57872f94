//! Carries out the actions of each instance's lifecycle, and publishes the statuses.

use std::time::Instant;

use control_model::{mover::Role, name::InstanceId};
use weft_agent_driver::{
    Families, State, Status,
    health::Check,
    lifecycle::{Event, LifecycleAction},
};

use super::{Inner, Instance, PendingOperation, programs};

impl Inner {
    /// Advances an instance's lifecycle. Returns true if its status may have changed.
    pub(super) fn supervise(
        &mut self,
        id: &InstanceId,
        instance: &mut Instance,
        at: Instant,
    ) -> bool {
        let mut is_moved = false;
        if instance.life.has_process() && instance.process.is_none() {
            let ended = || Event::Ended("its process ended".to_owned());
            instance
                .life
                .on(instance.completion().unwrap_or_else(ended), at);
            instance.life.on(Event::Cleared, at);
            is_moved = true;
        }
        if instance.lacks_pinned_image() && instance.run.runtime.restart.is_always() {
            instance
                .life
                .on(Event::Outdated("it has another digest".to_owned()), at);
        }
        if let Some(mover) = instance
            .run
            .own_mover()
            .filter(|it| it.role == Role::Send { is_final: true })
        {
            // A disk that went back may lack the volume. The real supervisor logs that and goes on.
            let _ = self.store.lock_for(mover);
        }
        if let Some((done, doing)) = instance.doing {
            if self.now < done {
                return is_moved;
            }
            is_moved = true;
            instance.doing = None;
            let event = self.finish(id, instance, doing);
            instance.life.on(event, at);
        }
        for grace in std::mem::take(&mut instance.stops) {
            is_moved = true;
            instance.life.on(Event::Stop { grace }, at);
        }
        // One thing at a time; a few may take no time at all.
        for _ in 0..4 {
            let (most, doing) = match instance.life.next_action(at) {
                LifecycleAction::Attach => (60, PendingOperation::Attach),
                LifecycleAction::Start => (60, PendingOperation::Start),
                LifecycleAction::Detach { .. } => (120, PendingOperation::Detach),
                LifecycleAction::Probe(check) => {
                    let process = instance.process;
                    let listens = process.is_some_and(|it| it.answers_at <= self.now);
                    let is_probed = check == Check::Liveness || instance.is_probed();
                    let is_listening =
                        listens && instance.run.runtime.lacks_probes(&instance.run.ports);
                    is_moved |=
                        std::mem::replace(&mut instance.is_listening, is_listening) != is_listening;
                    let result = match listens || !is_probed {
                        true => Ok(()),
                        false => Err("it takes no connection".to_owned()),
                    };
                    let before = (
                        instance.life.state(),
                        result.is_ok() || !instance.life.reason().is_empty(),
                    );
                    instance.life.on(Event::Probed(check, result), at);
                    is_moved |= before != (instance.life.state(), true);
                    continue;
                }
                LifecycleAction::Terminate => {
                    // Some end at once, some take their time, some never listen.
                    let takes = *self.random.pick(match self.site {
                        Some(_) => &programs::STOP_TIMES[..],
                        None => &[0, 200, 1_000, 3_000, 60_000],
                    });
                    if let Some(process) = &mut instance.process {
                        process.ends_at.get_or_insert(self.now + takes);
                    }
                    instance.life.terminated();
                    self.has_changed = true;
                    is_moved = true;
                    continue;
                }
                LifecycleAction::Kill => {
                    instance.process = None;
                    self.has_changed = true;
                    is_moved = true;
                    instance.life.killed(at);
                    instance.life.on(Event::Cleared, at);
                    continue;
                }
                LifecycleAction::Wait(_) | LifecycleAction::End => return is_moved,
            };
            instance.doing = Some((self.now + self.random.within(1, most), doing));
            return true;
        }
        is_moved
    }

    fn finish(
        &mut self,
        id: &InstanceId,
        instance: &mut Instance,
        doing: PendingOperation,
    ) -> Event {
        let node = self.nodes.get_mut(&instance.node);
        match doing {
            PendingOperation::Attach => match node.is_some_and(|node| node.attach(id)) {
                true => Event::Attached,
                false => Event::AttachFailed("its node has no table".to_owned()),
            },
            PendingOperation::Start => self.start(id, instance),
            PendingOperation::Detach => {
                instance.process = None;
                self.has_changed = true;
                if let Some(node) = node {
                    node.detach(id);
                }
                self.store.release(id);
                Event::Detached
            }
        }
    }

    pub(super) fn publish(&mut self) {
        let instances = &self.instances;
        self.statuses.send_if_modified(|statuses| {
            let before = statuses.clone();
            // An instance that was stopped before it was known stays until it is forgotten.
            statuses.retain(|id, status| {
                instances.contains_key(id) || matches!(status.state, State::Gone)
            });
            for (id, instance) in instances {
                let state = match instance.life.state() {
                    State::Gone => State::Gone,
                    State::Refused => State::Refused,
                    _ if instance.stopping => State::Stopping,
                    state => state,
                };
                let status = Status {
                    node: instance.node.clone(),
                    state,
                    life: instance.lives,
                    reason: instance.life.reason().to_owned(),
                    families: Families::BOTH,
                    image: instance.image.clone(),
                    is_listening: instance.is_listening,
                    node_wait: None,
                };
                statuses.insert(id.clone(), status);
            }
            *statuses != before
        });
    }
}
