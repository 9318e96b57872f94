//! The metric families that an agent exports, each with its labels besides `cluster`.

use netmanager_api::families;

families! {
    ACTIVE: "weft_agent_active" "gauge" []
        "1 for the active agent; 0 for a standby, which exports no other agent metrics.";
    LEASE: "weft_agent_lease_left_seconds" "gauge" []
        "Time until the cluster's lease expires; absent until the first lease is granted.";
    RENEWALS: "weft_agent_renewals_total" "counter" []
        "Lease renewals acknowledged by the leader since the agent started.";
    STREAMS: "weft_agent_streams_total" "counter" []
        "Connections established to a lead since the agent started.";
    INSTANCES: "weft_agent_instances" "gauge" ["state"]
        "Service instances in this cluster, by state.";
    NODES: "weft_agent_nodes" "gauge" ["state"]
        "Nodes in this cluster: `ready` if the NetManager is connected and its tunnel is up, otherwise `away`.";
    CERTIFICATE: "weft_agent_certificate_left_seconds" "gauge" []
        "Time until this agent's TLS certificate expires.";
}
