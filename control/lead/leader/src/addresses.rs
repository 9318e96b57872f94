//! Follows leads whose address changed with their machine, pod or network.
//!
//! ```text
//!  lead c, now at Y --HERE: Y--> another lead: does c still answer at X? no. At Y? yes --> what is for c goes to Y
//!                                 and the leader writes Y into the membership
//! ```
//!
//! The certificate of c is shown by the announcement, and again by the answer at Y. Where all leads have other addresses at once,
//! each finds the others by what its command line says of them, or by the names that they advertised.
//!
//! The membership holds only IP addresses. Names are followed here: a lead resolves its own
//! again, and that of a peer which is silent.

use std::{collections::BTreeMap, io, net::SocketAddr, sync::Arc, time::Duration};

use control_raft::{Member, Network, PULSE, Pulse};
use futures::future::{join, join_all};
use netmanager_api::beat;
use netmanager_api::dial::HostPort;

use crate::Lead;

/// The path at which a lead says that it has another address.
pub(crate) const HERE: &str = "/raft/v1/here";
const ROUND: Duration = Duration::from_secs(1);
const LIMIT: Duration = Duration::from_secs(2);
/// Rounds between two lookups of the own name, and between two requests for the peers' names.
const NAME_ROUNDS: u64 = 5;

/// Announces `own` if the membership has another address for this lead, and looks for silent peers at the hosts in
/// `known_hosts`. This lead's entry in `known_hosts` is the host that it advertises; `own` follows it. `renumbered` returns this
/// machine's address in place of a former one that it has lost.
pub async fn run(
    lead: Arc<Lead>,
    mut own: SocketAddr,
    known_hosts: BTreeMap<String, String>,
    renumbered: impl Fn(SocketAddr) -> Option<SocketAddr>,
) {
    let known_hosts: BTreeMap<_, HostPort> = known_hosts
        .into_iter()
        .filter_map(|(name, host)| Some((name, host.parse().ok()?)))
        .collect();
    // A wildcard address cannot be announced.
    let is_address = |it: SocketAddr| !it.ip().is_unspecified() && it.port() != 0;
    let advertised = known_hosts.get(&lead.name).filter(|host| {
        host.socket_addr()
            .is_none_or(|it| it == own && is_address(it))
    });
    let hosts = &lead.network.hosts;
    hosts.set(&lead.name, advertised.map(ToString::to_string));
    for round in 0_u64.. {
        beat::sleep(ROUND).await;
        let follows_names = round.is_multiple_of(NAME_ROUNDS);
        let members = lead.members_by_id();
        let me = members.iter().find(|(id, _)| *id == lead.id);
        let was = me.map(|(_, me)| me.address);
        if let Some(host) = advertised.filter(|_| follows_names)
            && let Ok(current) = host.resolve_like(was.unwrap_or(own)).await
        {
            own = current;
        }
        if advertised.is_some_and(|it| it.name().is_none())
            && let Some(current) = renumbered(own)
        {
            own = current;
            hosts.set(&lead.name, Some(own.to_string()));
        }
        let moved = was.filter(|was| is_address(own) && *was != own);
        if let Some(was) = moved.filter(|_| members.len() == 1) {
            lead.network.moves.note(&lead.name, was, own);
        }
        let others = members.iter().filter(|(id, _)| *id != lead.id);
        let asked = others.clone().filter(|_| follows_names);
        let learnt = join_all(asked.map(|(id, other)| learn(&lead, *id, other)));
        let looked = others.map(|(id, other)| {
            let name = lead.name_of(other);
            let mut places = Vec::from_iter(
                known_hosts
                    .get(&other.name)
                    .cloned()
                    .into_iter()
                    .chain(name),
            );
            places.dedup();
            look(&lead, (*id, other), places, moved.map(|was| (was, own)))
        });
        join(learnt, join_all(looked)).await;
        lead.write_moves().await;
    }
}

/// Asks a peer for the host that it advertises. A silent one keeps its last.
async fn learn(lead: &Lead, id: u64, other: &Member) {
    if let Some(about) = lead.about_of(id, other).await {
        lead.network.hosts.set(&other.name, about.advertised);
    }
}

/// Looks for a lead where it was last, and then at `places`; announces to it where this one was and is.
async fn look(
    lead: &Lead,
    (id, other): (u64, &Member),
    places: Vec<HostPort>,
    own: Option<(SocketAddr, SocketAddr)>,
) {
    let network = &lead.network;
    let known = network.moves.now(&other.name, other.address);
    if !places.is_empty() && !is_at(network, (id, other), known).await {
        for place in places {
            for address in place.resolve().await.unwrap_or_default() {
                find(network, (id, other), address).await;
            }
        }
    }
    let Some((was, own)) = own else {
        return;
    };
    let now = network.moves.now(&other.name, other.address);
    // The peer tries both addresses before it answers, and the old one may be silent.
    let heard = network.knock(&other.name, now, HERE, &own, 3 * LIMIT).await;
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
    tracing::info!(lead = member.name, id, was = %known, is = %place, "a lead's address changed");
    network.moves.note(&member.name, member.address, place);
}

/// Whether a member answers at an address.
async fn is_at(network: &Network, (id, member): (u64, &Member), address: SocketAddr) -> bool {
    let pulse = network.knock::<_, Pulse>(&member.name, address, PULSE, &(), LIMIT);
    pulse.await.is_ok_and(|pulse| pulse.id == id)
}

impl Lead {
    /// The host name that a member advertises, if it has one.
    fn name_of(&self, member: &Member) -> Option<HostPort> {
        let host: HostPort = self.network.hosts.get(&member.name)?.parse().ok()?;
        host.name().is_some().then_some(host)
    }

    /// A member's host name, or else its address.
    pub fn host_of(&self, member: &Member) -> HostPort {
        self.name_of(member).unwrap_or(member.address.into())
    }

    /// The addresses of all members, for their clients.
    pub fn addresses(&self) -> Vec<HostPort> {
        let members = self
            .members()
            .into_iter()
            .filter(|it| !it.address.ip().is_unspecified());
        members.map(|it| self.host_of(&it)).collect()
    }

    /// The address for the membership of a new lead at `host`, in the family of the group if it has one.
    ///
    /// # Errors
    /// When the name does not resolve.
    pub async fn resolve(&self, host: &HostPort) -> io::Result<SocketAddr> {
        let member = self.members().pop().unwrap_or_default();
        host.resolve_like(member.address).await
    }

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
