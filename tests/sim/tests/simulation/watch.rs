//! Checks the leads' invariants during a simulation: state is a function of the log, and a VIP names one service until
//! it is released and drained.

use std::collections::{BTreeMap, btree_map::Entry};

use control_state::{base::KnowledgeBase, meta::REST_MS};

use crate::host::LeadHost;

/// Every state that a lead was seen in.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    states: BTreeMap<u64, KnowledgeBase>,
    /// The last state of each lead.
    seen: BTreeMap<usize, u64>,
}

impl Watch {
    /// Records and checks a lead's state.
    ///
    /// # Errors
    /// Two leads, or one before and after a restart, hold different states at one index.
    pub(crate) fn look(&mut self, host: &LeadHost) -> Result<(), String> {
        let seen = self.seen.get(&host.id).copied();
        let states = &mut self.states;
        let look = |base: &KnowledgeBase| {
            if Some(base.meta().index()) == seen {
                return None;
            }
            let is_known = match states.entry(base.meta().index()) {
                Entry::Occupied(known) => known.get() == base,
                Entry::Vacant(new) => {
                    new.insert(base.clone());
                    true
                }
            };
            Some((base.meta().index(), is_known))
        };
        let Some(Some((index, is_known))) = host.read(look) else {
            return Ok(());
        };
        self.seen.insert(host.id, index);
        if is_known {
            return Ok(());
        }
        Err(format!(
            "lead {} holds another state at index {index} than was seen there before",
            host.id
        ))
    }

    /// Checks all states in log order.
    ///
    /// # Errors
    /// An address is reused for another service too early.
    pub(crate) fn review(&self) -> Result<(), String> {
        // Each number's last owner, and the last log time of that ownership.
        let mut named: BTreeMap<(&str, u32), (String, u64)> = BTreeMap::new();
        for (index, state) in &self.states {
            for (name, service) in state.applications().services() {
                let numbers4 = service.number4.map(|number| ("IPv4", number));
                for number in [Some(("IPv6", service.number6)), numbers4]
                    .into_iter()
                    .flatten()
                {
                    let (name, now) = (name.to_string(), state.meta().log_time_ms());
                    match named.insert(number, (name.clone(), now)) {
                        Some((before, at)) if before != name && now < at + REST_MS => {
                            return Err(format!(
                                "{} number {} names {name} at index {index}, {} ms after {before}",
                                number.0,
                                number.1,
                                now - at
                            ));
                        }
                        _ => {}
                    }
                }
            }
        }
        Ok(())
    }

    /// The newest state that any lead has shown.
    pub(crate) fn newest(&self) -> Option<&KnowledgeBase> {
        self.states.values().next_back()
    }

    /// The index that a lead was last seen at.
    pub(crate) fn index_of(&self, host: usize) -> Option<u64> {
        self.seen.get(&host).copied()
    }
}
