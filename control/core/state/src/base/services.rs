//! Commands about applications: allocating service numbers and addresses, and removing slots.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    declared::Vip,
    feature::Feature,
    goal::{self, Application, PolicyName},
    mover::{MOVERS_PREFIX, is_reserved},
    name::{AppName, ServiceName, Slot},
    table::BindingState,
};
use ebpf_common::addr::{Mesh4, Mesh6, Name4, Name6, Policy};

use super::{
    AppState, DRAIN_MS, KnowledgeBase, Mesh, Numbers, REST_MS, ScaleCause, Service, Template,
    claims::{Claims, borrowed},
    numbers::{NumberStatus, Owner, Pool, Quarantine},
};
use crate::{
    command::{Applied, Outcome, Refusal},
    index::{ObjectKey, Touch},
};

type Services = BTreeMap<ServiceName, Arc<Service>>;

impl KnowledgeBase {
    /// Checks that `spec` would be accepted now; changes nothing.
    ///
    /// # Errors
    /// The refusal that [`Command::Apply`](crate::command::Command::Apply) would get.
    pub fn check_application(&self, spec: &Application) -> Result<(), Refusal> {
        spec.check()?;
        self.check_quota(spec)?;
        self.check_published(spec)?;
        self.check_privileges(spec)?;
        self.check_bandwidths(spec)?;
        self.check_claims(spec)?;
        self.check_networks(spec)?;
        self.check_reserved_names(spec)?;
        self.numbered_all(&self.scaled(spec), &self.claims_for(spec))
            .map(|_| ())
    }

    /// Refuses a new service whose name, or whose objects' names on Kubernetes, a mover may need.
    fn check_reserved_names(&self, spec: &Application) -> Result<(), Refusal> {
        let mut names = spec.services.keys().map(|it| spec.name.service(it));
        match names.find(|it| is_reserved(it) && !self.services.contains_key(it)) {
            Some(name) if self.supports(Feature::Generations) => Err(Refusal::Invalid {
                path: "metadata.name".to_owned(),
                problem: format!(
                    "{}-{} begins with {MOVERS_PREFIX} and a number, as the movers of volumes do: rename the application",
                    name.application, name.service
                ),
            }),
            _ => Ok(()),
        }
    }

    /// Refuses an excessive bandwidth, unless the link has it already.
    fn check_bandwidths(&self, spec: &Application) -> Result<(), Refusal> {
        let known = self.applications.get(&spec.name);
        let known = known.map_or(&[][..], |it| &it.spec.links[..]);
        let is_known = |link: &goal::Link| {
            let key = (&link.from, &link.to, link.bandwidth);
            known
                .iter()
                .any(|it| (&it.from, &it.to, it.bandwidth) == key)
        };
        let mut excessive = spec.excessive_bandwidths();
        match excessive.find(|(link, ..)| !is_known(link)) {
            Some((_, path, problem)) if self.supports(Feature::Uplinks) => {
                Err(Refusal::Invalid { path, problem })
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn apply_application(&mut self, spec: &Application) -> Outcome {
        let applied =
            self.change_application(&self.with_secret_revisions(spec), ScaleCause::Goal)?;
        self.prune_secrets(&spec.name);
        for name in self.exited_services(spec) {
            self.start_exited(&name);
        }
        Ok(applied)
    }

    /// `cause` is recorded for the replicas that change.
    pub(super) fn change_application(&mut self, spec: &Application, cause: ScaleCause) -> Outcome {
        spec.check()?;
        let known = self.applications.get(&spec.name);
        if known.is_some_and(|known| known.written() == spec) {
            self.forget_failures(&spec.name);
            return Ok(Applied::Unchanged);
        }
        self.check_quota(spec)?;
        self.check_published(spec)?;
        self.check_privileges(spec)?;
        self.check_bandwidths(spec)?;
        self.check_claims(spec)?;
        self.check_networks(spec)?;
        self.check_reserved_names(spec)?;
        self.respecify(spec, cause)
    }

    /// Gives an application a new generation with a checked specification, as its owner would write it.
    pub(super) fn respecify(&mut self, written: &Application, cause: ScaleCause) -> Outcome {
        let scaled = self.scaled(written);
        let unscaled = matches!(scaled, Cow::Owned(_)).then(|| Arc::new(written.clone()));
        let spec: &Application = &scaled;
        let known = self.applications.get(&spec.name);
        let generation = known.map_or(1, |known| known.generation.saturating_add(1));
        let claims = self.claims_for(spec);
        let (numbers, services) = self.numbered_all(spec, &claims)?;
        let gone: Vec<ServiceName> = known
            .into_iter()
            .flat_map(|known| services_of(known))
            .filter(|name| !services.contains_key(name))
            .collect();
        if let Cow::Owned(numbers) = numbers {
            self.numbers = numbers;
        }
        self.put_claims(&spec.name, claims);
        self.put_project(spec);
        for service in gone {
            self.end_service(&service);
        }
        let replaced = services.iter().filter_map(|(name, service)| {
            let before = &self.services.get(name)?.template;
            (!Arc::ptr_eq(before, &service.template)).then(|| (name.clone(), before.clone()))
        });
        let replaced: Vec<_> = replaced.collect();
        self.services.extend(services);
        // Before a new version begins its trial, to which the replicas of the same change belong.
        self.note_scaling(spec, cause.into());
        let state = AppState {
            spec: spec.clone(),
            generation,
            changed_ms: self.log_time_ms,
            failed: None,
            unscaled,
        };
        self.forget_moves(&spec.name);
        if let Some(before) = self.applications.insert(spec.name.clone(), Arc::new(state)) {
            for (name, template) in replaced {
                self.begin_version(&name, template, &before.spec);
            }
        }
        self.scale_down(spec);
        self.adopt_orphans(&spec.name);
        self.revise(&spec.name);
        self.touch_application(&spec.name);
        self.mark(ObjectKey::Application(spec.name.clone()));
        Ok(Applied::Generation(generation))
    }

    pub(crate) fn delete_application(&mut self, name: &AppName) -> Outcome {
        let Some(state) = self.applications.remove(name) else {
            return Err(Refusal::UnknownApplication(name.clone()));
        };
        self.forget_moves(name);
        self.history.remove(name);
        self.prune_claims(name);
        for service in services_of(&state) {
            self.end_service(&service);
        }
        self.prune_secrets(name);
        self.touch_application(name);
        self.mark(ObjectKey::Application(name.clone()));
        Ok(Applied::Changed)
    }

    /// Numbers the services of `spec`. The pools are copied on write, so that a refusal half-way leaves nothing behind.
    fn numbered_all(
        &self,
        spec: &Application,
        claims: &Claims,
    ) -> Result<(Cow<'_, Numbers>, Services), Refusal> {
        let mut numbers = Cow::Borrowed(&self.numbers);
        let mut services = Services::new();
        for (i, (name, goal)) in spec.services.iter().enumerate() {
            let name = spec.name.service(name);
            let path = format!("spec.services[{i}]");
            let service = self.numbered(
                &mut numbers,
                &path,
                (&name, spec),
                (goal, template(spec, &name, goal, claims)),
            )?;
            services.insert(name, Arc::new(service));
        }
        Ok((numbers, services))
    }

    /// Gives an existing service the numbers and records for its replicas in `spec`, and changes nothing else of it.
    pub(super) fn renumber(
        &mut self,
        name: &ServiceName,
        spec: &Application,
    ) -> Result<(), Refusal> {
        let (Some(known), Some(goal)) = (self.services.get(name), spec.services.get(&name.service))
        else {
            return Err(Refusal::UnknownService(name.clone()));
        };
        let mut numbers = Cow::Borrowed(&self.numbers);
        let template = (*known.template).clone();
        let path = format!("spec.services.{}", name.service);
        let mut service = self.numbered(&mut numbers, &path, (name, spec), (goal, template))?;
        service.refused_by.clone_from(&known.refused_by);
        if let Cow::Owned(numbers) = numbers {
            self.numbers = numbers;
        }
        self.services.insert(name.clone(), Arc::new(service));
        Ok(())
    }

    /// A service with its numbers: the ones it has, the ones asked for, or the next.
    fn numbered(
        &self,
        numbers: &mut Cow<'_, Numbers>,
        path: &str,
        (name, spec): (&ServiceName, &Application),
        (goal, mut template): (&goal::Service, Template),
    ) -> Result<Service, Refusal> {
        let mesh = self.mesh.as_ref().ok_or(Refusal::NoMesh)?;
        let known = self.services.get(name);
        template.restarts = known.map_or(0, |known| known.restarts);
        let wanted = RequestedNumbers::of(mesh, path, goal)?;
        let space4 = mesh.space4();
        let number6 = match (known, wanted.number6) {
            (Some(known), None) => known.number6,
            (Some(known), Some((number, _))) if number == known.number6 => number,
            (Some(_), Some((_, vip))) => return Err(vip.refuse(FIXED)),
            (None, Some((number, vip))) => {
                self.take_wanted(&mut numbers.to_mut().services6, name, number, vip)?
            }
            (None, None) => {
                let (pool, owner) = (&mut numbers.to_mut().services6, (name.clone(), None));
                self.take_next(pool, owner, u32::MAX, "service numbers")?
            }
        };
        let known4 = known.and_then(|known| known.number4);
        let number4 = match (known4, wanted.number4) {
            (Some(known), None) => Some(known),
            (Some(known), Some((number, _))) if number == known => Some(number),
            (Some(_), Some((_, vip))) => return Err(vip.refuse(FIXED)),
            (None, Some((number, vip))) => {
                Some(self.take_wanted(&mut numbers.to_mut().services4, name, number, vip)?)
            }
            (None, None) => match space4 {
                Some(space) => {
                    let (pool, owner) = (&mut numbers.to_mut().services4, (name.clone(), None));
                    let size = 1 << space.number_bits();
                    Some(self.take_next(pool, owner, size, "IPv4 service numbers")?)
                }
                None => None,
            },
        };
        let mut instance4 = known
            .map(|known| known.instance4.clone())
            .unwrap_or_default();
        let slots = if goal.policies.contains(&PolicyName(Policy::Instance)) {
            goal.replicas
        } else {
            0
        };
        for (slot, number) in instance4.split_off(&slots) {
            let rest = self.rest_of_slot(name, slot);
            numbers.to_mut().instances4.release(number, rest);
        }
        if let Some(space) = space4 {
            for slot in 0..slots {
                if let std::collections::btree_map::Entry::Vacant(entry) = instance4.entry(slot) {
                    let size = 1 << space.number_bits();
                    let pool = &mut numbers.to_mut().instances4;
                    let owner = (name.clone(), Some(slot));
                    entry.insert(self.take_next(pool, owner, size, "IPv4 instance numbers")?);
                }
            }
        }
        Ok(Service {
            awaits_dependencies: self.must_await(name, goal, &template),
            restarts: template.restarts,
            keeping_since_ms: match self.goal(name) {
                Some(before) if goal.keeps_image_volumes && !before.keeps_image_volumes => {
                    Some(self.log_time_ms)
                }
                _ => known.and_then(|it| it.keeping_since_ms),
            },
            creates_folders: known.is_some_and(|it| it.creates_folders && *it.template == template),
            number6,
            number4,
            instance4,
            template: match known {
                Some(known) if *known.template == template => known.template.clone(),
                _ => Arc::new(template),
            },
            decisions: known.map_or_else(BTreeMap::new, |known| {
                let kept = known.decisions.range(..goal.replicas);
                kept.map(|(slot, decision)| (*slot, decision.clone()))
                    .collect()
            }),
            refused_by: BTreeMap::new(),
            versions: known.map_or_else(|| self.first_version(), |it| it.versions.clone()),
            completed: known.map_or_else(BTreeMap::new, |known| {
                let kept = known.completed.range(..goal.replicas);
                kept.map(|(slot, it)| (*slot, it.clone())).collect()
            }),
            preempted: known.map_or_else(BTreeMap::new, |known| {
                let kept = known.preempted.range(..goal.replicas);
                kept.map(|(slot, it)| (*slot, it.clone())).collect()
            }),
            scalings: known.and_then(|known| known.scalings.clone()),
            gap_clusters: known.map_or_else(BTreeMap::new, |known| {
                let kept = known.gap_clusters.range(..goal.replicas);
                kept.map(|(slot, it)| (*slot, it.clone())).collect()
            }),
            gaps: known.map_or_else(BTreeSet::new, |known| {
                known.gaps.range(..goal.replicas).copied().collect()
            }),
            by_hand: known
                .filter(|_| self.is_placed_by_the_same(name, spec))
                .map_or_else(BTreeSet::new, |known| {
                    known.by_hand.range(..goal.replicas).copied().collect()
                }),
        })
    }

    /// Whether `spec` leaves the service's own placement goals unchanged.
    fn is_placed_by_the_same(&self, name: &ServiceName, spec: &Application) -> bool {
        let known = self.applications.get(&spec.name);
        known.is_some_and(|known| goals_of(&known.spec, name) == goals_of(spec, name))
    }

    /// The number that `owner` had, while it rests; else the next one.
    fn take_next(
        &self,
        pool: &mut Pool,
        owner: Owner,
        size: u32,
        what: &str,
    ) -> Result<u32, Refusal> {
        let before = (self.supports(Feature::KeptAddresses)).then(|| pool.take_back(&owner));
        match before.flatten() {
            Some(number) => Ok(number),
            None => pool.take(size, what),
        }
    }

    /// The number that the owner of `service` asks for.
    fn take_wanted(
        &self,
        pool: &mut Pool,
        service: &ServiceName,
        number: u32,
        vip: WantedVip,
    ) -> Result<u32, Refusal> {
        let owner = (service.clone(), None);
        if self.supports(Feature::KeptAddresses) && pool.was_of(number, &owner) {
            pool.wake_one(number);
        }
        vip.take(pool, number)
    }

    fn rest_of(&self, service: &ServiceName) -> Quarantine {
        Quarantine {
            until_ms: self.log_time_ms + REST_MS,
            after: Some((service.clone(), self.next_epoch)),
            slot: None,
        }
    }

    fn rest_of_slot(&self, service: &ServiceName, slot: u32) -> Quarantine {
        Quarantine {
            slot: (self.supports(Feature::KeptAddresses)).then_some(slot),
            ..self.rest_of(service)
        }
    }

    /// An IPv4 instance number for a pod; `None` if the mesh has none left.
    pub(crate) fn take_instance4(&mut self) -> Option<u32> {
        let size = 1 << self.mesh.as_ref()?.space4()?.number_bits();
        let pool = &mut self.numbers.instances4;
        pool.take(size, "IPv4 instance numbers").ok()
    }

    pub(crate) fn release_instance4(&mut self, service: &ServiceName, number: u32) {
        let rest = self.rest_of(service);
        self.numbers.instances4.release(number, rest);
    }

    /// The `instance` VIP of a service with these numbers.
    pub(crate) fn instance_vip(
        &self,
        name: &ServiceName,
        instance: u32,
        number4: Option<u32>,
    ) -> Option<Vip> {
        let (mesh, policy) = (self.mesh.as_ref()?, Policy::Instance);
        let number6 = self.services.get(name)?.number6;
        Some(Vip {
            policy: PolicyName(policy),
            instance: Some(instance),
            addr6: address6(mesh.space6()?, policy, number6, instance),
            addr4: mesh
                .space4()
                .zip(number4)
                .and_then(|(space, number)| space.encode(Name4::Vip { policy, number }))
                .map(Into::into),
        })
    }

    /// Removes a service: quarantines its addresses and stops its instances.
    fn end_service(&mut self, name: &ServiceName) {
        let Some(service) = self.services.remove(name) else {
            return;
        };
        self.touch_service(name, Touch::Bindings);
        self.mark(ObjectKey::Service(name.clone()));
        self.updates.remove(name);
        self.forget_replaced(name);
        let rest = self.rest_of(name);
        self.numbers
            .services6
            .release(service.number6, rest.clone());
        if let Some(number) = service.number4 {
            self.numbers.services4.release(number, rest.clone());
        }
        for (slot, number) in &service.instance4 {
            let rest = self.rest_of_slot(name, *slot);
            self.numbers.instances4.release(*number, rest);
        }
        let moved = self.migrations.keys().filter(|it| it.service == *name);
        for slot in moved.cloned().collect::<Vec<_>>() {
            self.forget_migration(&slot);
        }
        for (slot, epoch) in self.bindings_at(name.slots()) {
            self.stop_binding(&slot, epoch);
        }
    }

    /// Slots that the specification no longer has: they drain, then they stop.
    pub(super) fn scale_down(&mut self, spec: &Application) {
        let beyond: Vec<_> = spec
            .services
            .iter()
            .map(|(service, goal)| {
                let service = spec.name.service(service);
                service.slot(goal.replicas)..=service.slot(u32::MAX)
            })
            .collect();
        let gone: Vec<Slot> = beyond
            .iter()
            .flat_map(|beyond| self.slots.range(beyond.clone()))
            .map(|(slot, _)| slot.clone())
            .collect();
        let deadline_ms = self.log_time_ms + DRAIN_MS;
        for slot in gone {
            self.forget_migration(&slot);
            for (slot, epoch) in self.bindings_at(slot.clone()..=slot.clone()) {
                let binding = self.slots.get_mut(&slot).and_then(|b| b.get_mut(&epoch));
                match binding {
                    Some(binding) if binding.state == BindingState::Active => {
                        self.set_state(&slot, epoch, BindingState::Draining { deadline_ms });
                        if self.unreachable(&slot, epoch) {
                            self.stop_binding(&slot, epoch);
                        }
                    }
                    Some(binding) if binding.state == BindingState::Probing => {
                        self.stop_binding(&slot, epoch);
                    }
                    _ => {}
                }
            }
        }
        // A migration of a slot that is gone is gone too, also where nothing is bound any more.
        let gone: Vec<Slot> = beyond
            .into_iter()
            .flat_map(|beyond| self.migrations.range(beyond))
            .map(|(slot, _)| slot.clone())
            .collect();
        for slot in gone {
            self.forget_migration(&slot);
        }
    }

    pub(super) fn forget_migration(&mut self, slot: &Slot) {
        if self.migrations.remove(slot).is_some() {
            self.mark(ObjectKey::Migration(slot.clone()));
        }
    }

    /// All services of a service's application.
    pub(crate) fn siblings(&self, service: &ServiceName) -> impl Iterator<Item = ServiceName> {
        let state = self.applications.get(&service.app()).into_iter();
        state.flat_map(|it| services_of(it))
    }

    /// The `backends` of a service.
    pub fn members<'a>(
        &'a self,
        group: &ServiceName,
    ) -> impl Iterator<Item = ServiceName> + use<'a> {
        let (app, goal) = (group.app(), self.goal(group).into_iter());
        goal.flat_map(|it| &it.backends)
            .map(move |it| app.service(it))
    }

    /// The VIPs of a service, by policy and instance; none when there is no such service.
    #[must_use]
    pub fn vips(&self, name: &ServiceName) -> Vec<Vip> {
        let (Some(mesh), Some(service), Some(goal)) =
            (&self.mesh, self.services.get(name), self.goal(name))
        else {
            return Vec::new();
        };
        let Some(space6) = mesh.space6() else {
            return Vec::new();
        };
        let space4 = mesh.space4();
        let vip = |policy: Policy, instance: Option<u32>, number4: Option<u32>| Vip {
            policy: PolicyName(policy),
            instance,
            addr6: address6(space6, policy, service.number6, instance.unwrap_or(0)),
            addr4: space4
                .zip(number4)
                .and_then(|(space, number)| space.encode(Name4::Vip { policy, number }))
                .map(Into::into),
        };
        let mut vips = Vec::new();
        for PolicyName(policy) in goal.policies.iter().copied() {
            if policy == Policy::Instance {
                vips.extend((0..goal.replicas).map(|instance| {
                    let number4 = service.instance4.get(&instance).copied();
                    vip(policy, Some(instance), number4)
                }));
            } else {
                vips.push(vip(policy, None, service.number4));
            }
        }
        vips
    }
}

fn services_of(state: &AppState) -> impl Iterator<Item = ServiceName> {
    let AppState { spec, .. } = state;
    spec.services.keys().map(|name| spec.name.service(name))
}

/// A service's placement inputs, except the locations of other services.
fn goals_of<'a>(spec: &'a Application, name: &ServiceName) -> impl PartialEq + use<'a> {
    let service = spec.services.get(&name.service);
    let service = service.map(|it| (it.requests, &it.constraints, &it.ingress, it.spread));
    let limits = spec.links.iter().filter(|link| {
        link.max_latency.is_some() && (link.from == name.service || link.to == *name)
    });
    let limits = limits.map(|link| (&link.from, &link.to, link.max_latency, link.policy));
    (service, limits.collect::<Vec<_>>(), spec.weights)
}

fn address6(space: Mesh6, policy: Policy, service: u32, instance: u32) -> std::net::Ipv6Addr {
    space
        .encode(Name6::Vip {
            policy,
            service,
            instance,
        })
        .into()
}

fn template(
    spec: &Application,
    name: &ServiceName,
    goal: &goal::Service,
    claims: &Claims,
) -> Template {
    let (mut runtime, borrowed) = (goal.runtime.clone(), borrowed(name, goal, claims));
    // Settings that do not change what an instance sees replace none.
    for volume in &mut runtime.volumes {
        volume.shared.take_if(|shared| *shared);
        volume
            .claim_name
            .take_if(|_| !borrowed.contains_key(&volume.name));
        volume.create = false;
    }
    let links = || spec.links.iter().filter(|link| link.from == name.service);
    // In a project a new service on one of its networks replaces no instance, as under Docker.
    let is_project = spec.project.is_some();
    Template {
        image: goal.image.clone(),
        command: goal.command.clone(),
        env: goal.env.clone(),
        ports: goal.ports.clone(),
        requests: goal.requests,
        writers: goal.writers,
        calls: links()
            .filter(|link| link.implied.is_none() && !(is_project && link.to.is_of(&spec.name)))
            .map(|link| link.to.clone())
            .collect(),
        calls_all: is_project || links().any(|link| link.implied == Some(goal::Implied::All)),
        one_per_node: goal.spread == Some(goal::Spread::Node),
        runtime,
        borrowed,
        restarts: 0,
    }
}

/// The refusal of an attempt to change a service's address.
const FIXED: &str = "is not the one it has, and addresses are for a service's life: delete the service first, or leave vips out";

/// The numbers encoded in requested VIPs, each with its address.
#[derive(Default)]
struct RequestedNumbers {
    number6: Option<(u32, WantedVip)>,
    number4: Option<(u32, WantedVip)>,
}

#[derive(Clone)]
struct WantedVip {
    path: String,
    address: String,
}

impl WantedVip {
    fn refuse(self, problem: &str) -> Refusal {
        Refusal::Vip {
            path: self.path,
            address: self.address,
            problem: problem.to_owned(),
        }
    }

    fn take(self, pool: &mut Pool, number: u32) -> Result<u32, Refusal> {
        match pool.take_this(number) {
            NumberStatus::Free => Ok(number),
            NumberStatus::InUse => Err(self.refuse("is another service's: choose another")),
            NumberStatus::Resting => Err(self
                .refuse("was another service's and rests for 10 minutes: choose another or wait")),
        }
    }
}

impl RequestedNumbers {
    fn of(mesh: &Mesh, path: &str, goal: &goal::Service) -> Result<Self, Refusal> {
        let mut wanted = Self::default();
        for (PolicyName(policy), addresses) in &goal.vips {
            for address in addresses {
                let vip = WantedVip {
                    path: format!("{path}.vips"),
                    address: address.to_string(),
                };
                let (number, place) = match address {
                    std::net::IpAddr::V4(address) => (
                        number4(mesh.space4(), address.to_bits(), *policy),
                        &mut wanted.number4,
                    ),
                    std::net::IpAddr::V6(address) => (
                        number6(mesh.space6(), address.to_bits(), *policy),
                        &mut wanted.number6,
                    ),
                };
                let Some(number) = number else {
                    let prefix = match address {
                        std::net::IpAddr::V4(_) => mesh
                            .prefix4
                            .map_or_else(|| "no IPv4 space".to_owned(), |p| p.to_string()),
                        std::net::IpAddr::V6(_) => mesh.prefix6.to_string(),
                    };
                    let problem = format!(
                        "is no VIP of policy {} in this mesh ({prefix})",
                        policy.name()
                    );
                    return Err(vip.refuse(&problem));
                };
                match place {
                    Some((other, _)) if *other != number => {
                        return Err(vip.refuse(
                            "has another number than the service's other asked-for address: all policies share one",
                        ));
                    }
                    _ => *place = Some((number, vip)),
                }
            }
        }
        Ok(wanted)
    }
}

fn number4(space: Option<Mesh4>, address: u32, want: Policy) -> Option<u32> {
    match space?.decode(address)? {
        Name4::Vip { policy, number } if policy == want && policy != Policy::Instance => {
            Some(number)
        }
        _ => None,
    }
}

fn number6(space: Option<Mesh6>, address: u128, want: Policy) -> Option<u32> {
    match space?.decode(address)? {
        Name6::Vip {
            policy, service, ..
        } if policy == want && policy != Policy::Instance => Some(service),
        _ => None,
    }
}
