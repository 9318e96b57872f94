//! The NetManager's metric families and their labels other than `node`.

use netmanager_api::families;

families! {
    REFUSED: "weft_refused_packets_total" "counter" ["reason"]
        "Packets dropped or rejected instead of forwarded, by reason.";
    VIP_PACKETS: "weft_vip_packets_total" "counter" ["service", "policy", "instance", "direction"]
        "Packets forwarded, by virtual IP (VIP) of a service.";
    VIP_BYTES: "weft_vip_bytes_total" "counter" ["service", "policy", "instance", "direction"]
        "Bytes forwarded, including IP headers, by VIP.";
    VIP_FLOWS: "weft_vip_flows_opened_total" "counter" ["service", "policy", "instance"]
        "Flows (connections) opened, by VIP.";
    VIP_REFUSED: "weft_vip_refused_packets_total" "counter" ["service", "policy", "instance", "reason"]
        "Packets to a known VIP that were dropped or rejected, by reason.";
    BACKEND_PACKETS: "weft_backend_packets_total" "counter" ["service", "instance", "epoch", "at", "direction"]
        "Packets forwarded, by backend; `at` is the number of the backend's node.";
    BACKEND_BYTES: "weft_backend_bytes_total" "counter" ["service", "instance", "epoch", "at", "direction"]
        "Bytes forwarded, including IP headers, by backend.";
    BACKEND_FLOWS: "weft_backend_flows_opened_total" "counter" ["service", "instance", "epoch", "at"]
        "Flows (connections) opened, by backend.";
    FLOWS: "weft_flows" "gauge" ["map"]
        "Connection tracking entries at the last full scan, by eBPF map; each flow has two entries.";
    FLOWS_REMOVED: "weft_flows_removed_total" "counter" []
        "Connection tracking entries removed by garbage collection since the NetManager started.";
    MAP_ENTRIES: "weft_map_entries" "gauge" ["map"]
        "Entries in use in an eBPF map.";
    MAP_LIMIT: "weft_map_entries_limit" "gauge" ["map"]
        "Maximum number of entries in an eBPF map.";
    ENDPOINTS: "weft_endpoints" "gauge" []
        "Endpoints (pods or containers) attached to the mesh on this node.";
    VIP_PORTS: "weft_vip_ports" "gauge" []
        "Entries in the eBPF map of VIPs and their declared ports.";
    TABLE_INDEX: "weft_table_index" "gauge" []
        "Raft log index of the service table applied on this node.";
    TABLE_INCARNATION: "weft_table_incarnation" "gauge" []
        "Incarnation of the applied service table; it increases when the leads are restored from a backup.";
    TABLE_AGE: "weft_table_age_seconds" "gauge" []
        "Time since this node last received a service table; absent until the first table after a restart.";
    TABLE_TROUBLE: "weft_table_trouble" "gauge" []
        "1 if the service table could not be fully applied to the kernel, otherwise 0.";
    PEERS: "weft_peers" "gauge" ["state"]
        "Peer nodes, by result of the reachability probes: `answers` or `silent`.";
    PATH: "weft_peer_path" "gauge" ["peer", "state", "cause"]
        "Network path to each probed peer (always 1): direct, relayed or unreachable, with the cause if it is not direct.";
    RTT: "weft_peer_rtt_seconds" "gauge" ["peer"]
        "Smoothed round-trip time to a peer node through the tunnel.";
    TUNNEL_UP: "weft_tunnel_up" "gauge" []
        "1 if the WireGuard tunnel device exists, otherwise 0.";
    TUNNEL_MTU: "weft_tunnel_mtu_bytes" "gauge" []
        "MTU of the WireGuard tunnel device.";
    LOG_EVENTS: "weft_flow_log_events_total" "counter" ["fate"]
        "Flow log events: `written`, dropped by the rate limit (`limited`), or dropped because the ring buffer was full (`full`).";
}
