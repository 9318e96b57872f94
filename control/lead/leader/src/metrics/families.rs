//! The metric families, with their labels besides `lead`.

use netmanager_api::families;

families! {
    IS_LEADER: "weft_lead_is_leader" "gauge" []
        "1 if this lead is the Raft leader, otherwise 0.";
    TERM: "weft_lead_term" "gauge" []
        "Current Raft term.";
    ELECTIONS: "weft_lead_elections_total" "counter" []
        "Leader elections observed since this lead started.";
    LOG_INDEX: "weft_lead_log_index" "gauge" ["state"]
        "Index of the last Raft log entry in each state: written, committed, applied, snapshot or purged.";
    DATABASE: "weft_lead_database_bytes" "gauge" []
        "Size of the database file, including the Raft log, the snapshot and free pages.";
    DISK: "weft_lead_disk_bytes" "gauge" ["part"]
        "Free space on the database's file system (`free`), and the threshold below which the disk counts as full (`reserve`).";
    SNAPSHOT_AGE: "weft_lead_snapshot_age_seconds" "gauge" []
        "Time since the last Raft snapshot; absent until the first snapshot after a restart.";
    LAG: "weft_lead_follower_lag_entries" "gauge" ["follower"]
        "Raft log entries not yet replicated to a follower; exported by the leader only.";
    COMMANDS: "weft_lead_commands_total" "counter" ["outcome"]
        "Raft commands proposed by this lead, by outcome: applied, refused by the state machine, or failed (error or timeout).";
    ENTRY_COMMANDS: "weft_lead_entry_commands" "histogram" []
        "Number of commands batched into each Raft log entry proposed by this lead.";
    COMMIT: "weft_lead_commit_seconds" "histogram" []
        "Commit latency of a Raft log entry, from proposal until it is applied.";
    WRITE: "weft_lead_disk_write_seconds" "histogram" []
        "Latency of a database write, including the flush to disk.";
    PLANNING: "weft_lead_planning_seconds" "histogram" []
        "Time the scheduler took to compute one batch of placements; recorded by the leader only.";
    REQUESTS: "weft_lead_requests_total" "counter" ["from", "status"]
        "API requests served, by type of client and HTTP status class; a stream counts once, when it opens.";
    STREAMS: "weft_lead_agent_streams" "gauge" []
        "Agents currently connected to this lead.";
    CLUSTERS: "weft_lead_clusters" "gauge" ["state"]
        "Clusters in the mesh, by state: ready, lost after the agent's lease expired, or offline if that is a fleet's site on which nothing else depends.";
    INSTANCES: "weft_lead_instances" "gauge" ["state"]
        "Service instances in the mesh, by state; `pending` instances are not yet scheduled to a cluster.";
    SERVICES: "weft_lead_services" "gauge" ["condition", "severity"]
        "Services in the mesh, by the code and the severity of their condition; absent if there are none. Only the leader knows of failed calls.";
    ROLLOUT: "weft_lead_fleet_rollout" "gauge" ["fleet", "state"]
        "The state of a fleet's last revision (always 1): `rolling_out`, `paused`, `held`, `finished` or `undone`; absent without fleets.";
    OUTDATED: "weft_lead_fleet_outdated_sites" "gauge" ["fleet"]
        "Sites of a fleet that are online, and have yet to get the revision that all are to end on; absent without fleets.";
    PATHS: "weft_lead_paths" "gauge" ["state"]
        "Pairs of ready nodes, by the state of the network path between them: direct, relayed or unreachable.";
    CLUSTER_PATHS: "weft_lead_cluster_paths" "gauge" ["cluster", "peer_cluster", "state"]
        "Pairs of ready nodes whose network path is relayed or unreachable, by pair of clusters; absent if there are none.";
    COST: "weft_lead_application_cost_euros_total" "counter" ["application", "placement"]
        "Compute and egress cost of an application, accumulated while this lead was the leader.";
    ENERGY: "weft_lead_application_energy_joules_total" "counter" ["application", "placement"]
        "CPU energy used by an application, accumulated while this lead was the leader.";
    CARBON: "weft_lead_application_carbon_grams_total" "counter" ["application", "placement"]
        "Emissions (CO2e) from an application's CPU energy, accumulated while this lead was the leader.";
    SATURATED: "weft_lead_service_saturated" "gauge" ["service"]
        "1 if a service is saturated (overloaded), otherwise 0; exported by the leader only, and absent if the load is unknown.";
    DEGRADED: "weft_lead_service_degraded" "gauge" ["service", "reason"]
        "A degraded service (always 1): `failing_calls`, `ejected` or `kept_connections`; exported by the leader only, like the next seven.";
    LINK_CALLS: "weft_lead_link_calls_per_second" "gauge" ["from", "to"]
        "Calls from one service to another that were answered or failed in the last ten seconds; round trips in HTTP/2, gRPC and streams.";
    LINK_FAILURES: "weft_lead_link_failures_per_second" "gauge" ["from", "to"]
        "Calls among them that were refused, ended without any response, or got a 5xx status in plain HTTP/1.";
    LINK_TIME: "weft_lead_link_response_seconds" "gauge" ["from", "to", "percentile"]
        "Their response time at the caller, at the percentiles 50 and 99; absent if it is not measured.";
    INSTANCE_CALLS: "weft_lead_instance_calls_per_second" "gauge" ["service", "instance", "epoch"]
        "Calls to an instance that were answered or failed in the last ten seconds; round trips in HTTP/2, gRPC and streams.";
    INSTANCE_FAILURES: "weft_lead_instance_failures_per_second" "gauge" ["service", "instance", "epoch"]
        "Calls among them that were refused, ended without any response, or got a 5xx status in plain HTTP/1.";
    INSTANCE_TIME: "weft_lead_instance_response_seconds" "gauge" ["service", "instance", "epoch", "percentile"]
        "Their response time at the callers, at the percentiles 50 and 99; absent if it is not measured.";
    EJECTIONS: "weft_lead_instance_ejecting_nodes" "gauge" ["service", "instance", "epoch", "reason"]
        "Calling nodes that have ejected an instance: `refusing`, `silent`, `lossy` or `erroring`.";
    CERTIFICATE: "weft_lead_certificate_left_seconds" "gauge" []
        "Time until this lead's TLS certificate expires.";
}
