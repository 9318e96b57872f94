//! The volumes that go along when a slot moves: also those that no instance mounts now, since a rollback or a
//! returning service would otherwise find them on another host than the rest.

use std::collections::BTreeSet;

use control_model::{feature::Feature, name::Slot};

use super::Mounted;
use crate::base::KnowledgeBase;

impl KnowledgeBase {
    /// The volumes that belong with the slot's and that nothing mounts, wherever they are.
    pub(crate) fn unmounted_volumes(&self, slot: &Slot) -> Vec<Mounted> {
        if !self.supports(Feature::Generations) {
            return Vec::new();
        }
        let mut found = Vec::new();
        for holder in self.tied_holders(slot) {
            let records = self.volumes_of(&holder).iter();
            let names = records
                .filter(|it| it.host_path.is_none())
                .map(|it| &it.name);
            let volumes = BTreeSet::from_iter(names).into_iter();
            found.extend(
                volumes
                    .map(|it| Mounted::held(&holder, it))
                    .filter(|volume| {
                        // One that is merely found may be a directory that 0.3.0 has made for itself.
                        self.data_copy(volume).is_some_and(|it| {
                            (it.is_home() || it.copy.stamp.is_some())
                                && !self.is_volume_in_use(&holder, it)
                        })
                    }),
            );
        }
        if !found.is_empty() {
            let mounted = self.group_volumes(slot);
            found.retain(|it| mounted.iter().all(|own| own.id() != it.id()));
        }
        found
    }

    /// The slot, and those that share a claim with it or did so when they last ran.
    fn tied_holders(&self, slot: &Slot) -> BTreeSet<Slot> {
        let (app, mut tied) = (slot.service.app(), BTreeSet::from([slot.clone()]));
        let Some(state) = self
            .applications
            .get(&app)
            .filter(|_| self.claims.contains_key(&app))
        else {
            return tied;
        };
        let sharing = state.spec.sharing(&slot.service.service);
        tied.extend(self.group_volumes(slot).into_iter().map(|it| it.holder));
        let holders = self.volumes_of_app(&app).map(|it| it.0);
        tied.extend(
            holders
                .filter(|it| sharing.contains(&it.service.service))
                .cloned(),
        );
        let homes = self.volumes_of_app(&app).filter(|it| it.1.is_home());
        let pairs =
            homes.flat_map(|(holder, it)| it.beside.iter().map(move |other| [holder, other]));
        let mut open = Vec::from_iter(pairs);
        loop {
            let touches = |pair: &mut [&Slot; 2]| pair.iter().any(|it| tied.contains(*it));
            let reached = Vec::from_iter(open.extract_if(.., touches).flatten().cloned());
            if reached.is_empty() {
                return tied;
            }
            tied.extend(reached);
        }
    }
}
