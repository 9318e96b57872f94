//! Assignment projection: the instances that one cluster must run or stop.
//!
//! An assignment list is complete. Stops come first, so that a cluster stops the instances that were bound elsewhere
//! before it starts any. An agent reports [`Phase::Stopped`] even for an instance that
//! it does not know, because only that report clears an owed stop. It may forget an instance that it has reported as
//! stopped and that no list names.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use control_model::{
    assignment::{Assignment, NodeSpread, Run, Want},
    feature::Feature,
    goal::Runtime,
    goal::external::{Forwarding, Sharing},
    name::{InstanceId, Name, ServiceName, Slot},
    report::Phase,
    table::BindingState,
};

use self::callees::Callees;
use crate::{
    base::KnowledgeBase,
    bindings::Binding,
    query::{backups, copies, data, exposure, versions},
    table,
    template::Template,
};

pub mod callees;
mod checks;
mod folders;
mod movers;

/// The assignments of `cluster`, stops first.
#[must_use]
pub fn project(kb: &KnowledgeBase, cluster: &Name) -> Vec<Assignment> {
    project_some(kb, cluster, None)
}

/// Those of these applications, or all.
#[must_use]
pub fn project_some(
    kb: &KnowledgeBase,
    cluster: &Name,
    applications: Option<&BTreeSet<String>>,
) -> Vec<Assignment> {
    let stop = |id: InstanceId, runtime: &Runtime| Assignment {
        id,
        want: Want::Stop,
        grace_ms: runtime.stop_grace_ms(),
        is_live: false,
        template_hash: None,
    };
    let owed = kb
        .bindings
        .owed_stops()
        .get(cluster)
        .into_iter()
        .flatten()
        .filter(|id| applications.is_none_or(|it| it.contains(id.application())))
        .cloned();
    let owed = owed.map(|id| {
        // The instance's own template is gone; only the service's current one is known.
        let slot = Slot::of(&id).ok();
        let service = slot.and_then(|slot| kb.applications.service(&slot.service));
        match service {
            Some(service) => stop(id, &service.template.runtime),
            None => stop(id, &Runtime::default()),
        }
    });
    let mut stops: Vec<Assignment> = owed.collect();
    let mut runs = Vec::new();
    // Replicas share their template.
    let mut hashes = BTreeMap::new();
    let mut hash_of =
        |it: &Arc<Template>| *hashes.entry(Arc::as_ptr(it)).or_insert_with(|| it.hash());
    let (index, mut callees) = (kb.index(), None);
    let slots = index
        .within(cluster)
        .into_iter()
        .filter(|service| applications.is_none_or(|it| it.contains(&service.app().to_string())))
        .flat_map(|service| kb.bindings.range(service.slots()));
    for (slot, bindings) in slots {
        for (epoch, binding) in bindings.iter().filter(|(_, b)| b.cluster == *cluster) {
            let id = slot.at(*epoch);
            if binding.state == BindingState::Stopping {
                stops.push(stop(id, &binding.template.runtime));
            } else if !binding.is_withheld {
                runs.push(Assignment {
                    want: Want::Run(Box::new(run(kb, slot, *epoch, binding, &mut callees))),
                    id,
                    grace_ms: binding.template.runtime.stop_grace_ms(),
                    is_live: binding.state == BindingState::Active,
                    template_hash: kb.meta.supports(Feature::TemplateHashes).then(|| {
                        binding
                            .started_hash
                            .unwrap_or_else(|| hash_of(&binding.template))
                    }),
                });
            }
        }
    }
    stops.extend(runs);
    stops
}

/// The callees of the last instance, which the next replica shares.
type LastCallees<'a> = Option<(&'a ServiceName, &'a Arc<Template>, Callees)>;

fn run<'a>(
    kb: &KnowledgeBase,
    slot: &'a Slot,
    epoch: u64,
    binding: &'a Binding,
    last: &mut LastCallees<'a>,
) -> Run {
    let template = &binding.template;
    last.take_if(|it| *it.0 != slot.service || !Arc::ptr_eq(it.1, template));
    let (.., callees) = last.get_or_insert_with(|| {
        let mut calls = Cow::Borrowed(&template.calls);
        if template.calls_all {
            calls
                .to_mut()
                .extend(kb.applications.called_siblings(&slot.service));
        }
        let callees = Callees::of(kb, &slot.service, &binding.cluster, &calls);
        (
            &slot.service,
            template,
            callees.fit(kb, &binding.cluster, template),
        )
    });
    let goal = kb.applications.goal(&slot.service);
    let (hosts, instance_hosts) = (callees.hosts.clone(), callees.instance_hosts.clone());
    let mut env = callees.env.clone();
    env.extend(template.env.clone());
    env.insert("WEFT_SERVICE".to_owned(), slot.service.to_string());
    env.insert("WEFT_INSTANCE".to_owned(), slot.instance.to_string());
    env.insert("WEFT_EPOCH".to_owned(), epoch.to_string());
    env.insert("WEFT_CLUSTER".to_owned(), binding.cluster.to_string());
    let mut run = Run {
        image: template.image.clone(),
        command: template.command.clone(),
        env,
        hosts,
        requests: template.requests,
        ports: template.ports.clone(),
        writers: template.writers,
        secrets: kb.access.secrets().of(
            &slot.service,
            kb.applications.site_of(&slot.service),
            template,
        ),
        runtime: template.runtime.clone(),
        has_completed: binding.phase == Phase::Completed,
        existing_volumes: data::existing_volumes(kb, slot, binding),
        spread: template.one_per_node.then_some(NodeSpread {
            restarts: template.restarts,
        }),
        pinned_image: kb
            .applications
            .ordered_image(&slot.service, binding.version()),
        volume_node: data::volume_node(kb, slot, binding),
        preferred_node: checks::preferred_node(kb, slot, epoch, binding),
        has_begun: binding.runs_once() && !binding.node.is_empty(),
        must_listen: kb.applications.must_listen(slot, binding),
        instance_hosts,
        any_port: goal.is_some_and(|it| it.any_port),
        publishes_unready: versions::publishes_unready(kb, &slot.service),
        closes_connections: goal.is_some_and(|it| it.closes_connections),
        borrowed: template.borrowed.clone(),
        group: folders::group(kb, slot, binding).map(Box::new),
        new_folders: folders::new_folders(kb, slot, binding),
        keeps_image_volumes: goal.is_some_and(|it| it.keeps_image_volumes),
        keeps_layer: goal.is_some_and(|it| it.keeps_layer),
        old_uploads: kb.applications.old_uploads(&slot.service, template),
        own_names: callees::own_names(kb, slot),
        transfer: data::last_transfer(kb, slot),
        copies: copies::copy_orders(kb, slot, binding),
        mover: None,
        sharing: Sharing::default(),
        max_processes: kb.access.max_processes(&slot.service.namespace),
        backup: kb
            .applications
            .makes_backups(slot)
            .then(|| backups::backup_order(kb, slot))
            .flatten()
            .map(Box::new),
    };
    if let Some(target) = template.runtime.external.as_deref() {
        let (mesh, unprobed) = (
            table::prefixes(kb, &binding.cluster),
            &run.runtime.unprobed_ports,
        );
        run.command = Forwarding::new(target.clone(), &run.ports, unprobed, mesh).command();
        run.runtime.readiness = Some(Forwarding::probe());
        run.sharing = goal.map(|it| Sharing::of(&it.policies)).unwrap_or_default();
        // With `links: all`, the target's name would lead to its own VIP.
        (run.hosts, run.instance_hosts) = Default::default();
    }
    movers::order_mover(kb, slot, &mut run);
    checks::order_check(kb, slot, epoch, binding, &mut run);
    if !exposure::may_deliver(kb, &slot.service, binding) {
        run.withhold_secrets();
    }
    run
}
