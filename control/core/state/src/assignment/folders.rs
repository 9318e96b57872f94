//! The groups and new host folders in an instance's order.

use control_model::{
    assignment::Group,
    goal::runtime::Volume,
    name::{Name, Slot},
};

use crate::{base::KnowledgeBase, bindings::Binding, clusters::Node, query::data};

/// A reboot empties these, so a folder that is missing there tells of no missing disk.
const VOLATILE: [&str; 3] = ["/run/", "/tmp/", "/var/run/"];

/// The slot's group, for its agent.
pub(super) fn group(kb: &KnowledgeBase, slot: &Slot, binding: &Binding) -> Option<Group> {
    let mut slots = kb.applications.partners(slot);
    slots.first()?;
    slots.push(slot.clone());
    let mut group = Group {
        name: slots.iter().min()?.service.to_string(),
        ..Group::default()
    };
    if data::volume_node(kb, slot, binding).is_some() {
        return Some(group);
    }
    let creates = may_create_folders(kb, slot, binding);
    for goal in slots
        .iter()
        .filter_map(|it| kb.applications.goal(&it.service))
    {
        let runtime = &goal.runtime;
        group.requests = group.requests.plus(goal.requests);
        group.node_selector.extend(runtime.node_selector.clone());
        let common = &group.arch & &runtime.arch;
        if !runtime.arch.is_empty() {
            group.arch = if common.is_empty() {
                runtime.arch.clone()
            } else {
                common
            };
        }
        let volumes = runtime.volumes.iter().filter(|it| !(creates && it.create));
        let paths = volumes.filter_map(|it| it.host_path.as_ref());
        group
            .host_paths
            .extend(paths.chain(runtime.options().devices.values()).cloned());
    }
    Some(group)
}

/// True if no other host can have the slot's folders: it is tied to this one, there is no other, or all have refused.
/// An update creates them too, since a refusal would undo it.
fn may_create_folders(kb: &KnowledgeBase, slot: &Slot, binding: &Binding) -> bool {
    let has_one_host = || {
        let nodes = kb.clusters.all_nodes();
        kb.clusters.len() == 1 && !nodes.into_iter().any(Node::is_worker)
    };
    kb.applications
        .service(&slot.service)
        .is_some_and(|it| it.creates_folders)
        || data::volume_node(kb, slot, binding).is_some()
        || kb.applications.is_on_trial(&slot.service)
        || has_one_host()
}

/// The volumes whose `hostPath` an instance may create.
pub(super) fn new_folders(kb: &KnowledgeBase, slot: &Slot, binding: &Binding) -> Vec<Name> {
    let volumes = kb
        .applications
        .goal(&slot.service)
        .into_iter()
        .flat_map(|it| &it.runtime.volumes);
    let is_new = |volume: &&Volume| {
        let mut records = kb.volumes.volumes_of(slot).iter();
        let path = volume.host_path.as_deref().unwrap_or_default();
        // A folder that is only read has no record.
        let was_there = match volume.creates_untied() {
            true => {
                (kb.applications.service(&slot.service)).is_some_and(|it| it.versions.has_worked)
            }
            false => {
                records.any(|it| it.is_used && it.is_home() && it.host_path == volume.host_path)
            }
        };
        VOLATILE.iter().any(|it| path.starts_with(it)) || !was_there
    };
    let new = volumes.filter(|it| it.create).filter(is_new);
    new.filter(|_| may_create_folders(kb, slot, binding))
        .map(|it| it.name.clone())
        .collect()
}
