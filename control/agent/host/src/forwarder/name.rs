//! Follows a target's name.

use std::{net::IpAddr, time::Duration};

use control_model::goal::external::TARGET;
use tokio::{net::lookup_host, time::sleep};

const RESOLVE_INTERVAL: Duration = Duration::from_secs(1);

/// Publishes each result, and never returns.
pub(super) async fn follow(name: &str, publish: impl Fn(Result<Vec<IpAddr>, String>)) {
    let mut has_resolved = false;
    loop {
        match lookup_host((name, 0)).await {
            Ok(found) => {
                let mut addresses = Vec::from_iter(found.map(|it| it.ip()));
                // Name servers rotate their answers.
                addresses.sort();
                publish(Ok(addresses));
                has_resolved = true;
            }
            // The last addresses may work while the name server does not.
            Err(_) if has_resolved => {}
            Err(error) => publish(Err(format!("{TARGET} {name} does not resolve: {error}"))),
        }
        sleep(RESOLVE_INTERVAL).await;
    }
}
