//! Holds each site's starts and stops against its permits.

use std::collections::{BTreeMap, BTreeSet};

use control_state::fleets::Basis;

use super::{Permit, Process, Record, WaveOracle};
use crate::{
    host::cluster_name,
    users::{Checked, mesh::Mesh, rollouts::intent::CHECK},
};

impl WaveOracle {
    fn has_substitute(&self, process: &Process, place: usize) -> bool {
        let Record {
            substitutes,
            relearned,
            ..
        } = &self.record;
        process.secret.as_ref().is_some_and(|it| {
            substitutes.contains(it) || relearned.get(it).is_some_and(|first| place >= *first)
        })
    }

    /// True if a revision gives the site this process, with any permitted value and secret.
    pub(super) fn describes(&self, site: usize, place: usize, process: &Process) -> bool {
        let has = |permit| self.sites[site].permits.contains_key(&permit);
        let fits = |own: &Option<String>,
                    permit: fn(Option<String>) -> Permit,
                    usual: Option<&String>| {
            own.is_none() || has(permit(own.clone())) || own.as_ref() == usual && has(permit(None))
        };
        let revision = &self.revisions[place];
        revision.describes(process, &self.digests)
            && fits(&process.value, Permit::Value, revision.value.as_ref())
            && (fits(&process.secret, Permit::Secret, self.secret_of(place))
                || self.has_substitute(process, place))
    }

    /// True if a revision, with the site's present value and secret, has no use for this process.
    fn replaces(&self, site: usize, place: usize, process: &Process) -> bool {
        let (own, revision) = (&self.record.intent.sites[site], &self.revisions[place]);
        let differs =
            |had: &Option<String>, wanted: Option<&String>| had.is_some() && had.as_ref() != wanted;
        let mut origins = process.origins.iter().map(|it| &self.revisions[*it]);
        !revision.describes(process, &self.digests)
            || origins.any(|it| revision.restarts(it, process))
            || differs(
                &process.value,
                own.value.as_ref().or(revision.value.as_ref()),
            )
            || differs(
                &process.secret,
                own.secret.as_ref().or(self.secret_of(place)),
            )
    }

    fn permitted(&self, site: usize) -> impl Iterator<Item = usize> {
        self.sites[site].permits.keys().filter_map(|it| match it {
            Permit::Revision(place) => Some(*place),
            _ => None,
        })
    }

    /// The revisions that have admitted sites lately, the oldest first.
    fn open(&self) -> impl Iterator<Item = usize> {
        self.record
            .rooms
            .iter()
            .filter(|it| it.1.open_at > 0)
            .map(|it| *it.0)
    }

    /// Lets a site into the first of these revisions that has room for it. It takes up room only if there is no other.
    fn enter(&mut self, site: usize, candidates: &[usize], now: u64) -> bool {
        let is_pinned = self.record.announced.pins.contains_key(&cluster_name(site));
        let has_room = |place: &&usize| {
            let room = &self.record.rooms[*place];
            let others = room
                .entrants
                .keys()
                .filter(|it| **it != site && !room.free.contains(it));
            room.free.contains(&site) || others.count() < room.limit
        };
        let Some(&place) = candidates.iter().find(has_room).filter(|_| !is_pinned) else {
            return false;
        };
        if candidates.len() == 1 {
            let has_left = self.has_left(site, place);
            let Record {
                announced, rooms, ..
            } = &mut self.record;
            let (room, (number, wave)) = (
                rooms.entry(place).or_default(),
                announced.rollout.unwrap_or_default(),
            );
            // A wave that a user has promoted at once still has its orders on their way.
            let last = wave
                .checked_sub(1)
                .and_then(|it| announced.verdicts.get(&(number, it)));
            let is_late = last.is_some_and(|it| it.0 == Basis::User)
                && (room.free.contains(&site) || room.entrants.len() < room.earlier_limit);
            room.entrants
                .entry(site)
                .or_insert(wave - u32::from(is_late));
            room.free.extend(has_left.then_some(site));
        }
        self.sites[site]
            .permits
            .insert(Permit::Revision(place), now);
        if place >= self.first_open {
            self.sites[site].ahead = Some(place);
        }
        true
    }

    /// Checks the processes that have started, or were told to end.
    pub(in crate::users::rollouts) fn observe(&mut self, mesh: &Mesh) -> Checked {
        for (site, agent) in mesh.agents.iter().enumerate() {
            let own = mesh
                .view
                .processes
                .iter()
                .filter(|it| it.host == agent.machine.id && !it.id.service.ends_with(CHECK));
            let own = Vec::from_iter(own);
            for new in &own {
                if !self.sites[site].running.iter().any(|it| it.is(new)) {
                    self.check_start(site, Process::of(new), mesh)?;
                }
            }
            for at in 0..self.sites[site].running.len() {
                let process = &self.sites[site].running[at];
                if !process.is_ending && own.iter().all(|it| !process.is(it) || it.is_ending) {
                    if agent.machine.has_power && process.is_good {
                        self.check_stop(site, &process.clone(), mesh.now)?;
                    }
                    self.sites[site].running[at].is_ending = true;
                }
            }
            self.sites[site]
                .running
                .retain(|process| own.iter().any(|it| process.is(it)));
        }
        Ok(())
    }

    fn check_start(&mut self, site: usize, mut new: Process, mesh: &Mesh) -> Checked {
        let fitting = |all: &mut dyn Iterator<Item = usize>| {
            Vec::from_iter(all.filter(|it| self.describes(site, *it, &new)))
        };
        let (permitted, open) = (
            fitting(&mut self.permitted(site)),
            fitting(&mut self.open()),
        );
        // A site starts again what has died, and undoes an update that fails there.
        let has_trouble = !mesh.faults.is_calm(mesh.now)
            || self
                .permitted(site)
                .any(|it| self.revisions[it].fails_to_start(&new.service));
        let slot = self.sites[site]
            .past
            .iter()
            .rev()
            .filter(|it| it.service == new.service);
        let mut earlier = slot
            .filter(|it| has_trouble || it.id.instance == new.id.instance)
            .take(if has_trouble { usize::MAX } else { 1 });
        // A replica that a revision adds during an update may begin with the version that still serves.
        let mut known = self.permitted(site).chain(self.open());
        let slot = (new.service.as_str(), new.id.instance);
        let is_added = known.any(|it| self.revisions[it].slots().any(|it| it == slot));
        let mut siblings = self.sites[site].running.iter();
        let repeated = earlier
            .find(|it| it.is_like(&new))
            .or_else(|| {
                siblings.find(|it| is_added && it.service == new.service && it.is_like(&new))
            })
            .map(|it| it.origins.clone());
        drop(known);
        if permitted.is_empty() && repeated.is_none() && !self.enter(site, &open, mesh.now) {
            return Err(format!(
                "waves: {new} starts, and neither a wave nor a word allows that"
            ));
        }
        let fitting = BTreeSet::from_iter(permitted.into_iter().chain(open));
        let cells = BTreeSet::from_iter(
            fitting
                .iter()
                .filter_map(|it| self.revisions[*it].digests_of(&new.service)),
        );
        for cell in &cells {
            self.digests[*cell].add(&new.digest, (cells.len() == 1).then_some(mesh.now));
        }
        new.origins = fitting
            .into_iter()
            .chain(repeated.into_iter().flatten())
            .collect();
        let is_lost = |it: &usize| self.record.numbers.values().all(|known| known < it);
        self.sites[site].ahead = new
            .origins
            .first()
            .copied()
            .filter(is_lost)
            .or(self.sites[site].ahead);
        self.sites[site].past.push(new.clone());
        self.sites[site].running.push(new);
        Ok(())
    }

    fn check_stop(&mut self, site: usize, process: &Process, now: u64) -> Checked {
        let has = |permit| self.sites[site].permits.contains_key(&permit);
        // A value that has changed back may have replaced it meanwhile.
        let values = self.sites[site]
            .permits
            .keys()
            .filter(|it| matches!(it, Permit::Value(_)));
        let has_new_value = process.value.is_some() && values.count() > 1;
        if has(Permit::Absence)
            || has_new_value
            || has(Permit::Restart) && process.secret.is_some()
            || self
                .permitted(site)
                .any(|it| self.replaces(site, it, process))
        {
            return Ok(());
        }
        let open = Vec::from_iter(self.open().filter(|it| self.replaces(site, *it, process)));
        let is_alone =
            has(Permit::Deselection) && self.record.departed.iter().all(|it| *it == site);
        if is_alone {
            self.record.departed.insert(site);
        }
        match is_alone || self.enter(site, &open, now) {
            true => Ok(()),
            false => Err(format!(
                "waves: {process} stops, and neither a wave nor a word allows that"
            )),
        }
    }

    /// A process of another revision than its site's, or one that is missing. No rollout may be under way.
    pub(in crate::users::rollouts) fn straggler(&self) -> Option<String> {
        let Record {
            intent, announced, ..
        } = &self.record;
        // The sites of a lost revision wait for the next one.
        if self.place(announced.newest).map(|it| it + 1) != Some(self.revisions.len()) {
            return None;
        }
        let mut digests = BTreeMap::new();
        self.sites.iter().enumerate().find_map(|(number, site)| {
            let (name, own) = (cluster_name(number), &intent.sites[number]);
            let place = self.place(*announced.pins.get(&name).unwrap_or(&announced.stable))?;
            let revision = &self.revisions[place];
            let value = own.value.as_ref().or(revision.value.as_ref());
            let cannot_start = revision.slots().any(|it| revision.fails_to_start(it.0))
                || value.is_none()
                || intent.secret.is_none();
            let is_known = |place: &usize| self.record.numbers.values().any(|it| it == place);
            // A site that has undone a lost revision still has it, and runs what it ran before.
            let failed = site.past.iter().filter(|it| !it.is_good);
            let is_lost =
                (site.running.iter().chain(failed)).any(|it| !it.origins.iter().any(is_known));
            if cannot_start
                || is_lost
                || own.is_drained
                || !intent.selects(number)
                || site.ahead.is_some()
            {
                return None;
            }
            // A site's own secret takes effect at the next start.
            let is_shared = |it: &String| {
                (0..self.revisions.len()).any(|place| {
                    self.secret_of(place) == Some(it)
                        || self.revisions[place].secret.as_ref() == Some(it)
                })
            };
            let is_right = |it: &&Process| {
                revision.describes(it, &self.digests)
                    && *digests
                        .entry((place, it.service.clone()))
                        .or_insert(it.digest.clone())
                        == it.digest
                    && (it.value.is_none() || self.has_lost_history || it.value.as_ref() == value)
                    && (own.secret.is_some()
                        || self.has_substitute(it, place)
                        || it.secret.as_ref() == self.secret_of(place)
                        || !it.secret.as_ref().is_some_and(is_shared))
            };
            let (right, wrong): (Vec<_>, Vec<_>) = site.running.iter().partition(is_right);
            let missing = revision.slots().find(|slot| {
                !right
                    .iter()
                    .any(|it| (&*it.service, it.id.instance) == *slot)
            });
            let wrong = wrong
                .first()
                .map(|it| format!("{it} is not of its site's revision"));
            wrong.or(missing.map(|it| format!("{name} lacks {it:?}")))
        })
    }
}
