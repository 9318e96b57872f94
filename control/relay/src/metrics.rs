//! A relay's Prometheus metrics, listed in `docs/metrics.md`.

#[cfg(test)]
#[path = "../../../netmanager/api/src/metrics/page.rs"]
mod page;

use std::sync::atomic::Ordering;

use netmanager_api::{families, metrics::Text};

use crate::{Relay, router::DropReason};

families! {
    NODES: "weft_relay_nodes" "gauge" []
        "Nodes that are registered at the relay.";
    PACKETS: "weft_relay_packets_total" "counter" []
        "Forwarded packets; a train of datagrams counts once.";
    BYTES: "weft_relay_bytes_total" "counter" []
        "Payload of the forwarded packets.";
    DROPPED: "weft_relay_dropped_packets_total" "counter" ["reason"]
        "Dropped packets: `no_peer`, `node_rate`, `total_rate`, `queue_full` or `late`.";
    REFUSED: "weft_relay_refused_connections_total" "counter" []
        "Connections that were refused for their certificate or at a limit.";
}

const REASONS: [(DropReason, &str); 5] = [
    (DropReason::NoPeer, "no_peer"),
    (DropReason::NodeRate, "node_rate"),
    (DropReason::TotalRate, "total_rate"),
    (DropReason::QueueFull, "queue_full"),
    (DropReason::Late, "late"),
];

impl Relay {
    /// The relay's series, with `name` as the label `relay`.
    #[must_use]
    pub fn metrics(&self, name: &str) -> Text {
        let (nodes, counters) = {
            let router = self.router();
            (router.registered(), router.counters.clone())
        };
        let dropped = REASONS.map(|(reason, label)| {
            let count = counters.dropped.get(&reason).copied();
            ([label.to_owned()], count.unwrap_or(0))
        });
        let mut text = Text::of("relay", name);
        text.single(&NODES, nodes);
        text.single(&PACKETS, counters.packets);
        text.single(&BYTES, counters.bytes);
        text.family(&DROPPED, dropped);
        text.single(&REFUSED, self.0.refused.load(Ordering::Relaxed));
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_lists_every_family() {
        let text = crate::fixture::relay().metrics("r").end();
        page::check("Relays", ALL, &text);
    }
}
