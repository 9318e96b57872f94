//! The oracle `waves`: nothing that a site runs changes, except through the waves or by a user's word for that site.
//!
//! Each site holds *permits*, which last while their cause does, and a little longer. A process may start if a permitted revision
//! describes it, and may stop if one describes something else. A site that needs the revision under way *enters* it, for which
//! the user's waves must have room.

mod revision;
mod sites;

use std::collections::{BTreeMap, BTreeSet};

use control_state::fleets::Basis;

use self::revision::Digests;
pub(super) use self::revision::{Process, Revision};
use super::{
    Announcement,
    intent::{self, Intent, SiteIntent},
};
use crate::{
    host::cluster_name,
    users::{Checked, command::Command},
};

/// The time for which a site may still act on a cause that has ended, milliseconds: a pull, a slow start and a stop.
const LAG: u64 = 20_000;
/// The sites to which a wave in percent may grow.
const WIDENED: usize = 3;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Permit {
    /// By its place in [`WaveOracle::revisions`]. The leads' numbers repeat after a loss of their history.
    Revision(usize),
    /// The site's own value, or with `None` the revision's.
    Value(Option<String>),
    Secret(Option<String>),
    /// `secret set --now` replaces even a process that has started with the new value meanwhile.
    Restart,
    /// A user has taken the site out of the fleet.
    Absence,
    /// The site no longer matches. Only one such may stop without a prune.
    Deselection,
}

/// The part of the oracle's knowledge that goes back with the leads' disks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Record {
    pub(super) intent: Intent,
    announced: Announcement,
    /// The revisions by the leads' numbers.
    numbers: BTreeMap<u64, usize>,
    finished: BTreeSet<u64>,
    /// The value that `--now` has given all revisions before this one.
    replaced: Option<(usize, String)>,
    /// The values that any revision may have, since its own was deleted or lost.
    substitutes: BTreeSet<String>,
    /// The values of a lost history, which the leads may learn from a site, each with the first revision that may get it.
    relearned: BTreeMap<String, usize>,
    /// The [`Digests`] that are decided. Leads that go back to an earlier time resolve the others anew.
    resolved: BTreeSet<usize>,
    /// The deselected sites that have stopped since the last prune.
    departed: BTreeSet<usize>,
    rooms: BTreeMap<usize, Room>,
}

/// The sites that the waves of one revision admit so far.
#[derive(Clone, Debug, Default)]
struct Room {
    /// The last time at which it admitted any.
    open_at: u64,
    /// The sites that a selector has named, or that have left their places to others.
    free: BTreeSet<usize>,
    /// The number of other sites, and that number when the present wave began.
    limit: usize,
    earlier_limit: usize,
    /// Each with its wave.
    entrants: BTreeMap<usize, u32>,
}

#[derive(Clone, Debug, Default)]
struct Site {
    /// Each with the last time at which its cause held.
    permits: BTreeMap<Permit, u64>,
    /// The unfinished or lost revision that it has reached. It does not go back until a rollout ends.
    ahead: Option<usize>,
    running: Vec<Process>,
    /// All that it has started.
    past: Vec<Process>,
}

/// The state before a command, in case that is refused.
pub(super) struct Undo(Record, Vec<Site>);

#[derive(Debug)]
pub(super) struct WaveOracle {
    pub(super) record: Record,
    revisions: Vec<Revision>,
    digests: Vec<Digests>,
    sites: Vec<Site>,
    /// The revisions before this one belong to rollouts that have ended.
    first_open: usize,
    has_lost_history: bool,
    /// The command that awaits its answer, with the intent before it and the backup that it restores.
    pending: Option<(Command, Intent, Option<Record>)>,
}

impl WaveOracle {
    pub(super) fn new(sites: usize) -> Self {
        let mut record = Record::default();
        record.intent.sites = vec![SiteIntent::default(); sites];
        Self {
            record,
            revisions: Vec::new(),
            digests: Vec::new(),
            sites: vec![Site::default(); sites],
            first_open: 0,
            has_lost_history: false,
            pending: None,
        }
    }

    pub(super) fn announced(&self) -> &Announcement {
        &self.record.announced
    }

    fn place(&self, number: u64) -> Option<usize> {
        self.record.numbers.get(&number).copied()
    }

    pub(super) fn revision(&self, number: u64) -> Option<&Revision> {
        Some(&self.revisions[self.place(number)?])
    }

    /// The processes of a revision, each with its site and the wave in which that has entered it.
    pub(super) fn processes_of(
        &self,
        number: u64,
    ) -> impl Iterator<Item = (&Process, Option<u32>)> {
        let place = self.place(number);
        let room = place.and_then(|it| self.record.rooms.get(&it));
        self.sites
            .iter()
            .enumerate()
            .flat_map(move |(site, state)| {
                let own = state.running.iter().filter(move |it| {
                    place.is_some_and(|place| {
                        it.origins.contains(&place) || self.describes(site, place, it)
                    })
                });
                own.map(move |it| (it, room.and_then(|it| it.entrants.get(&site).copied())))
            })
    }

    pub(super) fn has_flaw(&self, number: u64) -> bool {
        self.revision(number)
            .is_some_and(|it| it.has_flaw(&self.digests))
    }

    pub(super) fn awaits_user(&self) -> bool {
        let Record {
            announced, intent, ..
        } = &self.record;
        let is_manual = |wave: u32| {
            intent
                .waves()
                .get(wave as usize)
                .is_some_and(|it| it["pause"] == "manual")
        };
        announced.is_waiting
            || announced
                .rollout
                .is_some_and(|it| announced.verdicts.contains_key(&it) && is_manual(it.1))
    }

    fn is_typed(&self, verbs: &[&str]) -> bool {
        self.pending
            .as_ref()
            .is_some_and(|it| verbs.contains(&it.0.verb.as_str()))
    }

    /// A command may take effect before its answer arrives.
    pub(super) fn note_request(
        &mut self,
        command: &Command,
        backup: Option<Record>,
        now: u64,
    ) -> Undo {
        let undo = Undo(self.record.clone(), self.sites.clone());
        self.record.intent.apply(command);
        backup
            .iter()
            .for_each(|it| self.record.intent.restore(&it.intent));
        match command.verb.as_str() {
            "secret set" if command.has("--now") => {
                let old = Vec::from_iter(
                    (0..self.revisions.len()).filter_map(|it| self.secret_of(it).cloned()),
                );
                for site in &mut self.sites {
                    site.permits.insert(Permit::Restart, now);
                    site.permits
                        .extend(old.iter().map(|it| (Permit::Secret(Some(it.clone())), now)));
                }
                self.record.replaced = self
                    .record
                    .intent
                    .secret
                    .clone()
                    .map(|it| (self.revisions.len(), it));
            }
            "secret set" if undo.0.intent.secret.is_none() && !self.revisions.is_empty() => {
                self.record
                    .substitutes
                    .extend(self.record.intent.secret.clone());
            }
            "rollout prune" => {
                self.record.departed.clear();
                for site in self
                    .sites
                    .iter_mut()
                    .filter(|it| it.permits.contains_key(&Permit::Deselection))
                {
                    site.permits.insert(Permit::Absence, now);
                }
            }
            _ => {}
        }
        self.pending = Some((command.clone(), undo.0.intent.clone(), backup));
        self.refresh(now);
        undo
    }

    pub(super) fn note_answer(&mut self, refused: Option<Undo>) -> Checked {
        let (command, before, _) = self.pending.take().expect("a request has gone before");
        if let Some(Undo(record, sites)) = refused {
            (self.record.intent, self.record.replaced) = (record.intent, record.replaced);
            self.record.intent.is_paused &= self.record.announced.rollout.is_some();
            for (site, old) in self.sites.iter_mut().zip(sites) {
                site.permits.retain(|it, _| {
                    matches!(it, Permit::Revision(_)) || old.permits.contains_key(it)
                });
            }
            return Ok(());
        }
        let Record {
            announced, intent, ..
        } = &self.record;
        let target = self.place(announced.rollout.map_or(announced.stable, |it| it.0));
        let mut running = self
            .sites
            .iter()
            .zip(&intent.sites)
            .filter(|it| it.1.secret.is_none())
            .flat_map(|it| &it.0.running);
        let is_ignored = command.verb == "secret set"
            && !command.has("--cluster")
            && target.is_some_and(|it| self.secret_of(it) != intent.secret.as_ref())
            && running.any(|it| it.secret.is_some() && it.is_good && !it.is_ending);
        if is_ignored {
            return Err(format!("waves: {} starts no revision", command.line));
        }
        let is_dropped = |it: &usize| {
            let site = &self.sites[*it];
            before.selects(*it)
                && !self.record.intent.selects(*it)
                && site.running.iter().any(|it| !it.is_ending)
                && !site.permits.contains_key(&Permit::Absence)
                && !self.record.departed.contains(it)
        };
        match (0..self.sites.len()).find(is_dropped) {
            Some(_) if command.verb == "cluster set" && !command.has("--yes") => Err(format!(
                "waves: {} takes a site out of the fleet without asking",
                command.line
            )),
            _ => Ok(()),
        }
    }

    /// The leads have lost all since `record`. A site that runs a later revision than their stable one must keep it.
    pub(super) fn go_back(&mut self, record: Record) {
        // Orders that are on their way still arrive.
        let lost = std::mem::replace(&mut self.record, record);
        (self.record.rooms, self.record.substitutes) = (lost.rooms, lost.substitutes);
        for room in self.record.rooms.values_mut() {
            room.free.extend(room.entrants.keys());
        }
        self.record
            .substitutes
            .extend(self.record.intent.secret.clone());
        self.record.relearned = lost.relearned;
        let known = self.record.numbers.values().max().map_or(0, |it| it + 1);
        let values = self.revisions[known..]
            .iter()
            .filter_map(|it| it.secret.clone());
        for value in values.chain(lost.intent.secret.clone()) {
            self.record
                .relearned
                .entry(value)
                .or_insert(self.revisions.len());
        }
        for cell in lost.resolved.difference(&self.record.resolved) {
            self.digests[*cell].reopen();
        }
        self.has_lost_history = true;
        if lost.replaced != self.record.replaced {
            // The restarts of a lost `--now` go on.
            let value = lost.replaced.map(|it| it.1);
            self.record.substitutes.extend(value);
            let running = self.sites.iter_mut().flat_map(|it| &mut it.running);
            running.for_each(|it| {
                it.is_good &= it.secret.is_none() || it.secret == lost.intent.secret
            });
        }
        let stable = self.place(self.record.announced.stable);
        for site in &mut self.sites {
            let reached = site
                .running
                .iter()
                .filter_map(|it| it.origins.first().copied());
            site.ahead = reached.max().filter(|it| Some(*it) > stable);
        }
    }

    /// Checks a step of the rollout against the user's words.
    pub(super) fn announce(&mut self, new: Announcement, now: u64) -> Checked {
        // Leads that still learn from the clusters take a backup whole.
        if let Some((.., Some(backup))) = &self.pending
            && backup.announced == new
            && (new.newest < self.announced().newest || new.stable != self.announced().stable)
        {
            let mut record = backup.clone();
            record.intent = Intent {
                spec: record.intent.spec,
                is_paused: record.intent.is_paused,
                ..self.record.intent.clone()
            };
            self.go_back(record);
        }
        let old = self.record.announced.clone();
        if new.newest > old.newest {
            self.begin_revision(new.newest)?;
        }
        let is_promoted = self.is_typed(&["rollout promote"]);
        let has_passed = old.rollout.filter(|it| {
            new.stable == it.0 || new.rollout.is_some_and(|own| own.0 == it.0 && own.1 > it.1)
        });
        if let Some((number, wave)) = has_passed.filter(|_| !is_promoted) {
            let before = self.pending.as_ref().map(|it| &it.1);
            let next = new.rollout.filter(|it| it.0 == number).map(|it| it.1);
            let allows = |intent: &Intent| {
                let waves = intent.waves();
                !intent.is_paused
                    && waves
                        .get(wave as usize)
                        .is_none_or(|it| it["pause"] != "manual")
                    && next.map_or(wave as usize + 1 >= waves.len(), |it| it == wave + 1)
            };
            let is_judged = new
                .verdicts
                .get(&(number, wave))
                .is_some_and(|it| it.0 != Basis::User);
            if !is_judged || !before.into_iter().chain([&self.record.intent]).any(allows) {
                return Err(format!(
                    "waves: revision {number} leaves wave {wave}, which waits"
                ));
            }
        }
        if new.stable != old.stable && has_passed.is_none_or(|it| it.0 != new.stable) {
            self.check_shortcut(old.stable, new.stable)?;
        }
        self.check_pins(&new)?;
        if new.rollout != old.rollout || new.stable != old.stable {
            self.record
                .rooms
                .values_mut()
                .for_each(|it| it.earlier_limit = it.limit);
            let is_new_goal = new.newest > old.newest && self.is_typed(&["apply", "restore"]);
            self.record.intent.is_paused &= new.rollout.is_some() && !is_new_goal;
            if new.rollout.is_none() {
                self.sites.iter_mut().for_each(|it| it.ahead = None);
                self.first_open = self.revisions.len();
            }
        }
        self.record.finished.insert(new.stable);
        self.record.announced = new;
        self.refresh(now);
        Ok(())
    }

    fn begin_revision(&mut self, number: u64) -> Checked {
        let unasked = || format!("waves: revision {number} begins, and no command asks for one");
        let (command, before, backup) = self.pending.as_ref().ok_or_else(unasked)?;
        let Record {
            announced, intent, ..
        } = &self.record;
        let stable = self.place(announced.stable);
        let target = announced.rollout.and_then(|it| self.place(it.0)).or(stable);
        let earlier = [stable, target].map(|it| it.map(|it| &self.revisions[it]));
        let backup = backup
            .as_ref()
            .and_then(|it| it.numbers.get(&it.announced.stable));
        let mut new = match (command.verb.as_str(), earlier, target) {
            ("apply", ..) => Revision::of_goal(intent.spec.clone(), earlier),
            ("restore", [Some(stable), _], _) if let Some(backup) = backup => Revision::of_goal(
                intent::restored(&self.revisions[*backup].spec, &stable.spec, &before.spec),
                earlier,
            ),
            ("secret set" | "restart" | "image push", [_, Some(target)], _) => {
                target.renewed(command)
            }
            _ => return Err(unasked()),
        };
        (new.secret, new.secret_changes) = match command.verb.as_str() {
            "restart" | "image push" => (
                target.and_then(|it| self.secret_of(it)).cloned(),
                new.secret_changes,
            ),
            _ => (intent.secret.clone(), intent.secret_changes),
        };
        new.resolve_anew(&mut self.digests);
        self.record.numbers.insert(number, self.revisions.len());
        self.revisions.push(new);
        Ok(())
    }

    /// Checks that a revision may become the stable one without waves.
    fn check_shortcut(&self, old: u64, new: u64) -> Checked {
        let is_restart = self.is_typed(&["restart"])
            && self.pending.as_ref().is_some_and(|it| it.0.has("--now"));
        let content = |number| {
            self.place(number).map(|it| {
                (
                    &self.revisions[it].spec["services"],
                    self.secret_of(it)
                        .filter(|_| self.revisions[it].uses_secret()),
                )
            })
        };
        let is_gone = |(number, it): (usize, &Site)| {
            it.running.iter().all(|it| it.is_ending)
                || it.permits.contains_key(&Permit::Absence)
                || self.record.departed.contains(&number)
        };
        let is_allowed = self.is_typed(&["rollback"]) && self.record.finished.contains(&new)
            || is_restart && content(old) == content(new)
            || self.sites.iter().enumerate().all(is_gone);
        is_allowed
            .then_some(())
            .ok_or_else(|| format!("waves: revision {new} finishes without its waves"))
    }

    fn check_pins(&mut self, new: &Announcement) -> Checked {
        for number in 0..self.sites.len() {
            let name = cluster_name(number);
            let pin = new.pins.get(&name);
            if pin == self.record.announced.pins.get(&name) {
                continue;
            }
            let site = &mut self.sites[number];
            let has_left = [Permit::Absence, Permit::Deselection]
                .iter()
                .any(|it| site.permits.contains_key(it));
            let command = self
                .pending
                .as_ref()
                .map(|it| &it.0)
                .filter(|it| it.verb.starts_with("rollout") && it.object == name);
            let is_asked = command.is_some_and(|it| {
                it.option("--to-revision")
                    .is_none_or(|it| it.parse().ok().as_ref() == pin)
            });
            if !is_asked && (pin.is_some() || !has_left) {
                return Err(format!("waves: the pin of {name} becomes {pin:?} unasked"));
            }
            // A wave's orders may be on their way.
            let open = self.record.rooms.iter().filter(|it| it.1.open_at > 0);
            site.permits
                .extend(open.map(|(place, it)| (Permit::Revision(*place), it.open_at)));
            site.ahead = None;
        }
        Ok(())
    }

    /// Renews the permits whose causes hold.
    pub(super) fn refresh(&mut self, now: u64) {
        let Record {
            intent,
            announced,
            numbers,
            rooms,
            departed,
            ..
        } = &mut self.record;
        for (number, (site, own)) in self.sites.iter_mut().zip(&intent.sites).enumerate() {
            let mut permits = vec![
                Permit::Value(own.value.clone()),
                Permit::Secret(own.secret.clone()),
            ];
            permits.extend(own.is_drained.then_some(Permit::Absence));
            match intent.selects(number) {
                true if !site.running.iter().all(|it| it.is_ending) => _ = departed.remove(&number),
                true => {}
                false => permits.push(Permit::Deselection),
            }
            if [Permit::Absence, Permit::Deselection]
                .iter()
                .any(|it| site.permits.contains_key(it))
            {
                site.ahead = None;
            }
            let pin = announced
                .pins
                .get(&cluster_name(number))
                .and_then(|it| numbers.get(it));
            let due = pin
                .or(site.ahead.as_ref())
                .or(numbers.get(&announced.stable));
            permits.extend(due.map(|it| Permit::Revision(*it)));
            // A site that cannot follow goes on with what it has.
            let held = site
                .running
                .iter()
                .filter(|it| due.is_none_or(|due| !it.origins.contains(due)));
            permits.extend(
                held.filter_map(|it| it.origins.last())
                    .map(|it| Permit::Revision(*it)),
            );
            site.permits.extend(permits.into_iter().map(|it| (it, now)));
        }
        // A pause that has no answer yet may not have arrived.
        let is_paused = intent.is_paused && self.pending.as_ref().is_none_or(|it| it.1.is_paused);
        let Some((revision, wave)) = announced.rollout.filter(|_| !is_paused) else {
            return;
        };
        let (place, sites) = (numbers[&revision], 0..intent.sites.len());
        let room = rooms.entry(place).or_default();
        (room.open_at, room.limit) = (now, room.limit.max(1));
        let matching = sites.clone().filter(|it| intent.selects(*it)).count();
        for (number, it) in (0..=wave).zip(intent.waves()) {
            let percent = it["clusters"]
                .as_str()
                .and_then(|it| it.strip_suffix('%')?.parse::<usize>().ok());
            let widened =
                (percent.is_some() && number == wave).then_some(room.earlier_limit + WIDENED);
            let sizes = [
                it["clusters"].as_u64().map(|it| it as usize),
                percent.map(|it| (it * matching).div_ceil(100).max(2)),
                widened,
            ];
            room.limit = sizes.into_iter().flatten().fold(room.limit, usize::max);
            let selector = it.get("clusterSelector");
            room.free.extend(
                sites
                    .clone()
                    .filter(|site| selector.is_some_and(|it| intent.sites[*site].matches(it))),
            );
        }
        let entrants = self.record.rooms[&place].entrants.keys().copied();
        let gone = Vec::from_iter(entrants.filter(|it| self.has_left(*it, place)));
        self.record
            .rooms
            .entry(place)
            .or_default()
            .free
            .extend(gone);
    }

    /// True if a site leaves its place in a revision's waves to another.
    fn has_left(&self, site: usize, place: usize) -> bool {
        let Record {
            intent, announced, ..
        } = &self.record;
        let own = &intent.sites[site];
        own.is_drained
            || !intent.selects(site)
            || announced.pins.contains_key(&cluster_name(site))
            || own.value.is_none() && self.revisions[place].value.is_none()
    }

    /// Ends the permits whose causes have ended. A fault may delay a site for any time.
    pub(super) fn expire(&mut self, now: u64) {
        for site in &mut self.sites {
            site.permits.retain(|_, at| *at + LAG >= now);
        }
        for room in self
            .record
            .rooms
            .values_mut()
            .filter(|it| it.open_at + LAG < now)
        {
            room.open_at = 0;
        }
        for (cell, digests) in self.digests.iter_mut().enumerate() {
            self.record
                .resolved
                .extend(digests.expire(now).then_some(cell));
        }
    }

    fn secret_of(&self, place: usize) -> Option<&String> {
        let replaced = self.record.replaced.as_ref().filter(|it| place < it.0);
        replaced
            .map(|it| &it.1)
            .or(self.revisions[place].secret.as_ref())
    }
}
