//! The metric families that an agent exports, each with its labels besides `cluster`.

use netmanager_api::families;

families! {
    ACTIVE: "weft_agent_active" "gauge" []
        "1 for the active agent; 0 for a standby, which has none of the series below.";
    LEASE: "weft_agent_lease_left_seconds" "gauge" []
        "How long the cluster's lease still lasts; absent before the first one.";
    RENEWALS: "weft_agent_renewals_total" "counter" []
        "Renewals of the lease that a leader counted since the agent started.";
    STREAMS: "weft_agent_streams_total" "counter" []
        "Streams to a lead that began since the agent started.";
    INSTANCES: "weft_agent_instances" "gauge" ["state"]
        "Instances that the agent reports, by phase.";
    NODES: "weft_agent_nodes" "gauge" ["state"]
        "Nodes of the cluster, by whether their NetManager is connected and their tunnel stands.";
    CERTIFICATE: "weft_agent_certificate_left_seconds" "gauge" []
        "How long its certificate is still good.";
}
