//! The generated application of a transfer: its services, their orders and their state.

use std::{collections::BTreeMap, sync::Arc};

use control_model::{
    assignment::Run,
    feature::Feature,
    goal::{
        self, Application, Link, PolicyName, Port, Protocol, Requests, Runtime, Weights,
        runtime::{Egress, ProgramSource},
    },
    mover::{Mover, RECEIVER, Role},
    name::{Name, ServiceName, Slot},
    report::Phase,
    table::BindingState,
};
use ebpf_common::addr::Policy;

use crate::{
    base::{Binding, KnowledgeBase, ScaleCause, Template, admission::Origin},
    command::Refusal,
    transfer::{Host, Stage, Transfer},
};

const SENDER: &str = "send";

fn name(text: &str) -> Name {
    text.parse().expect("a word and a number are a label")
}

impl Transfer {
    /// The mover at the target, which receives or restores.
    pub(crate) fn receiver(&self) -> Slot {
        self.movers.service(&name(RECEIVER.0)).slot(0)
    }

    /// The mover that the leader talks to.
    #[must_use]
    pub fn reporter(&self) -> Slot {
        if self.is_restore() {
            self.receiver()
        } else {
            self.movers.service(&name(SENDER)).slot(0)
        }
    }

    fn host_of(&self, mover: &ServiceName) -> &Host {
        if mover.service.as_str() == SENDER {
            &self.from
        } else {
            &self.to
        }
    }

    /// Each service that moves, after the name of its check.
    fn checks(&self) -> impl Iterator<Item = (Name, &ServiceName, &Arc<Template>)> {
        let services = BTreeMap::from_iter(self.slots.iter().map(|(slot, it)| (&slot.service, it)));
        services
            .into_iter()
            .enumerate()
            .map(|(at, (service, it))| (name(&format!("check-{at}")), service, it))
    }
}

impl KnowledgeBase {
    pub(super) fn start_movers(&mut self, transfer: &Transfer) -> Result<(), Refusal> {
        let spec = self.movers(transfer);
        self.respecify(&spec, ScaleCause::Goal)?;
        for service in spec.services.keys().map(|it| spec.name.service(it)) {
            let cluster = &transfer.host_of(&service).cluster;
            // Without a binding, the transfer is rolled back.
            if let Ok(admission) = self.admit(&service.slot(0), cluster, Origin::Transfer) {
                let epoch = self.take_epoch();
                self.insert_binding(admission, epoch, BindingState::Active, None);
            }
        }
        Ok(())
    }

    fn movers(&self, transfer: &Transfer) -> Application {
        let sender = goal::Service {
            command: ["weft", "mover"].map(String::from).into(),
            replicas: 1,
            pinned: true,
            keeps_outliers: true,
            policies: [PolicyName(Policy::Balanced)].into(),
            runtime: Runtime {
                grace_s: Some(2),
                uncapped_memory: true,
                egress: if transfer.is_restore() {
                    Egress::Host
                } else {
                    Egress::None
                },
                ..Runtime::default()
            },
            ..goal::Service::default()
        };
        let (mut receiver, mut services, mut links) = (sender.clone(), BTreeMap::new(), Vec::new());
        // It reserves the slots' capacity, unless a restore leaves them where they are.
        let arriving = transfer.slots.iter().filter(|(slot, _)| {
            self.live(slot).is_none_or(|(_, it)| {
                (&it.cluster, &it.node) != (&transfer.to.cluster, &transfer.to.node)
            })
        });
        receiver.requests =
            arriving.fold(Requests::default(), |sum, (_, it)| sum.plus(it.requests));
        for (check, _, template) in transfer.checks() {
            let Template {
                image,
                mut command,
                env,
                writers,
                mut runtime,
                ..
            } = template.check();
            if !self.supports(Feature::Checks) {
                // Earlier levels replay without these.
                runtime.volumes.retain(|it| it.upload.is_none());
                command.clone_from(&template.command);
            }
            receiver
                .runtime
                .node_selector
                .extend(runtime.node_selector.clone());
            receiver.runtime.arch.extend(runtime.arch.clone());
            services.insert(
                check,
                goal::Service {
                    image,
                    command,
                    env,
                    writers,
                    runtime,
                    ..sender.clone()
                },
            );
        }
        if !transfer.is_restore() {
            receiver.ports.push(Port {
                name: name("blocks"),
                protocol: Protocol::Tcp,
                port: RECEIVER.1,
                target_port: RECEIVER.1,
                follow: false,
            });
            links.push(Link {
                from: name(SENDER),
                to: transfer.receiver().service,
                max_latency: None,
                bandwidth: None,
                rate: 0,
                policy: None,
                implied: None,
            });
            services.insert(name(SENDER), sender);
        }
        services.insert(name(RECEIVER.0), receiver);
        Application {
            name: transfer.movers.clone(),
            services,
            links,
            weights: Weights::default(),
            grants: Vec::new(),
            priority: 0,
            partition: None,
            domain: None,
            budget: None,
            project: None,
        }
    }

    /// Completes the order of an instance if it is a mover.
    pub(crate) fn order_mover(&self, slot: &Slot, run: &mut Run) {
        let Some((number, transfer)) = self.transfer_by(&slot.service.app()) else {
            return;
        };
        let request = &transfer.request;
        let check = transfer.checks().find(|it| it.0 == slot.service.service);
        let mut successor = None;
        let (role, secret) = match (check, &request.snapshot, self.backup_order(&request.slot)) {
            (Some((_, service, template)), ..) => {
                run.pinned_image = self.ordered_image(service, template);
                run.command = template.check().command;
                successor = Some(Box::new(template.arrival_order(run)));
                (Role::Check, None)
            }
            (_, Some(snapshot), backup) => self.restore_role(backup, snapshot),
            _ if *slot == transfer.receiver() => {
                // Kubernetes makes a volume where its first pod is scheduled.
                let mut templates = transfer.slots.values();
                run.runtime.pod_template =
                    templates.find_map(|it| it.runtime.pod_template.as_ref()?.scheduling());
                (Role::Receive, Some(request.key.clone()))
            }
            _ => {
                run.transfer = self.last_transfer(&request.slot);
                run.copies = self.orders_for(transfer.volumes.iter().map(|it| it.id.clone()));
                (
                    Role::Send {
                        is_final: transfer.stage == Stage::Finishing,
                    },
                    Some(request.key.clone()),
                )
            }
        };
        run.volume_node =
            Some(transfer.host_of(&slot.service).node.to_string()).filter(|it| !it.is_empty());
        run.mover = Some(Box::new(Mover {
            transfer: number,
            role,
            volumes: transfer.volumes.clone(),
            secret: secret.unwrap_or_default(),
            limits: request.limits,
            uses_host: transfer.slots.values().any(|it| {
                ProgramSource::of(it.image.as_deref(), &it.command, &it.runtime)
                    == ProgramSource::Host
            }),
            user: transfer
                .slots
                .get(&request.slot)
                .and_then(|it| it.runtime.user.clone()),
            is_pod: false,
            group: None,
            successor,
        }));
    }

    /// The movers, except checks that have passed.
    fn open_movers<'a>(
        &'a self,
        transfer: &'a Transfer,
    ) -> Vec<(Slot, &'a Host, Option<&'a Binding>)> {
        let receiver = transfer.receiver();
        let slots = self
            .siblings(&receiver.service)
            .map(|it| it.slot(0))
            .filter(|it| self.completion(it).is_none());
        slots
            .map(|it| {
                (
                    it.clone(),
                    transfer.host_of(&it.service),
                    self.live(&it).map(|it| it.1),
                )
            })
            .collect()
    }

    pub(super) fn mover_refusal(&self, transfer: &Transfer) -> Option<String> {
        self.open_movers(transfer)
            .into_iter()
            .find_map(|(_, host, binding)| match binding {
                Some(it)
                    if it.phase != Phase::Ready
                        && self.log_time_ms
                            >= self.phase_clock_ms(it, self.log_time_ms) + super::SILENCE_MS =>
                {
                    Some(format!("it did not start on {host}: {}", it.reason))
                }
                Some(it) => (it.phase == Phase::Refused)
                    .then(|| format!("{host} refused it: {}", it.reason)),
                None => Some(format!("{host} has left the mesh")),
            })
    }

    pub(super) fn lost_mover(&self, transfer: &Transfer) -> Option<String> {
        let lost = self
            .open_movers(transfer)
            .into_iter()
            .find(|it| it.2.is_some_and(|it| !self.is_in_touch(it)));
        lost.map(|(_, host, _)| format!("{host} does not answer"))
    }

    /// Describes a mover that is not ready.
    pub(super) fn mover_wait(&self, transfer: &Transfer) -> Option<String> {
        self.open_movers(transfer)
            .into_iter()
            .find_map(|(slot, host, binding)| {
                let reason = &binding.filter(|it| it.phase != Phase::Ready)?.reason;
                Some(
                    format!("{} starts on {host}: {reason}", slot.service)
                        .trim_end_matches(": ")
                        .to_owned(),
                )
            })
    }
}
