//! The start of a process, in the order of the host driver: the image, the volumes, the program.

use control_model::{mover::MoverStatus, name::InstanceId};
use weft_agent_driver::{State, lifecycle::Event};

use super::{Inner, Instance, KILLED, PlantEvent, Process, programs::Program};

impl Instance {
    pub(super) fn lacks_pinned_image(&self) -> bool {
        let both = self
            .image
            .resolved
            .as_ref()
            .zip(self.run.pinned_image.as_ref());
        both.is_some_and(|(own, pinned)| own.digest != pinned.digest)
    }

    /// False if it is ready as soon as it runs.
    pub(super) fn is_probed(&self) -> bool {
        let (run, is_new) = (&self.run, self.life.state() == State::Starting);
        let lacks_probes = run.runtime.lacks_probes(&run.ports);
        run.runtime.readiness.is_some()
            || !run.ports.is_empty() && (!lacks_probes || run.must_listen && is_new)
    }
}

impl Inner {
    pub(super) fn start(&mut self, id: &InstanceId, instance: &mut Instance) -> Event {
        if let Some(event) = self.pull(instance) {
            return event;
        }
        let run = &instance.run;
        if run.image.is_none() && run.command == ["missing"] {
            return Event::StartRefused("failed to run \"missing\": no such file".to_owned());
        }
        if run.is_check() {
            return Event::Completed {
                code: 0,
                reason: String::new(),
            };
        }
        instance.volumes = match self.store.mount(id, run) {
            Ok(volumes) => volumes,
            Err(event) => return event,
        };
        (instance.lives, instance.exit_code) = (instance.lives + 1, Some(KILLED));
        (instance.mover, self.has_changed) = (MoverStatus::default(), true);
        let (now, program) = (self.now, Program::of(run));
        instance.process = Some(if self.site.is_some() {
            Process {
                answers_at: program.listens.map_or(u64::MAX, |it| now + it),
                ends_at: None,
                exit: program.exits.map(|(after, code)| (now + after, code)),
            }
        } else {
            let takes = *self.random.pick(&[10, 200, 1_500]);
            let crashes = instance.has_volume() && now < self.crashes_until;
            if instance.has_volume() {
                self.deeds.push(PlantEvent::StartedOnVolume(id.clone()));
            }
            Process {
                answers_at: now + takes,
                ends_at: crashes.then_some(now + takes / 2),
                exit: None,
            }
        });
        Event::Started
    }

    /// Advances the pull. Returns `None` once the image is there, and for a host's program.
    fn pull(&mut self, instance: &mut Instance) -> Option<Event> {
        let site = self
            .site
            .as_ref()
            .filter(|_| instance.run.image.is_some())?;
        if instance.lacks_pinned_image() {
            (instance.image.resolved, instance.pulled_at) = (None, None);
        }
        let digest = |it: &Instance| it.image.resolved.as_ref().map(|it| it.digest.clone());
        if digest(instance).is_some_and(|it| self.images.contains(&it)) {
            return std::mem::take(&mut instance.image.is_pulling).then_some(Event::Pulled);
        }
        match instance.pulled_at {
            Some(at) if at <= self.now => self.images.extend(digest(instance)),
            Some(_) => {}
            None => match site.resolve(&instance.run) {
                Ok((image, takes)) => {
                    instance.image.is_pulling = !self.images.contains(&image.digest);
                    (instance.image.resolved, instance.pulled_at) =
                        (Some(image), Some(self.now + takes));
                }
                Err(reason) => return Some(Event::PullFailed(reason)),
            },
        }
        instance
            .image
            .is_pulling
            .then(|| Event::Pulling("pulling its image".to_owned()))
    }
}
