//! The directory of each claim.

use control_model::{
    name::{AppName, Name, Slot},
    volume::VolumeId,
};

use super::{Volumes, record::VolumeRecord};
use crate::template::Claims;

impl Volumes {
    pub(crate) fn put_claims(&mut self, app: &AppName, claims: Claims) {
        match claims.is_empty() {
            true => self.claims.remove(app),
            false => self.claims.insert(app.clone(), claims),
        };
    }

    pub fn records_of<'a>(&'a self, id: &'a VolumeId) -> impl Iterator<Item = &'a VolumeRecord> {
        let records = id.slot().map_or(&[][..], |slot| self.volumes_of(&slot));
        records
            .iter()
            .filter(|it| it.name == id.name && it.host_path.is_none() && !it.is_aside())
    }

    pub(crate) fn volumes_of_app<'a>(
        &'a self,
        app: &'a AppName,
    ) -> impl Iterator<Item = (&'a Slot, &'a VolumeRecord)> {
        let all = self.volumes.range(app.service(&Name::least()).slot(0)..);
        all.take_while(|(slot, _)| slot.service.is_of(app))
            .flat_map(|(slot, records)| records.iter().map(move |it| (slot, it)))
    }
}
