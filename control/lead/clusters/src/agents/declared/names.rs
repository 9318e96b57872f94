//! The services for which a cluster's agent keeps DNS names.

use std::collections::BTreeSet;

use control_api::{
    declared::{Exports, GrantedService, Names},
    stream::MESSAGE_LIMIT,
};
use control_model::goal::Grantee;
use control_state::table;

use super::Round;

pub(super) fn granted(round: &Round<'_>, exports: &Exports) -> Option<Names> {
    let base = exports.wants_names.then_some(round.base)?;
    let mut names = Names {
        mesh: table::prefixes(base, round.cluster),
        ..Names::default()
    };
    let has_ipv4 = names.mesh.iter().any(|it| it.addr().is_ipv4());
    // A message beyond the stream's limit would end the cluster's lease.
    let mut room = MESSAGE_LIMIT / 2;
    let specs = base.applications().values().map(|it| &it.spec);
    let specs =
        specs.filter(|it| (it.member.as_ref()).is_none_or(|it| it.cluster == *round.cluster));
    for spec in specs.filter(|it| !it.grants.is_empty() && !base.declared().is_generated(&it.name))
    {
        for (short, goal) in spec.services.iter().filter(|it| !it.1.ports.is_empty()) {
            let grants = spec
                .grants
                .iter()
                .filter(|it| it.services.is_empty() || it.services.contains(short));
            let namespaces = BTreeSet::from_iter(grants.filter_map(|it| match &it.to {
                Grantee::Namespace(it) => round.admit(it).ok().map(|()| it.clone()),
                Grantee::HostsOf(_) => None,
            }));
            // The cluster that holds the object has the names in any case.
            let is_own = base.declared().owners.get(&spec.name) == Some(round.cluster)
                && spec.grants.iter().any(|it| {
                    matches!(it.to, Grantee::Namespace(_))
                        && (it.services.is_empty() || it.services.contains(short))
                });
            if namespaces.is_empty() && !is_own {
                continue;
            }
            let name = spec.name.service(short);
            let mut vips = base.applications().vips(base.meta(), &name);
            let is_ready = |vip: &_| table::is_ready_vip(base, &name, vip);
            // A name that vanishes is cached as missing.
            let has_ready = vips.iter().any(|it| it.instance.is_some() && is_ready(it));
            vips.retain_mut(|vip| {
                vip.addr4 = vip.addr4.filter(|_| has_ipv4);
                !has_ready || is_ready(vip)
            });
            let ports = goal.ports.clone();
            let service = GrantedService {
                namespaces,
                ports,
                vips,
            };
            // A member goes by its fleet's name, which is the same in every site.
            let name = spec.fleet_name().map_or(name, |it| it.service(short));
            let bytes = serde_json::to_vec(&(&name, &service)).map_or(usize::MAX, |it| it.len());
            if let Some(left) = room.checked_sub(bytes) {
                room = left;
                names.services.insert(name, service);
            }
        }
    }
    Some(names)
}
