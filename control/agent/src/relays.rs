//! The list of relays for this cluster's nodes: those that run alone, then the leads as this agent reaches them.
//!
//! Nodes keep their last list, so the agent says nothing until it knows the whole of it. It never expires: relayed
//! traffic must outlive the leads' absence.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use netmanager_api::beat;
use netmanager_api::dial::{AddressBook, HostPort};
use tokio::sync::mpsc;

use crate::event::Event;

/// Interval between lookups of the leads' local names.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub struct Relays {
    /// The last welcome said that the leads relay.
    welcome_relays: bool,
    offer: Option<Offer>,
    /// The leads' addresses for nodes.
    leads: Option<Vec<String>>,
}

/// The relays according to the last lead that knew of any.
#[derive(Debug, Default)]
struct Offer {
    standalone: Vec<String>,
    includes_leads: bool,
}

impl Relays {
    pub(crate) fn welcomed(&mut self, relays: bool) {
        self.welcome_relays = relays;
    }

    /// Takes the list in a lead's conditions. A new leader may not know the relays yet, which withdraws none.
    pub(crate) fn heard(&mut self, standalone: Option<Vec<String>>) {
        if standalone.is_none() && !self.welcome_relays {
            return;
        }
        let offer = self.offer.get_or_insert_default();
        offer.includes_leads = self.welcome_relays;
        if let Some(standalone) = standalone {
            offer.standalone = standalone;
        }
    }

    pub(crate) fn set_leads(&mut self, leads: Vec<String>) {
        self.leads = Some(leads);
    }

    /// The leads' addresses for other hosts.
    pub(crate) fn leads(&self) -> Vec<HostPort> {
        let leads = self
            .leads
            .iter()
            .flatten()
            .filter_map(|it| it.parse::<HostPort>().ok());
        leads
            .filter(|it| it.socket_addr().is_none_or(|it| !it.ip().is_loopback()))
            .collect()
    }

    pub(crate) fn list(&self) -> Option<Vec<String>> {
        let offer = self.offer.as_ref()?;
        let leads = match offer.includes_leads {
            true => self.leads.as_deref()?,
            false => &[],
        };
        let mut seen = BTreeSet::new();
        let all = offer.standalone.iter().chain(leads);
        Some(all.filter(|it| seen.insert(*it)).cloned().collect())
    }
}

/// Sends the leads' addresses for nodes to the engine, and again whenever they change; ends only with the engine.
///
/// Nodes run in the host's network, where a cluster's DNS is unknown, so local names are resolved here.
pub(crate) async fn follow_leads(book: AddressBook, events: mpsc::Sender<Event>) {
    let (mut leads, mut addresses) = (Vec::new(), Vec::new());
    let mut sent = None;
    loop {
        if std::mem::replace(&mut leads, book.known()) != leads {
            addresses = leads.iter().map(|it| vec![it.to_string()]).collect();
        }
        let lookups = leads.iter().zip(&mut addresses);
        let lookups = lookups.filter(|(lead, _)| lead.is_local_name());
        join_all(lookups.map(|(lead, known)| refresh(lead, known))).await;
        let all = addresses.concat();
        if sent.as_ref() != Some(&all) {
            sent = Some(all.clone());
            if events.send(Event::LeadAddresses(all)).await.is_err() {
                return;
            }
        }
        beat::sleep(RESOLVE_INTERVAL).await;
    }
}

/// A failed lookup keeps the last addresses, or else the name, which a proxy may know.
async fn refresh(lead: &HostPort, known: &mut Vec<String>) {
    match lead.resolve().await {
        Ok(mut found) => {
            // Name servers rotate their answers.
            found.sort();
            *known = found.iter().map(ToString::to_string).collect();
        }
        Err(error) => {
            tracing::debug!(%lead, %error, "failed to resolve a lead: keeping its last addresses")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(all: &[&str]) -> Option<Vec<String>> {
        Some(all.iter().map(|it| (*it).to_owned()).collect())
    }

    #[test]
    fn there_is_no_list_until_all_of_it_is_known() {
        let mut relays = Relays::default();
        relays.welcomed(true);
        assert_eq!(relays.list(), None);
        relays.heard(list(&["relay:1", "a:1"]));
        assert_eq!(relays.list(), None);
        relays.set_leads(vec!["a:1".to_owned(), "b:1".to_owned()]);
        assert_eq!(relays.list(), list(&["relay:1", "a:1", "b:1"]));
    }

    #[test]
    fn only_a_lead_that_knows_of_relays_withdraws_one() {
        let mut relays = Relays::default();
        relays.set_leads(vec!["a:1".to_owned()]);
        for (leads_relay, standalone, want) in [
            (false, None, None),
            (true, None, list(&["a:1"])),
            (true, list(&["relay:1"]), list(&["relay:1", "a:1"])),
            // The leader has not heard from the relays yet.
            (false, None, list(&["relay:1", "a:1"])),
            (true, None, list(&["relay:1", "a:1"])),
            (false, list(&["relay:1"]), list(&["relay:1"])),
            (false, list(&[]), list(&[])),
        ] {
            relays.welcomed(leads_relay);
            relays.heard(standalone);
            assert_eq!(relays.list(), want);
        }
    }

    #[tokio::test]
    async fn nodes_get_a_local_name_resolved_and_a_public_one_as_it_is() {
        let leads = ["lead.example.com:1", "localhost:2"].map(|it| it.parse().unwrap());
        let (sender, mut events) = mpsc::channel(1);
        tokio::spawn(follow_leads(leads.to_vec().into(), sender));
        let Some(Event::LeadAddresses(all)) = events.recv().await else {
            panic!("the addresses come first");
        };
        assert_eq!(all[..2], ["lead.example.com:1", "127.0.0.1:2"]);
    }
}
