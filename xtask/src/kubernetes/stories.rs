//! The stories of a Kubernetes user, in their order; each claim is checked on the real clusters.

mod annotated;
mod attachments;
mod autoscale;
mod autoscaler;
mod bpffs;
mod chart;
mod churn;
mod claims;
mod console;
mod drains;
mod dry_runs;
mod edits;
mod exec;
pub(super) mod external;
mod failed_install;
mod faults;
pub(super) mod fleet;
mod fleet_sites;
mod foreign;
mod goals;
mod host;
mod hung;
mod image_user;
mod image_volume;
mod ingress;
mod jobs;
pub(super) mod leads;
mod load;
mod multicluster;
mod namespaces;
pub(super) mod neighbours;
mod node_autoscaler;
mod nodes;
mod partition;
mod paths;
mod pod_template;
pub(super) mod pods;
mod policies;
mod primary_address;
mod published;
pub(super) mod qonnect;
pub(super) mod readme;
mod reboots;
mod refusals;
mod release;
mod renewal;
mod restricted;
mod runtimes;
mod services;
mod slow_requests;
mod standby;
mod ten_replicas;
mod values;

use anyhow::{Result, ensure};

use self::partition::Partition;
pub(super) use self::{
    chart::{install, is_in_mesh, join},
    release::upgrade_from,
};
use super::testbed::Testbed;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// The manual, and a lost cluster.
    Demo,
    /// Faults and mistakes too.
    Faults,
}

pub(super) type Story = fn(&Testbed) -> Result<()>;

/// The stories of `cargo xtask kubernetes stories`, in their order. Each needs only the installed mesh, and leaves it as it was.
pub(super) const NAMED: &[(&str, Story)] = &[
    ("multicluster", multicluster::show),
    ("edits", edits::show),
    ("churn", churn::show),
    ("policies", policies::show),
    ("ingress", ingress::show),
    ("jobs", jobs::show),
    ("fleet-sites", fleet_sites::show),
    ("pending-claim", claims::pending),
    ("cut-off", standby::cut_off),
    ("console", console::show),
    ("dry-runs", dry_runs::show),
    ("image-user", image_user::show),
    ("image-volume", image_volume::show),
    ("claims", claims::show),
    ("data", host::data),
    ("pod-template", pod_template::show),
    ("namespaces", namespaces::show),
    ("standby", standby::show),
    ("ten-replicas", ten_replicas::show),
    ("slow-requests", slow_requests::show),
    ("drains", drains::of_paris),
    ("drains-leads", drains::of_berlin),
    ("exec", exec::show),
    ("autoscale", autoscale::show),
    ("autoscale-cpu", autoscale::by_cpu),
    ("hung", hung::show),
    ("autoscaler", autoscaler::show),
    ("primary-address", primary_address::show),
    ("renewal", renewal::show),
    ("node-autoscaler", node_autoscaler::show),
    // Last, because a node loses its pins, and then paris leaves the mesh.
    ("bpffs", bpffs::show),
    ("runtimes", runtimes::show),
];

/// Parts of `cargo xtask kubernetes test` that also run by name. `reboots` leaves the namespace attached, and `failed-install` uninstalls paris.
pub(super) const OF_TEST: &[(&str, Story)] = &[
    ("restricted", |bed| {
        restricted::show(bed);
        Ok(())
    }),
    ("service-fields", |bed| {
        services::show_fields(bed);
        Ok(())
    }),
    ("reboots", reboots::show),
    ("values", |bed| {
        values::show_rendered(bed);
        Ok(())
    }),
    ("gitops", |bed| {
        values::show_gitops(bed);
        Ok(())
    }),
    ("failed-install", failed_install::show),
];

/// The manual without moves and upgrade, beside a user's objects.
pub(super) fn smoke(bed: &Testbed) -> Result<()> {
    let before = chart::node_states(bed)?;
    install(bed)?;
    join(bed)?;
    bed.report.step("an annotated Service and a goal");
    bed.follow("Annotate")?;
    foreign::make(bed)?;
    pods::start(&bed.berlin, &[pods::idle("client", "n1")])?;
    bed.follow("Apply")?;
    bed.soon("the Service answers from both clusters", || {
        annotated::both_answer(bed)
    })?;
    bed.soon("the goal's VIP answers", || goals::serves(bed, load::SITE))?;
    bed.soon("the goal's pod is kept from metadata services", || {
        goals::only_the_site_is_kept_from_metadata(bed)
    })?;
    policies::default_deny(bed)?;
    foreign::is_refused(bed)?;
    foreign::calico_picks_the_nodes_link(bed);
    chart::uninstall(bed, &before)?;
    foreign::are_intact(bed);
    Ok(())
}

pub(super) fn tell(bed: &Testbed, scope: Scope) -> Result<()> {
    // As hardened images have it.
    bed.paris.on(
        "n2",
        "sysctl -qw net.ipv6.conf.{all,default}.disable_ipv6=1",
    )?;
    let before = chart::node_states(bed)?;
    install(bed)?;
    join(bed)?;
    if scope == Scope::Faults {
        multicluster::show(bed)?;
        claims::show(bed)?;
    }
    annotated::export(bed)?;
    paths::across_nats(bed)?;
    goals::apply(bed)?;
    goals::moves(bed)?;
    if scope == Scope::Faults {
        published::show(bed)?;
    }
    chart::upgrade(bed)?;
    let partition = Partition::begin(bed)?;
    let mut rebooted = None;
    if scope == Scope::Faults {
        // These fill the five minutes for which paris is cut off.
        host::show(bed)?;
        attachments::exhaust(bed)?;
        refusals::show(bed)?;
        restricted::show(bed);
        services::show(bed);
        faults::show(bed)?;
        nodes::plugin(bed)?;
        attachments::without_ipv4(bed)?;
        rebooted = Some(reboots::begin(bed));
        attachments::with_clsact(bed)?;
        partition.last(bed)?;
    }
    partition.heal(bed)?;
    goals::delete(bed)?;
    if let Some(begun) = rebooted {
        reboots::end(bed, begun);
    }
    if scope == Scope::Faults {
        attachments::served_by_ipv6(bed)?;
        paths::with_public_address(bed)?;
        nodes::changes(bed)?;
    }
    chart::uninstall(bed, &before)?;
    if scope == Scope::Faults {
        failed_install::show_during(bed, || values::show(bed));
    }
    let manual = bed.manual.borrow();
    ensure!(
        manual.left().is_empty(),
        "commands of the manual were not run: {:?}",
        manual.left()
    );
    Ok(())
}

/// Fails with the text unless it has `wanted`.
fn says(text: &str, wanted: &str) -> Result<()> {
    ensure!(text.contains(wanted), "no {wanted:?} in: {text}");
    Ok(())
}

/// Fails unless something failed with `wanted` in its error.
fn refuses<T: std::fmt::Debug>(result: Result<T>, wanted: &str) -> Result<&'static str> {
    match result {
        Ok(value) => anyhow::bail!("it succeeded: {value:?}"),
        Err(error) => says(&error.root_cause().to_string(), wanted).map(|()| ""),
    }
}
