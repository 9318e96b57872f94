//! The orders of checks (`apply/checks.rs`), and of the successors that follow them.

use control_model::{
    assignment::Run,
    mover::{MovedVolume, Mover, Role, TransferLimits},
    name::Slot,
    secret::Value,
    volume::VolumeId,
};

use super::run;
use crate::{
    base::KnowledgeBase,
    bindings::Binding,
    query::{data, slots},
};

/// The node that a check or its instance should take.
pub(super) fn preferred_node(
    kb: &KnowledgeBase,
    slot: &Slot,
    epoch: u64,
    binding: &Binding,
) -> Option<String> {
    let migration = kb
        .bindings
        .migration(slot)
        .filter(|it| it.target == epoch)?;
    let node = match &binding.checks {
        Some(_) => {
            &kb.bindings
                .live(slot)
                .filter(|_| slots::frees_room(kb, slot, &binding.cluster))?
                .1
                .node
        }
        None => &migration.checked_node,
    };
    (!node.is_empty()).then(|| node.to_string())
}

/// The order that the version of a check would get in its place.
fn successor_order(kb: &KnowledgeBase, slot: &Slot, epoch: u64, check: &Binding) -> Run {
    let binding = Binding {
        template: check.version().clone(),
        checks: None,
        ..check.clone()
    };
    let mut run = run(kb, slot, epoch, &binding, &mut None);
    (run.secrets, run.backup) = ([].into(), None);
    if !data::is_tied(kb, slot, &check.cluster) {
        // It begins with new volumes, also where a user has given up the present ones.
        (run.volume_node, run.copies, run.existing_volumes) = (None, Vec::new(), Vec::new());
        let folders = run.runtime.local_volumes().filter(|it| it.create);
        run.new_folders.extend(folders.map(|it| it.name.clone()));
    }
    run
}

/// Turns the order of a binding into that of a check, if it is one.
pub(super) fn order_check(
    kb: &KnowledgeBase,
    slot: &Slot,
    epoch: u64,
    binding: &Binding,
    run: &mut Run,
) {
    let Some(version) = &binding.checks else {
        return;
    };
    // Kubernetes refuses some claims.
    let claims = version
        .runtime
        .local_volumes()
        .filter(|it| it.upload.is_none())
        .map(|it| MovedVolume {
            id: VolumeId::of(slot, &it.name),
            size: it.size,
            storage_class: it.storage_class.clone(),
        });
    let successor = successor_order(kb, slot, epoch, binding);
    *run = Run {
        volume_node: successor.volume_node.clone(),
        mover: Some(Box::new(Mover {
            transfer: epoch,
            role: Role::Check,
            volumes: claims.collect(),
            secret: Value::default(),
            limits: TransferLimits::default(),
            uses_host: false,
            user: None,
            is_pod: false,
            group: None,
            successor: Some(Box::new(successor)),
        })),
        existing_volumes: Vec::new(),
        group: None,
        new_folders: Vec::new(),
        keeps_image_volumes: false,
        transfer: None,
        copies: Vec::new(),
        backup: None,
        ..std::mem::take(run)
    };
}
