//! The metric families, with their labels besides `lead`.

use netmanager_api::families;

families! {
    IS_LEADER: "weft_lead_is_leader" "gauge" []
        "1 while this lead leads.";
    TERM: "weft_lead_term" "gauge" []
        "The Raft term.";
    ELECTIONS: "weft_lead_elections_total" "counter" []
        "Leaders that it saw elected since it started.";
    LOG_INDEX: "weft_lead_log_index" "gauge" ["state"]
        "Index of the last log entry that is written, committed, applied, in the snapshot, purged.";
    DATABASE: "weft_lead_database_bytes" "gauge" []
        "Size of the database: log, snapshot and what redb keeps free for them.";
    DISK: "weft_lead_disk_bytes" "gauge" ["part"]
        "What is free on its file system, and what of that is reserved.";
    SNAPSHOT_AGE: "weft_lead_snapshot_age_seconds" "gauge" []
        "Since when there was no newer snapshot; absent before the first one after a start.";
    LAG: "weft_lead_follower_lag_entries" "gauge" ["follower"]
        "Log entries that another lead has yet to write; on the leader only.";
    COMMANDS: "weft_lead_commands_total" "counter" ["outcome"]
        "Commands that it proposed: applied, refused by the state, or of an entry that failed or was not confirmed in time.";
    ENTRY_COMMANDS: "weft_lead_entry_commands" "histogram" []
        "Commands in one log entry that it proposed.";
    COMMIT: "weft_lead_commit_seconds" "histogram" []
        "From the proposal of an entry to what came of it.";
    WRITE: "weft_lead_disk_write_seconds" "histogram" []
        "How long one write of its database took, until it was on disk.";
    PLANNING: "weft_lead_planning_seconds" "histogram" []
        "How long one part of a plan took to make; on the leader only.";
    REQUESTS: "weft_lead_requests_total" "counter" ["from", "status"]
        "Requests that it answered, by who asks and by the class of the status; an agent's stream counts when it begins.";
    STREAMS: "weft_lead_agent_streams" "gauge" []
        "Agents that are connected to it.";
    CLUSTERS: "weft_lead_clusters" "gauge" ["state"]
        "Clusters of the mesh, as far as it knows.";
    INSTANCES: "weft_lead_instances" "gauge" ["state"]
        "Instances of the mesh by phase, as far as it knows; pending: wanted and bound nowhere.";
    PATHS: "weft_lead_paths" "gauge" ["state"]
        "Pairs of ready nodes whose path is known, by its state.";
    CLUSTER_PATHS: "weft_lead_cluster_paths" "gauge" ["cluster", "peer_cluster", "state"]
        "Pairs of ready nodes that are relayed or unreachable, by their two clusters; absent while there are none.";
    COST: "weft_lead_application_cost_euros_total" "counter" ["application", "placement"]
        "Rent and egress of an application, booked while this lead led.";
    ENERGY: "weft_lead_application_energy_joules_total" "counter" ["application", "placement"]
        "Energy of the CPU that an application used, booked while this lead led.";
    CARBON: "weft_lead_application_carbon_grams_total" "counter" ["application", "placement"]
        "CO2e of that energy.";
    SATURATED: "weft_lead_service_saturated" "gauge" ["service"]
        "1 while a service is saturated; on the leader only, and absent while its load is unknown.";
    CERTIFICATE: "weft_lead_certificate_left_seconds" "gauge" []
        "How long its certificate is still good.";
}
