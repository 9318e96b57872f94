//! The gRPC service for relays that run alone: their addresses go to the leader, and revocations come back.

use control_api::announce::{Announcement, MAX_ADDRESSES, Revocations, registry_server::Registry};
use netmanager_api::{conditions::STALE, dial::HostPort};
use tokio::{
    sync::mpsc,
    time::{Duration, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use weft_identity::{Identity, Role};
use weft_lead_leader::Lead;

use crate::{Clusters, grpc::unavailable, revoked};

/// Least interval between the announcements that are read from one stream.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

#[tonic::async_trait]
impl Registry for Clusters {
    type AnnounceStream = ReceiverStream<Result<Revocations, Status>>;

    async fn announce(
        &self,
        request: Request<Streaming<Announcement>>,
    ) -> Result<Response<Self::AnnounceStream>, Status> {
        let identity = request.extensions().get::<Identity>();
        let Some(Role::Relay { name }) = identity.map(|it| it.role.clone()) else {
            return Err(Status::permission_denied(
                "this request requires a relay's certificate",
            ));
        };
        // The relay starts to serve with the first list, so that one must be current.
        self.lead.catch_up().await.map_err(unavailable)?;
        let inbound = request.into_inner();
        let (outbound, messages) = mpsc::channel(2);
        let Self { lead, shutdown, .. } = self.clone();
        self.tasks.spawn(async move {
            tracing::info!(relay = name, "a relay is connected to this lead");
            let ended = tokio::select! {
                ended = listen(&lead, &name, inbound) => ended,
                () = revoked::send_to_relay(&lead, &outbound) => Ok(()),
                () = shutdown.cancelled() => Err(Status::unavailable("the lead is stopping")),
                () = lead.out_of_touch() => Err(Status::unavailable("this lead has lost contact with the other leads")),
            };
            if let Err(status) = ended {
                tracing::info!(relay = name, reason = status.message(), "a relay was disconnected from this lead");
                // The relay may be gone already.
                let _ = outbound.try_send(Err(status));
            }
        });
        Ok(Response::new(ReceiverStream::new(messages)))
    }
}

async fn listen(
    lead: &Lead,
    name: &str,
    mut inbound: Streaming<Announcement>,
) -> Result<(), Status> {
    let silent = |_| Status::deadline_exceeded("the relay did not announce its addresses");
    while let Some(announcement) = timeout(STALE, inbound.message()).await.map_err(silent)?? {
        check(&announcement).map_err(Status::invalid_argument)?;
        lead.announce_relay(name.to_owned(), announcement.addresses)
            .await;
        sleep(ANNOUNCE_INTERVAL).await;
    }
    Ok(())
}

fn check(announcement: &Announcement) -> Result<(), String> {
    let count = announcement.addresses.len();
    if count > MAX_ADDRESSES {
        return Err(format!("{count} addresses, the limit is {MAX_ADDRESSES}"));
    }
    for address in &announcement.addresses {
        let parsed = address.parse::<HostPort>();
        parsed.map_err(|_| format!("address {address:?} is not HOST:PORT"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announcement_has_a_few_hosts_with_ports() {
        for (addresses, is_valid) in [
            (&["relay.example:443", "[2001:db8::1]:443"][..], true),
            (&["relay.example"], false),
            (&["a\r\nb:443"], false),
            (&["r:1"; MAX_ADDRESSES + 1], false),
        ] {
            let addresses = addresses.iter().map(|it| (*it).to_owned()).collect();
            let announcement = Announcement { addresses };
            assert_eq!(check(&announcement).is_ok(), is_valid, "{announcement:?}");
        }
    }
}
