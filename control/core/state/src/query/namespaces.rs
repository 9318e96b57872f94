//! A namespace's use of its quota and its privileges.

use std::collections::BTreeSet;

use control_model::{
    goal::Application,
    name::{AppName, Name, ServiceName},
};

use crate::{access::Amounts, applications::Applications, bindings::Bindings, template::Template};

#[must_use]
pub fn privileged_services(
    bindings: &Bindings,
    applications: &Applications,
    namespace: &Name,
) -> BTreeSet<ServiceName> {
    let templates = templates_in_use(bindings, applications, namespace);
    let asking = templates.filter(|it| it.1.runtime.privilege().is_some());
    asking.map(|it| it.0.clone()).collect()
}

/// The templates of a namespace's goals and instances, and of the versions to which its updates may go back.
pub(crate) fn templates_in_use<'a>(
    all_bindings: &'a Bindings,
    applications: &'a Applications,
    namespace: &'a Name,
) -> impl Iterator<Item = (&'a ServiceName, &'a Template)> {
    let services = (applications.services().iter()).filter(move |it| it.0.namespace == *namespace);
    let wanted = services.flat_map(|(name, service)| {
        let update = applications.updates().get(name);
        let fallback = update.and_then(|it| service.versions.get(it.fallback));
        let all = [Some(&*service.template), fallback.map(|it| &*it.template)];
        all.into_iter().flatten().map(move |it| (name, it))
    });
    let slots = (all_bindings.iter()).filter(move |it| it.0.service.namespace == *namespace);
    wanted.chain(
        slots.flat_map(|(slot, bindings)| {
            bindings.values().map(|it| (&slot.service, &*it.template))
        }),
    )
}

/// A namespace's usage, with `instead` added or replacing the application of its name.
#[must_use]
pub fn usage(
    applications: &Applications,
    namespace: &Name,
    instead: Option<&Application>,
) -> Amounts {
    let first = AppName {
        namespace: namespace.clone(),
        name: Name::least(),
    };
    let known = applications.range(first..);
    let known = known.take_while(|(name, _)| name.namespace == *namespace);
    let others = known.filter(|(name, _)| instead.is_none_or(|it| it.name != **name));
    let all = others.map(|(_, state)| &state.spec).chain(instead);
    all.map(Amounts::of).fold(Amounts::default(), Amounts::plus)
}
