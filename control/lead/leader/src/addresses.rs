//! Follows leads whose address changed with their machine, pod or network.
//!
//! ```text
//!  lead c, now at Y --HERE: Y--> another lead: does c still answer at X? no. At Y? yes --> what is for c goes to Y
//!                                 and the leader writes Y into the membership
//! ```
//!
//! The certificate of c is shown by the announcement, and again by the answer at Y. Where all leads have other addresses at once,
//! each finds the others by what its command line says of them.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use control_raft::{Member, Network, PULSE, Pulse};
use futures::future::join_all;
use tokio::{net::lookup_host, time::sleep};

use crate::Lead;

/// The path at which a lead says that it has another address.
pub(crate) const HERE: &str = "/raft/v1/here";
const ROUND: Duration = Duration::from_secs(1);
const LIMIT: Duration = Duration::from_secs(2);

/// Announces `own` if the membership has another address for this lead, and looks for silent peers at the hosts in
/// `told`.
pub async fn run(lead: Arc<Lead>, own: SocketAddr, told: BTreeMap<String, String>) {
    // A wildcard address cannot be announced.
    let has_address = !own.ip().is_unspecified() && own.port() != 0;
    loop {
        sleep(ROUND).await;
        let members = lead.members_by_id();
        let me = members.iter().find(|(id, _)| *id == lead.id);
        let was = me.map(|(_, me)| me.address);
        let moved = was.filter(|was| has_address && *was != own);
        let others = members.iter().filter(|(id, _)| *id != lead.id);
        let looked = others.map(|(id, other)| {
            let place = told.get(&other.name).map(String::as_str);
            look(&lead, (*id, other), place, moved.map(|was| (was, own)))
        });
        join_all(looked).await;
        lead.write_moves().await;
    }
}

/// Looks for a lead where it was last, and then at `place`; announces to it where this one was and is.
async fn look(
    lead: &Lead,
    (id, other): (u64, &Member),
    place: Option<&str>,
    own: Option<(SocketAddr, SocketAddr)>,
) {
    let network = &lead.network;
    let known = network.moves.now(&other.name, other.address);
    if let Some(place) = place
        && !is_at(network, (id, other), known).await
        && let Ok(places) = lookup_host(place).await
    {
        for place in places {
            find(network, (id, other), place).await;
        }
    }
    let Some((was, own)) = own else {
        return;
    };
    let now = network.moves.now(&other.name, other.address);
    let heard = network.knock(&other.name, now, HERE, &own, LIMIT).await;
    // A lead that still answers at its old address keeps that one.
    if heard.is_ok_and(|has_moved: bool| has_moved) {
        network.moves.note(&lead.name, was, own);
    }
}

/// Takes `place` for where a member is, if it answers there and no more where it was.
async fn find(network: &Network, of: (u64, &Member), place: SocketAddr) {
    let (id, member) = of;
    let known = network.moves.now(&member.name, member.address);
    if known == place || is_at(network, of, known).await || !is_at(network, of, place).await {
        return;
    }
    tracing::info!(lead = member.name, id, was = %known, is = %place, "a lead has another address");
    network.moves.note(&member.name, member.address, place);
}

/// Whether a member answers at an address.
async fn is_at(network: &Network, (id, member): (u64, &Member), address: SocketAddr) -> bool {
    let pulse = network.knock::<_, Pulse>(&member.name, address, PULSE, &(), LIMIT);
    pulse.await.is_ok_and(|pulse| pulse.id == id)
}

impl Lead {
    /// Hears from the lead `name` that it is at `address`; whether it has moved there.
    pub(crate) async fn hear_of(&self, name: &str, address: SocketAddr) -> bool {
        let members = self.members_by_id().into_iter();
        let mut has_moved = false;
        for (id, member) in members.filter(|(_, member)| member.name == name) {
            find(&self.network, (id, &member), address).await;
            let now = self.network.moves.now(name, member.address);
            has_moved |= now == address && now != member.address;
        }
        has_moved
    }
}
