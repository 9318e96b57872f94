//! The frequent messages, each with a stable code, its cause and its remedy.
//!
//! The type of an error or a reason chooses its code, never its text. The log stores no code and no remedy, so a remedy
//! may be reworded at any time. A code is never renamed or reused. `docs/messages.md` is generated from this table.

/// The reference on one code. Its texts are lower case, without a full stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The code, as users and the API see it.
    pub name: &'static str,
    /// The topic's page in `docs/`.
    pub page: &'static str,
    /// Words of its messages, by which a reader finds it; `...` stands for names and figures.
    pub quotes: &'static [&'static str],
    pub cause: &'static str,
    /// Shown below the message, so it must be understood without the cause.
    pub remedy: &'static str,
}

macro_rules! catalogue {
    ($($variant:ident = $name:literal, $page:literal, [$($quote:literal),+], $cause:literal, $remedy:literal;)+) => {
        /// The code of a frequent message. The API has it as a string, since a newer lead may know more.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum MessageCode {
            $($variant,)+
        }

        impl MessageCode {
            /// In the order of the reference.
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];

            #[must_use]
            pub const fn entry(self) -> Entry {
                match self {
                    $(Self::$variant => Entry {
                        name: $name,
                        page: $page,
                        quotes: &[$($quote),+],
                        cause: $cause,
                        remedy: $remedy,
                    },)+
                }
            }
        }
    };
}

impl MessageCode {
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.entry().name
    }

    /// `None` for a code that this version does not know.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|it| it.name() == name)
    }
}

catalogue! {
    // Reaching the leads.
    LeadUnreachable = "lead-unreachable", "network.md", ["no lead served the", "failed to connect", "no answer within", "through proxy"],
        "nothing listens at that address, or the network does not lead there. From a proxy, 407 is a wrong login and 403 a forbidden port",
        "start `weft-lead` or correct its address; let TCP pass to its port, also at the proxy of `HTTPS_PROXY`";
    TlsFailed = "tls-failed", "operations/certificates.md", ["TLS failed", "it closed the connection"],
        "the port is not a lead's, your `ca.crt` is another mesh's (\"UnknownIssuer\"), or the lead rejects your certificate",
        "use this mesh's credentials, with the new `ca.crt` after a rotation; send a token to the address of `--listen-tokens`";
    CertificateExpired = "certificate-expired", "operations/certificates.md", ["by the lead's clock", "has expired or is not valid yet"],
        "a certificate has expired, or a clock is wrong",
        "check the clocks of both machines, then run `weft cert renew`";
    BadCredentials = "bad-credentials", "services.md", ["failed to load the credentials in", "failed to load the CA certificate", "failed to load the token in", "WEFT_TOKEN is invalid"],
        "a file or variable is missing, unreadable or malformed",
        "you must be able to read `tls.crt`, `tls.key` and `ca.crt`, or the token and `ca.crt`; check `weft context list`, `WEFT_CREDENTIALS` and `WEFT_TOKEN`";
    BadToken = "bad-token", "operations/access.md", ["the token is unknown, expired or revoked", "the identity token has expired"],
        "the leads do not accept the token",
        "log in again, or ask an admin for a new token";
    AccessDenied = "access-denied", "operations/access.md", ["may not do this", "has no access"],
        "your credentials have too little access, are for another namespace, or are a daemon's",
        "ask an admin for a user's certificate, a token or an `--oidc` rule with the access that you need";
    NoQuorum = "no-quorum", "operations/recovery.md", ["no leader was reached", "cannot reach a majority", "no quorum"],
        "half or more of the leads are down or cut off. Instances keep running, but nothing changes or fails over",
        "start or reconnect the leads that `weft lead list --stale` names; if they are gone for good, recover the mesh";
    LeadBehind = "lead-behind", "operations/leads.md", ["lags behind the leader", "has lost contact with the other leads", "is not the leader", "timed out waiting for the leader"],
        "that lead is busy, cut off or catching up, or the leads are electing a leader",
        "retry; if it lasts, see `weft lead list --stale`, and check that lead's disk and network";
    OutcomeUnknown = "outcome-unknown", "api.md", ["confirmed the change in time", "may or may not have been applied"],
        "the answer was lost or late",
        "check with `weft get`, or repeat the command: applying the same file twice is harmless";
    LeadsDiskFull = "leads-disk-full", "operations/leads.md", ["too few leads have enough disk space"],
        "a majority of the leads is below its disk reserve",
        "free space on the hosts of those leads";
    TooOld = "too-old", "operations/upgrade.md", ["is too old for", "feature level ... is required for", "0.5.0 or later"],
        "the command or goal file uses something that a lead or agent does not have yet",
        "upgrade it; the feature level rises once every lead is upgraded and reachable";
    AgentAway = "agent-away", "operations/clusters.md", ["is not connected to any lead", "stale report"],
        "the cluster's agent has not reported lately, or does not answer",
        "check that the cluster's agent runs and reaches a lead: see `weft get clusters`";
    ClusterLost = "cluster-lost", "operations/clusters.md", ["cluster: lost", "cluster ... is lost"],
        "the cluster's agent has not renewed its lease. Failover may wait for `tolerationSeconds`, or be paused",
        "start the cluster's agent and let it reach a lead; if the cluster is gone for good, run `weft cluster forget`";

    // Refused changes.
    InvalidGoal = "invalid-goal", "goal-file.md", ["unknown field", "missing field", "is expected here", "is out of range for", "is listed twice"],
        "the goal file has mistakes, so nothing is applied",
        "correct each field named, and check its indentation and unit: `m` is a thousandth, and `Mi` a mebibyte";
    NotFound = "not-found", "services.md", ["no application", "no slot"],
        "nothing has that name",
        "copy the full name from a list: an application's includes its namespace and a node's its cluster, and replicas are numbered from 0";
    OverQuota = "over-quota", "operations/access.md", ["has a quota"],
        "the namespace would request more than its quota",
        "request less, or have an admin run `weft quota set`";
    NotPermitted = "not-permitted", "operations/access.md", ["may not publish ports", "may not have power over hosts", "is restricted, and gets nothing", "reaches beyond namespace"],
        "the namespace lacks the right to publish ports, or to use devices, privileges, programs or paths of hosts",
        "leave the field out, or ask an admin to grant the namespace that right";
    PortTaken = "port-taken", "published-ports.md", ["port ... is taken by", "another service has it there"],
        "another service publishes that port in the same cluster",
        "publish another port, or separate the services by `publish.clusters`";
    VipRefused = "vip-refused", "goal-file.md", ["is another service's", "is no VIP of policy"],
        "an address in `vips` is taken, does not fit this mesh and policy, or is not the service's present one",
        "choose another address, or leave `vips` out so that Weft assigns one";
    ChangedMeanwhile = "changed-meanwhile", "api.md", ["is at generation", "is bound in epoch", "has no migration to that epoch", "has session"],
        "the application, slot or cluster changed after the request was made",
        "read its state again, and repeat the change if you still want it";
    AlreadyMoving = "already-moving", "placement.md", ["is already moving"],
        "a slot makes one move at a time",
        "wait for the move in `weft get migrations`, or run `weft migrate SLOT --cancel`";
    Ineligible = "ineligible", "placement.md", ["cannot run in", "lacks the architecture", "has no room for its requests", "is short of disk or memory", "has another copy of volume"],
        "the target of a move does not meet the service's needs, or has an old copy of its data",
        "remove the reasons given, or choose another target; `weft explain SERVICE` compares the clusters";
    ClusterInUse = "cluster-in-use", "operations/clusters.md", ["cannot be forgotten"],
        "instances are bound to the cluster, or may still run there",
        "run `weft cluster drain` and stop its agent first, or add `--abandon` if the cluster will never return";
    StopsMembers = "stops-members", "fleets.md", ["would take ... out of its fleet"],
        "the cluster's new labels or namespaces no longer fit a fleet that it runs. `--labels` replaces all labels",
        "pass `--yes` if you mean it. To keep the other labels, use `--label` instead of `--labels`";
    JoinRefused = "join-refused", "install.md", ["cannot be joined", "cannot join", "certificate for ... is revoked"],
        "the join string is used up or has expired, the name is taken, or the identity was revoked",
        "join with a new string from `weft cluster join-string` or `weft node join-string`, or under another name";
    MeshFull = "mesh-full", "limits.md", ["are in use or quarantined"],
        "the mesh has run out of the addresses or entries named",
        "delete what you do not need; a deleted service's VIPs are free after ten minutes";
    PrefixOverlap = "prefix-overlap", "network.md", ["overlaps the mesh's"],
        "one of the cluster's own networks is inside the mesh's address range",
        "renumber that network: the mesh's range is fixed when the mesh is made";
    OtherMesh = "other-mesh", "operations/recovery.md", ["already holds mesh", "the backup is not this mesh's"],
        "the mesh file or backup belongs to another mesh",
        "use this mesh's file, or restore on a new lead with the other mesh's CA";

    // Why an instance is pending.
    NoCluster = "no-cluster", "install.md", ["there is no cluster", "cluster: not known"],
        "the mesh has no cluster, or none of that name",
        "correct the name, or add a cluster with `weft cluster join-string`";
    ClusterDrained = "cluster-drained", "operations/clusters.md", ["cluster: drained"],
        "a drained cluster takes no instances",
        "run `weft cluster undrain`";
    NoNode = "no-node", "workers.md", ["node: none is ready", "arch: needs", "nodeSelector:", "image: it is built for", "no node that fits has a working", "needs a plain host"],
        "no ready node has the architecture, labels, container runtime or version that the service needs",
        "see `weft get nodes`; start, undrain, label or upgrade a node, install runc or crun, or change the field or image named";
    NoRoom = "no-room", "placement.md", ["needs ..., ... free of", "the freest has", "no node has that", "no node takes it"],
        "other instances have requested the CPU, memory or GPUs. Requests count, not actual use, and an instance must fit on one node",
        "lower `requests` or `replicas`, add a node, or raise `spec.priority` if those instances have no data";
    Unschedulable = "unschedulable", "kubernetes/nodes.md", ["scheduler:", "Unschedulable", "it got no node in"],
        "Kubernetes finds no node for the pod, for the reasons that follow",
        "add a node, or wait for the node autoscaler; where no NetManager is ready, read its pod's events";
    Preempted = "preempted", "placement.md", ["preempted in"],
        "the instance gave its room to an application with a higher priority",
        "add capacity, or raise `spec.priority`";
    ConstraintUnmet = "constraint-unmet", "placement-rules.md", ["cluster: needs", "tier: needs", "label: needs", "class: needs", "residency: needs", "location: needs"],
        "the cluster does not meet the service's `constraints`",
        "relax `constraints`, or correct the cluster's facts with `weft cluster set`";
    NoSpread = "no-spread", "placement-rules.md", ["spread: cluster", "spread: node"],
        "there are more replicas than clusters or nodes",
        "add a cluster or node, lower `replicas`, or remove `spread`";
    NoSecret = "no-secret", "services.md", ["secret ...: not set", "only the members of fleets get it"],
        "the service names a secret that has no value",
        "run `weft secret set NAMESPACE/NAME`";
    NotAccepted = "not-accepted", "agent-file.md", ["an admin has limited the cluster", "its operator takes", "its operator lends"],
        "an admin's limit or the agent's `accepts` rules the service out",
        "change the service or its `requests`, or ask for a change of `accepts` or of `weft cluster set --namespaces`";
    TooFar = "too-far", "placement-rules.md", ["latency: link", "latency: ingress", "loss: link"],
        "the path to a partner or to the users exceeds a limit. A new cluster's paths are measured within seconds",
        "raise `maxLatency` or `maxLoss`, repair the line, or let both ends run nearer to each other";
    NoBandwidth = "no-bandwidth", "placement-rules.md", ["bandwidth: link", "uplink: needs", "its traffic overfills", "no room for its traffic"],
        "the cluster's uplink is too small, reserved or full",
        "lower the link's `bandwidth` or `constraints.minUplink`, correct the cluster's stated uplink, or allow the service another cluster";
    NoPath = "no-path", "network.md", ["path: link", "path: its users in", "reach only some instances", "reaches no instance"],
        "two nodes have no network path, for the cause that follows",
        "repair the path that `weft diagnose` shows";
    OverBudget = "over-budget", "placement-rules.md", ["budget: needs"],
        "the application would exceed its power or carbon budget",
        "raise `spec.budget`, or lower `requests.cpu`";
    DataElsewhere = "data-elsewhere", "volumes.md", ["its volume ... is in", "it waits for its volumes on node"],
        "a slot starts only where its data is",
        "bring that host back, or use `weft migrate` or `weft volume restore`; `--abandon-data` starts the slot without its data";
    CopyInDoubt = "copy-in-doubt", "volumes.md", ["has several copies", "has diverged", "is another copy than", "is older than when it last ran", "has been replaced by", "has lost its stamp"],
        "the copy of a volume is missing, old or one of several, as after a restore",
        "compare the copies in `weft get volumes`; bring back the disk with the right one, choose one with `weft volume use`, or restore a backup";

    // Why an instance does not move.
    StaysPut = "stays-put", "placement.md", ["it is pinned", "its volumes are there", "a user moved it there", "would have to stop first"],
        "Weft does not move such an instance for a gain",
        "to move it all the same, run `weft migrate`";
    SmallGain = "small-gain", "placement-rules.md", ["the gain is smaller than", "the gain may be noise"],
        "the better cluster is not better by enough",
        "nothing is wrong; `weft migrate` moves an instance without waiting for a gain";
    OutsidePartition = "outside-partition", "placement-rules.md", ["outside ... partition"],
        "Weft plans the application among other clusters, and widens that set only if an instance fits in none",
        "to prefer other clusters, change `spec.partition`";

    // Why an instance does not run.
    Starting = "starting", "instance-lifecycle.md", ["it waits for", "it waits until", "waiting for its ... from the leads", "claim ... is pending", "its check could not run", "failed to pull"],
        "the instance does not answer yet, or waits for its image, a node, its predecessor's end, a host that has just come back, or a service in `dependsOn`. Restored leads lack uploads and pushed images until you apply or push them again. On Kubernetes, a quota or a policy may refuse its pod, and a claim needs a StorageClass",
        "if it lasts, read its reason and `weft logs`: a server or an outside target must listen at the `targetPort` and pass its probe; on Kubernetes, read `kubectl get events`";
    StartRefused = "start-refused", "instance-environment.md", ["refused here", "refused it", "it is retried in that cluster", "of disk free"],
        "the instance failed in that cluster or on that node, which Weft now avoids, and for longer after each failure. New volumes need their `size` free on the node's disk",
        "remove the reason given, which `weft events` has too; `weft restart` tries again at once";
    NotReady = "not-ready", "instance-lifecycle.md", ["takes no connection on TCP port", "nothing listens there", "which nobody else reaches", "probe fails", "the container runtime failed", "failed to prepare its sandbox", "failed to mount its image", "(CNI code", "its node is not ready", "but its pod is not", "its last pod cannot end"],
        "the instance does not answer, or its start failed and is retried. A runtime's error names a mount, sysctl, limit or device to correct. A sandbox or an image needs a writable data directory and a daemon that runs as root, and the CNI plugin needs `weft-netmanager`. On Kubernetes, a dead node must be repaired or deleted, and `kubectl describe` shows a closed readiness gate",
        "read its reason and `weft logs`; a server must listen on `0.0.0.0` or `::` at its `targetPort` and pass its probe; if it is slow, raise `startupSeconds` or `timeoutSeconds`";
    Crashing = "crashing", "instance-lifecycle.md", ["its process exited with", "its process was ended by", "it ended with exit code", "out of memory", "kept failing for"],
        "the program ends, crashes or is killed",
        "read `weft logs`; if it is out of memory, raise the limit named or relieve its node; a program that is meant to end needs `restart: never` or `onFailure`";
    JobFailed = "job-failed", "instance-lifecycle.md", ["exited with code", "interrupted with code", "its pod is gone", "before its exit code was known"],
        "a job failed, or was cut short by a reboot, an eviction or a drain. It may have done a part of its work",
        "read `weft logs`, check what the job has done, and run it again with `weft restart`";

    // Updates, moves and backups.
    UpdateWaits = "update-waits", "updates.md", ["its update waits", "the new version cannot run there", "maxUnavailable is", "it needs the room of"],
        "the update waits for its turn or for room. The old version serves meanwhile",
        "if it lasts, repair the replica named, make room, or raise `maxUnavailable`";
    UpdateFailed = "update-failed", "updates.md", ["failed and was undone", "would be undone", "would stall", "cannot be placed", "its last instance was lost", "was not ready in", "was ready in ... for only"],
        "the new version fits nowhere, did not become ready, or did not stay so. The last version that worked runs",
        "see `weft logs` and `weft plan -f FILE`, remove the cause or raise `startupSeconds`, and apply again, even the same file";
    MoveFailed = "move-failed", "placement.md", ["was rolled back", "did not become ready in", "what must be near it did not come", "it stopped in", "could not prepare it within", "is no longer eligible", "no capacity became free in", "did not open in"],
        "the instance, its published port or a service that `maxLatency` ties to it failed at the target, so it stays where it was",
        "remove the cause, which `weft events` has under `move_failed`, and migrate again";
    CopyFailed = "copy-failed", "volumes.md", ["stays with its data in", "the copy was silent for", "waiting for the target", "it did not start on", "has left the mesh", "restarted or deleted meanwhile", "abandoned meanwhile"],
        "the hosts do not reach each other, the target failed, or a change of the service ended the move",
        "check the hosts and their path with `weft diagnose`, and the data with `weft get volumes`; then migrate again";
    DrainBlocked = "drain-blocked", "workers.md", ["is drained, but not empty", "it fits nowhere else", "its replacement failed"],
        "instances stay on the drained node, each for the reason given",
        "make room elsewhere or relax their constraints; `weft explain SERVICE` has each cluster's reason";
    BackupFailed = "backup-failed", "backups.md", ["the backup of ... failed", "the backup of ... is overdue", "failed its last backup", "restic ...", "staging copy", "has no backup"],
        "restic's error or another reason follows. Only a ready instance is backed up",
        "check the backup's secret, and that the host reaches the repository and has room for a second copy of the volumes; then run `weft volume backup SLOT`";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_code_has_a_name_of_its_own() {
        for &code in MessageCode::ALL {
            assert_eq!(MessageCode::from_name(code.name()), Some(code));
        }
        assert_eq!(MessageCode::from_name("from-a-newer-lead"), None);
    }
}
