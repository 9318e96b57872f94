//! Joins an existing group: on its first start the lead asks the group for its member id.
//!
//! It waits until somebody adds it (`weft lead add`); its id comes from the membership, and stays on its disk.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use control_raft::{Member, Network, StartError};
use tokio::time::sleep;

use crate::ask::AskError;

pub const SEAT: &str = "/raft/v1/seat";
/// Slightly longer than the peer's search for a leader.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_DELAY: Duration = Duration::from_millis(300);

#[derive(Clone, Debug, Default)]
pub struct Join {
    /// Leads of the group by name; none where this lead does not join.
    pub leads: BTreeMap<String, SocketAddr>,
    /// This lead's address for its peers.
    pub advertised: Option<SocketAddr>,
}

impl Join {
    pub(crate) fn is_wanted(&self) -> bool {
        !self.leads.is_empty()
    }

    /// Waits until the group knows a member of this name; its id.
    pub(crate) async fn seat(&self, name: &str, network: &Network) -> Result<u64, StartError> {
        let mut has_logged = false;
        loop {
            for (lead, address) in &self.leads {
                let lead = Member::new(lead, *address);
                let answer = network.post::<_, Result<Option<(u64, Member)>, AskError>>(
                    &lead,
                    SEAT,
                    &name,
                    RESPONSE_TIMEOUT,
                );
                match answer.await {
                    Ok(Ok(Some((id, member)))) => return self.take(id, &member),
                    Ok(Ok(None)) if has_logged => {}
                    Ok(Ok(None)) => {
                        has_logged = true;
                        let address = self.advertised;
                        tracing::info!(
                            name,
                            ?address,
                            "waiting to be added to the Raft group: run weft lead add"
                        );
                    }
                    Ok(Err(error)) => {
                        tracing::warn!(
                            %error,
                            help = "check that --join names a running lead of this mesh, and that the leads have a leader; this lead retries",
                            "failed to join the Raft group: the request failed"
                        )
                    }
                    Err(error) => {
                        tracing::warn!(
                            %error,
                            help = "start that lead, and check --join and the firewall; this lead retries",
                            "failed to join the Raft group: a lead is unreachable"
                        )
                    }
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    fn take(&self, id: u64, member: &Member) -> Result<u64, StartError> {
        match self.advertised {
            Some(advertised) if advertised != member.address => Err(StartError::OtherSeat {
                name: member.name.clone(),
                known: member.address,
                advertised,
            }),
            _ => Ok(id),
        }
    }
}
