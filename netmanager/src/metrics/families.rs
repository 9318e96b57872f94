//! The NetManager's metric families and their labels other than `node`.

use netmanager_api::families;

families! {
    REFUSED: "weft_refused_packets_total" "counter" ["reason"]
        "Packets dropped or answered instead of forwarded, by reason.";
    VIP_PACKETS: "weft_vip_packets_total" "counter" ["service", "policy", "instance", "direction"]
        "Packets that passed, by VIP.";
    VIP_BYTES: "weft_vip_bytes_total" "counter" ["service", "policy", "instance", "direction"]
        "Bytes from the IP header on that passed, by VIP.";
    VIP_FLOWS: "weft_vip_flows_opened_total" "counter" ["service", "policy", "instance"]
        "Flows opened, by VIP.";
    VIP_REFUSED: "weft_vip_refused_packets_total" "counter" ["service", "policy", "instance", "reason"]
        "Packets refused at a VIP that this node knows, by reason.";
    BACKEND_PACKETS: "weft_backend_packets_total" "counter" ["service", "instance", "epoch", "at", "direction"]
        "Packets that passed, by backend; `at` is the backend's node.";
    BACKEND_BYTES: "weft_backend_bytes_total" "counter" ["service", "instance", "epoch", "at", "direction"]
        "Bytes from the IP header on that passed, by backend.";
    BACKEND_FLOWS: "weft_backend_flows_opened_total" "counter" ["service", "instance", "epoch", "at"]
        "Flows opened, by backend.";
    FLOWS: "weft_flows" "gauge" ["map"]
        "Flow entries at the last whole pass, by map; a flow has two.";
    FLOWS_REMOVED: "weft_flows_removed_total" "counter" []
        "Flow entries collected since the NetManager started.";
    MAP_ENTRIES: "weft_map_entries" "gauge" ["map"]
        "How many entries of a map are in use.";
    MAP_LIMIT: "weft_map_entries_limit" "gauge" ["map"]
        "How many entries a map holds.";
    ENDPOINTS: "weft_endpoints" "gauge" []
        "Attached endpoints.";
    VIP_PORTS: "weft_vip_ports" "gauge" []
        "Declared ports and VIPs in the kernel.";
    TABLE_INDEX: "weft_table_index" "gauge" []
        "Log index of the applied table.";
    TABLE_INCARNATION: "weft_table_incarnation" "gauge" []
        "Incarnation of the applied table.";
    TABLE_AGE: "weft_table_age_seconds" "gauge" []
        "Since when there was no newer table; absent before the first one after a start.";
    TABLE_TROUBLE: "weft_table_trouble" "gauge" []
        "1 while the kernel does not match the table.";
    PEERS: "weft_peers" "gauge" ["state"]
        "Nodes that this node's traffic may go to, by whether their probes answer.";
    PATH: "weft_peer_path" "gauge" ["peer", "state", "cause"]
        "1 for the path to each probed peer: direct, relayed or unreachable, with the cause if it is not direct.";
    RTT: "weft_peer_rtt_seconds" "gauge" ["peer"]
        "Smoothed round-trip time through the tunnel.";
    TUNNEL_UP: "weft_tunnel_up" "gauge" []
        "1 while there is a tunnel device.";
    TUNNEL_MTU: "weft_tunnel_mtu_bytes" "gauge" []
        "The largest inner packet that the tunnel device takes.";
    LOG_EVENTS: "weft_flow_log_events_total" "counter" ["fate"]
        "Events of the flow log: written, left out beyond the bound, left out because the ring was full.";
}
