//! Services with `backends`, whose VIPs lead to the instances of their members.
//!
//! A table that holds one holds its members too, even if nobody may call those. Nodes thus probe and drain each instance
//! under its own name.

use netmanager_table::{Backend, BackendState, Service};

use crate::goal::MAX_REPLICAS;

/// The first entry of each member among the `known` services.
pub fn members<'a, I: Iterator<Item = &'a Service>>(
    group: &Service,
    known: impl Fn() -> I,
) -> impl Iterator<Item = &'a Service> {
    let names = group.members.iter();
    names.filter_map(move |name| known().find(|it| it.name == *name))
}

/// The backends of a group, from those of each member in turn. They serve the group's target ports.
pub fn merge(group: &Service, members: impl Iterator<Item = Vec<Backend>>) -> Vec<Backend> {
    let each = members.zip(1..).flat_map(|(backends, member)| {
        let serving = backends
            .into_iter()
            .filter(|it| it.state != BackendState::Probing);
        serving.map(move |it| Backend {
            instance: it.instance.saturating_add(member * MAX_REPLICAS),
            ports: None,
            ..it
        })
    });
    // Those from before it had members still drain.
    let own = group
        .backends
        .iter()
        .filter(|it| it.instance < MAX_REPLICAS);
    own.cloned().chain(each).collect()
}

/// The name of the service whose instance a backend is.
#[must_use]
pub fn owner<'a>(service: &'a Service, backend: &Backend) -> &'a String {
    let member = (backend.instance / MAX_REPLICAS).checked_sub(1);
    member
        .and_then(|it| service.members.get(it as usize))
        .unwrap_or(&service.name)
}
