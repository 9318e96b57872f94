//! The stories of a Kubernetes user, in their order; each claim is checked on the real clusters.

mod annotated;
mod attachments;
mod bpffs;
mod chart;
mod failed_install;
mod faults;
mod goals;
mod host;
mod load;
mod nodes;
mod partition;
mod paths;
pub(super) mod pods;
mod published;
mod reboots;
mod refusals;
mod release;
mod restricted;
mod services;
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

/// Claims that need only the installed mesh, and leave it as it was.
pub(super) type Story = fn(&Testbed) -> Result<()>;

/// The stories of `cargo xtask kubernetes stories`, in their order.
pub(super) const NAMED: &[(&str, Story)] = &[
    // Last, because a node loses its pins.
    ("bpffs", bpffs::show),
];

pub(super) fn tell(bed: &Testbed, scope: Scope) -> Result<()> {
    // As hardened images have it.
    bed.paris.on(
        "n2",
        "sysctl -qw net.ipv6.conf.{all,default}.disable_ipv6=1",
    )?;
    let before = chart::node_states(bed)?;
    install(bed)?;
    join(bed)?;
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
