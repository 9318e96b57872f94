//! The machine as its agent's or worker's driver.

use std::time::Duration;

use control_model::{
    assignment::Run,
    copy_order::Retirement,
    image::ImageStatus,
    mover::MoverStatus,
    name::InstanceId,
    publish::{PortStatus, Publication},
    volume::VolumeId,
};
use tokio::sync::watch;
use weft_agent_driver::{
    Driver, State, Status, Statuses, Subscription, lifecycle::Lifecycle, update,
};
use weft_agent_host::testing::BackupSchedule;

use super::{Instance, Plant, PlantEvent};

impl Driver for Plant {
    fn run(&self, id: &InstanceId, node: &str, run: &Run) {
        let inner = &mut *self.inner();
        let known = inner.instances.get_mut(id);
        if let Some(known) = known
            && !matches!(known.life.state(), State::Gone | State::Refused)
        {
            (known.run.env, known.run.hosts) = (run.env.clone(), run.hosts.clone());
            (known.run.transfer, known.run.mover) = (run.transfer, run.mover.clone());
            (known.run.backup, known.run.group) = (run.backup.clone(), run.group.clone());
            known.run.must_listen = run.must_listen;
            known.run.existing_volumes.clone_from(&run.existing_volumes);
            known.run.pinned_image = run.pinned_image.clone().or(known.run.pinned_image.take());
            if known.run.copies != run.copies {
                known.run.copies.clone_from(&run.copies);
                if run.mover.is_none() {
                    inner.store.restamp(id, &known.run);
                }
            }
            return;
        }
        let lives = inner.instances.get(id).map_or(0, |it| it.lives);
        if let Some(why) = inner.is_too_soon() {
            inner.deeds.push(PlantEvent::TooSoon(id.clone(), why));
        }
        inner.store.admit(id, run).expect("the disk has room");
        let mut instance = Instance {
            node: node.to_owned(),
            run: run.clone(),
            life: Lifecycle::new(inner.at()),
            lives,
            process: None,
            doing: None,
            stops: Vec::new(),
            stopping: false,
            is_listening: false,
            exit_code: None,
            image: ImageStatus::default(),
            pulled_at: None,
            volumes: Vec::new(),
            backups: BackupSchedule::default(),
            mover: MoverStatus::default(),
        };
        instance.supervise(Lifecycle::new(inner.at()));
        inner.instances.insert(id.clone(), instance);
        inner.publish();
    }

    fn stop(&self, id: &InstanceId, grace: Duration) {
        let inner = &mut *self.inner();
        if let Some(instance) = inner.instances.get_mut(id) {
            match instance.life.state() {
                State::Gone => {}
                State::Refused => _ = inner.instances.remove(id),
                _ => {
                    instance.stopping = true;
                    instance.stops.push(grace);
                }
            }
        }
        if !inner.instances.contains_key(id) {
            let gone = Status::new("", State::Gone, "");
            inner.statuses.send_if_modified(|statuses| {
                statuses.insert(id.clone(), gone.clone()).as_ref() != Some(&gone)
            });
        }
        inner.publish();
    }

    fn forget(&self, id: &InstanceId) {
        let inner = &mut *self.inner();
        let known = inner.instances.get(id);
        let is_live = |it: &Instance| !matches!(it.life.state(), State::Gone | State::Refused);
        if !known.is_some_and(is_live) {
            inner.instances.remove(id);
            inner
                .statuses
                .send_if_modified(|statuses| statuses.remove(id).is_some());
        }
    }

    fn statuses(&self) -> watch::Receiver<Statuses> {
        self.inner().statuses.subscribe()
    }

    fn subscribe(&self) -> Subscription {
        let inner = self.inner();
        let mut subscription = Subscription::new(inner.statuses.subscribe());
        subscription.volumes = inner.volumes.subscribe();
        if let Some(hosts) = &inner.hosts {
            subscription.hosts = hosts.subscribe();
        }
        subscription
    }

    fn delete_volumes(&self, volumes: &[VolumeId], copies: &[Retirement]) {
        self.inner().store.set_unwanted(volumes);
        self.inner().store.set_retirements(copies);
    }

    fn publish(&self, ports: &[Publication]) {
        let inner = &mut *self.inner();
        (inner.published, inner.has_changed) = (ports.to_vec(), true);
        let open = Vec::from_iter(ports.iter().map(|it| PortStatus {
            service: it.service.clone(),
            protocol: it.protocol,
            port: it.port,
            addresses: Vec::new(),
            error: String::new(),
        }));
        if let Some(sender) = &inner.hosts {
            let mut hosts = sender.borrow().clone();
            hosts.values_mut().for_each(|it| it.ports.clone_from(&open));
            update(sender, hosts);
        }
    }
}
