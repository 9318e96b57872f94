//! Changes to the records of one slot's volumes.

use control_model::name::Name;

use crate::volumes::{Mounted, VolumeRecord, VolumeState};

/// Makes the copy of `volume` in `cluster` the slot's data, and abandons the others. Returns its record.
pub(super) fn settle_in<'a>(
    records: &'a mut Vec<VolumeRecord>,
    volume: &Mounted,
    cluster: &Name,
) -> &'a mut VolumeRecord {
    records.retain_mut(|it| {
        let is_left = it.is_of(volume) && it.cluster != *cluster;
        if is_left && it.state != VolumeState::Deleting {
            it.state = VolumeState::Abandoned;
        }
        !is_left || it.is_used || it.bytes.is_some()
    });
    let here = records.iter().enumerate();
    let here = here.filter(|(_, it)| it.is_of(volume) && it.cluster == *cluster);
    let known = here.max_by_key(|(_, it)| (it.is_home(), it.is_kept_data()));
    let at = known.map(|(at, _)| at).unwrap_or_else(|| {
        records.push(unused(volume, cluster));
        records.len() - 1
    });
    let record = &mut records[at];
    if !record.is_home() {
        record.state = VolumeState::Current;
    }
    record
}

pub(super) fn unused(volume: &Mounted, cluster: &Name) -> VolumeRecord {
    VolumeRecord {
        state: VolumeState::Current,
        host_path: volume.host_path.clone(),
        ..VolumeRecord::new(&volume.name, cluster)
    }
}

/// Begins `volume` anew in `cluster` if its copy there was given up with its node.
pub(super) fn leave_node(records: &mut Vec<VolumeRecord>, volume: &Mounted, cluster: &Name) {
    let is_here = |it: &VolumeRecord| it.is_of(volume) && it.cluster == *cluster;
    let is_given_up = |it: &VolumeRecord| {
        matches!(it.state, VolumeState::Released | VolumeState::Abandoned) && !it.node.is_empty()
    };
    let mut here = records.iter().filter(|it| is_here(it)).peekable();
    if here.peek().is_none() || !here.all(is_given_up) {
        return;
    }
    for record in records.iter_mut().filter(|it| is_here(it)) {
        record.state = VolumeState::Abandoned;
    }
    records.push(unused(volume, cluster));
}
