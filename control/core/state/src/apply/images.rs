//! Takes the images that instances report.

use control_model::{
    feature::Feature,
    host::NodeNeeds,
    image::ResolvedImage,
    name::{ServiceName, Slot},
    placement::Reservation,
    report::{InstanceReport, Phase},
    table::BindingState,
};

use crate::{
    applications::Applications,
    base::KnowledgeBase,
    bindings::{Binding, Bindings},
    clusters::Clusters,
    eligibility::{View, stay},
    meta::Meta,
    template::Template,
};

/// True if the binding's image is known, and no usable node of its cluster can run it.
pub(super) fn lacks_platform(kb: &KnowledgeBase, name: &ServiceName, binding: &Binding) -> bool {
    let Template {
        image,
        command,
        runtime,
        ..
    } = &*binding.template;
    let needs = NodeNeeds::of(
        image.as_deref(),
        command,
        runtime,
        kb.applications.pinned_image(name, binding),
    );
    let mut nodes = kb
        .clusters
        .get(&binding.cluster)
        .into_iter()
        .flat_map(|it| &it.nodes);
    needs.image_arch.is_some()
        && !nodes.any(|(name, node)| {
            node.report.ready
                && kb.clusters.node_drain(&binding.cluster, name).is_none()
                && needs.admits(&node.report.host)
        })
}

/// True if the binding's image rules out its cluster, and the slot can go to another.
pub(super) fn can_follow_image(kb: &mut KnowledgeBase, slot: &Slot, binding: &Binding) -> bool {
    if !lacks_platform(kb, &slot.service, binding) || stay(kb, slot).is_some() {
        return false;
    }
    kb.settle();
    kb.clusters.keys().any(|cluster| {
        let view = View::around(kb, kb.meta.log_time_ms(), slot, cluster);
        view.refusals(slot, cluster, Reservation::New).is_empty()
    })
}

/// Applies the image part of a report on a binding of the reporting cluster.
pub(super) fn report_image(
    meta: &Meta,
    clusters: &Clusters,
    bindings: &mut Bindings,
    applications: &mut Applications,
    slot: &Slot,
    report: &InstanceReport,
) {
    if !meta.supports(Feature::Containers) {
        return;
    }
    let epoch = report.id.epoch;
    let waits = matches!(report.phase, Phase::Starting | Phase::NotReady);
    match waits && report.image.is_pulling {
        true => bindings.begin_pull(meta, slot, epoch),
        false => bindings.end_pull(meta, slot, epoch),
    }
    let binding = bindings.binding(slot, epoch);
    let (Some(binding), Some(resolved)) = (binding, &report.image.resolved) else {
        return;
    };
    let reference = binding.template.image.as_deref();
    let named = reference.and_then(|it| it.split_once('@'));
    if reference.is_none()
        || resolved.is_pushed && meta.level() < Feature::Uploads.level()
        || named.is_some_and(|(_, digest)| digest != resolved.digest)
    {
        return;
    }
    let is_wanted = binding.state != BindingState::Stopping;
    let template = binding.version().clone();
    let is_open = is_wanted && applications.pinned_image(&slot.service, binding).is_none();
    let credible = is_open.then(|| {
        credible(
            meta,
            clusters,
            bindings,
            applications,
            (&slot.service, binding),
            resolved,
        )
    });
    bindings.set_digest(slot, epoch, &resolved.digest);
    if let Some(image) = credible.flatten() {
        applications.pin(&slot.service, &template, &image);
    }
}

/// The part of a reported image that all instances of the version are to follow. A limited cluster speaks for a service that
/// runs nowhere else, and otherwise needs a witness of the digest.
fn credible(
    meta: &Meta,
    clusters: &Clusters,
    bindings: &Bindings,
    applications: &Applications,
    (name, binding): (&ServiceName, &Binding),
    reported: &ResolvedImage,
) -> Option<ResolvedImage> {
    let mut image = reported.clone();
    image.is_stale &= meta.supports(Feature::Sites);
    let allowed = applications.goal(name).map(|it| &it.constraints.clusters);
    let is_own = allowed.is_some_and(|it| it.iter().eq([&binding.cluster]));
    if is_own || !clusters.is_limited(meta, &binding.cluster) {
        return Some(image);
    }
    if let Some(pushed) = applications.pushed_image(&name.namespace, binding.version()) {
        return (pushed.digest == image.digest).then_some(pushed);
    }
    let mut others = bindings.range(name.slots()).flat_map(|it| it.1.values());
    let has_witness = others.any(|it| {
        it.cluster != binding.cluster
            && it.version() == binding.version()
            && *it.digest == image.digest
    });
    // Nobody is a witness of the rest.
    has_witness.then(|| image.digest_only())
}
