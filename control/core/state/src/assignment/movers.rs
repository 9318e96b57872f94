//! The orders of a transfer's movers.

use std::collections::BTreeSet;

use control_model::{
    assignment::Run,
    goal::runtime::ProgramSource,
    mover::{Mover, RestoreContext, Role},
    name::{Name, Slot},
    secret::Value,
    volume::BackupOrder,
};

use crate::{
    base::KnowledgeBase,
    query::{backups, data},
    volumes::{Stage, Volumes},
};

/// The role and the secret of the mover that restores from the backups of this order.
fn restore_role(
    volumes: &Volumes,
    order: Option<BackupOrder>,
    snapshot: &str,
) -> (Role, Option<Value>) {
    let context = order.as_ref().map(|order| {
        let lines = Vec::from_iter(backups::backup_lines(volumes, &order.volumes));
        let is_ordered = |it: &str| order.repositories().any(|own| own == it);
        // A host's report must not lead a mover out of the application's repositories.
        let is_sibling = |it: &&String| {
            let (parts, own) = (it.rsplitn(3, '/'), order.policy.repository.rsplitn(3, '/'));
            let parts = Vec::from_iter(parts);
            matches!(parts[..], [number, service, base] if number.parse::<u32>().is_ok()
                && service.parse::<Name>().is_ok()
                && own.last() == Some(base))
        };
        let left = lines.iter().flat_map(|it| [&it.repository, &it.former]);
        let left = left.filter(is_sibling).filter(|it| !is_ordered(it));
        let others = BTreeSet::from_iter(left.chain(&order.other_repositories).cloned());
        let own = lines.iter().min_by_key(|it| !is_ordered(&it.repository));
        Box::new(RestoreContext {
            line: own.copied().cloned().unwrap_or_default(),
            other_repositories: others.into_iter().collect(),
            claims: order.claims.clone(),
            request: order.request,
        })
    });
    let (repository, secret) = order
        .map(|it| (it.policy.repository, it.secret))
        .unwrap_or_default();
    let role = Role::Restore {
        repository,
        snapshot: snapshot.to_owned(),
        context,
    };
    (role, secret)
}

/// Completes the order of an instance if it is a mover.
pub(super) fn order_mover(kb: &KnowledgeBase, slot: &Slot, run: &mut Run) {
    let Some((number, transfer)) = kb.volumes.transfer_by(&slot.service.app()) else {
        return;
    };
    let request = &transfer.request;
    let check = transfer.checks().find(|it| it.0 == slot.service.service);
    let mut successor = None;
    let (role, secret) = match (
        check,
        &request.snapshot,
        backups::backup_order(kb, &request.slot),
    ) {
        (Some((_, service, template)), ..) => {
            run.pinned_image = kb.applications.ordered_image(service, template);
            run.command = template.check().command;
            successor = Some(Box::new(template.arrival_order(run)));
            (Role::Check, None)
        }
        (_, Some(snapshot), backup) => restore_role(&kb.volumes, backup, snapshot),
        _ if *slot == transfer.receiver() => {
            // Kubernetes makes a volume where its first pod is scheduled.
            let mut templates = transfer.slots.values();
            run.runtime.pod_template =
                templates.find_map(|it| it.runtime.pod_template.as_ref()?.scheduling());
            (Role::Receive, Some(request.key.clone()))
        }
        _ => {
            run.transfer = data::last_transfer(kb, &request.slot);
            run.copies = kb
                .volumes
                .orders_for(transfer.volumes.iter().map(|it| it.id.clone()));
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
            ProgramSource::of(it.image.as_deref(), &it.command, &it.runtime) == ProgramSource::Host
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
