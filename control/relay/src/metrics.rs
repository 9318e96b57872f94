//! A relay's Prometheus metrics, listed in `docs/metrics.md`.

use std::sync::atomic::Ordering;

use netmanager_api::{families, metrics::Text};

use crate::{Relay, router::DropReason};

families! {
    NODES: "weft_relay_nodes" "gauge" []
        "Nodes currently registered with this relay.";
    PACKETS: "weft_relay_packets_total" "counter" []
        "Packets forwarded by this relay; a batch of datagrams counts as one.";
    BYTES: "weft_relay_bytes_total" "counter" []
        "Payload bytes forwarded by this relay.";
    DROPPED: "weft_relay_dropped_packets_total" "counter" ["reason"]
        "Packets dropped by this relay: destination not connected (`no_peer`), rate limit (`node_rate`, `total_rate`), `queue_full`, or queued too long (`late`).";
    REFUSED: "weft_relay_refused_connections_total" "counter" []
        "Connections refused because of a rejected certificate or a connection limit.";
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
        weft_testkit::metrics::check_page("Relays", ALL, &text);
    }
}
