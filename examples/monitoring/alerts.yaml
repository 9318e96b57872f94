# Prometheus alert rules for one Weft mesh; see docs/metrics.md.
groups:
  - name: weft-control-plane
    rules:
      - alert: WeftNoLeader
        expr: max(weft_lead_is_leader) < 1
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "The leads have no Raft leader"
          description: Writes and failover are blocked; running instances continue. Bring a majority of the leads back.
      - alert: WeftAllLeasesExpired
        expr: max(weft_agent_lease_left_seconds) == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "No agent can renew its lease"
          description: The leads have lost their quorum or are unreachable, even if one still reports itself as the leader. Run weft diagnose.
      - alert: WeftLeadMetricsAbsent
        expr: absent(weft_lead_is_leader)
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "Prometheus receives no metrics from any lead"
          description: Check that the leads run with --metrics and that Prometheus reaches them.
      - alert: WeftFrequentElections
        expr: max(increase(weft_lead_elections_total[15m])) > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "More than 5 leader elections in 15 minutes"
          description: Check the disk latency of the leads and the network between them.
      - alert: WeftFollowerLagging
        expr: max by (follower) (weft_lead_follower_lag_entries) > 100
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Lead {{ $labels.follower }} is over 100 log entries behind the leader"
          description: It is down or slow. Run weft lead list.
      - alert: WeftLeadDiskFull
        expr: weft_lead_disk_bytes{part="free"} < ignoring (part) weft_lead_disk_bytes{part="reserve"}
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "The disk of lead {{ $labels.lead }} is nearly full"
          description: Writes fail once a majority of the leads is in this state. Free space on the file system of --data.
      - alert: WeftLeadCertificateExpiring
        expr: weft_lead_certificate_left_seconds < 7 * 86400
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of lead {{ $labels.lead }} expires within 7 days"
          description: Renew it. On Kubernetes, the automatic renewal has failed.
      - alert: WeftAgentCertificateExpiring
        expr: weft_agent_certificate_left_seconds < 7 * 86400
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The agent certificate of cluster {{ $labels.cluster }} expires within 7 days"
          description: Renew it. On Kubernetes, the automatic renewal has failed.
  - name: weft-workloads
    rules:
      - alert: WeftClusterLost
        expr: max(weft_lead_clusters{state="lost"} and on (lead) weft_lead_is_leader == 1) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "The lease of {{ $value }} cluster(s) has expired"
          description: The agent is down or cannot reach the leads. Run weft get clusters.
      - alert: WeftNodesAway
        expr: max by (cluster) (weft_agent_nodes{state="away"}) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} node(s) of cluster {{ $labels.cluster }} are not ready"
          description: The NetManager is disconnected or its tunnel is down. Run weft get nodes.
      - alert: WeftInstancesPending
        expr: max(weft_lead_instances{state="pending"} and on (lead) weft_lead_is_leader == 1) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} instance(s) cannot be scheduled"
          description: No cluster accepts them. Run weft explain for the service.
      - alert: WeftServiceSaturated
        expr: max by (service) (weft_lead_service_saturated) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Service {{ $labels.service }} is saturated"
          description: Raise its CPU, its replicas or autoscale.max.
      - alert: WeftServiceDegraded
        expr: max by (service, reason) (weft_lead_service_degraded) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Service {{ $labels.service }} is degraded: {{ $labels.reason }}"
          description: Run weft top to see its instances.
  - name: weft-paths
    rules:
      - alert: WeftPathUnreachable
        expr: max by (cluster, peer_cluster) (weft_lead_cluster_paths{state="unreachable"}) > 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "Nodes of {{ $labels.cluster }} and {{ $labels.peer_cluster }} do not reach each other"
          description: Calls between them fail. Run weft diagnose.
      - alert: WeftPathRelayed
        expr: max by (cluster, peer_cluster) (weft_lead_cluster_paths{state="relayed"}) > 0
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "Traffic between {{ $labels.cluster }} and {{ $labels.peer_cluster }} is relayed"
          description: It takes a detour and depends on the relay. Run weft get nodes for the cause.
  - name: weft-fleets
    rules:
      - alert: WeftRolloutHeld
        expr: max by (fleet) (weft_lead_fleet_rollout{state="held"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The rollout of fleet {{ $labels.fleet }} is held"
          description: Its updated sites may be failing. Run weft rollout status, then promote or abort it.
      - alert: WeftRolloutUndone
        expr: max by (fleet) (weft_lead_fleet_rollout{state="undone"}) > 0
        labels: { severity: warning }
        annotations:
          summary: "The last revision of fleet {{ $labels.fleet }} was undone"
          description: Run weft rollout status for the reason. Apply a mended goal, or the earlier one.
      - alert: WeftSitesOffline
        expr: max(weft_lead_clusters{state="offline"} and on (lead) weft_lead_is_leader == 1) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} site(s) of fleets are offline"
          description: They keep what they run, and catch up when they return. Run weft get clusters, and check the lines of those that stay offline.
      - alert: WeftFleetLagging
        expr: max by (fleet) (weft_lead_fleet_outdated_sites) > 0
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: "Fleet {{ $labels.fleet }} has had outdated sites for a day"
          description: Its rollout waits for a promote, or sites are blocked. Run weft rollout status.
  - name: weft-nodes
    rules:
      - alert: WeftTableNotApplied
        expr: weft_table_trouble > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.node }} cannot apply its service table to the kernel"
          description: Its routing may be out of date. Read the NetManager's log.
      - alert: WeftMapNearlyFull
        expr: (weft_map_entries or weft_flows{map!="FLOWS_DIRECT"}) / weft_map_entries_limit > 0.9
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The eBPF map {{ $labels.map }} on node {{ $labels.node }} is over 90% full"
          description: A full map refuses new entries or evicts live flows. Enlarge it, or move load off the node.
      - alert: WeftServiceWithoutBackend
        expr: sum by (service) (rate(weft_vip_refused_packets_total{reason="no_backend"}[2m])) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Calls to {{ $labels.service }} are refused because it has no ready instance"
          description: Run weft diagnose.
