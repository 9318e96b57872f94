//! Feature levels: the behaviour that all leads of a group agree on.
//!
//! Whatever changes the result of applying a log entry is a [`Feature`], guarded by `KnowledgeBase::supports`. The
//! leader raises the level through the log once every lead has it, so an entry always replays by the rules under which
//! it was written. A new log begins with the level of its leads. Those of earlier releases began at 0; levels 1 to 8 do not exist.
//!
//! A released level never changes. A new feature takes the level after the last release's. One that nothing checks any more is not listed.

/// The level of the oldest release that works beside this one. Below it the leads only replay, and then raise the level. So
/// only `control-state` names a feature up to this level.
pub const FLOOR: u32 = 15;

/// The highest feature level that this version supports.
pub const LEVEL: u32 = Feature::ALL[Feature::ALL.len() - 1].level();

macro_rules! features {
    ($($level:literal $name:ident $summary:literal,)*) => {
        /// A behaviour that older leads cannot replay.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Feature {
            $(#[doc = $summary] $name,)*
        }

        impl Feature {
            /// Every feature, by rising level.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// The level that adds it.
            #[must_use]
            pub const fn level(self) -> u32 {
                match self {
                    $(Self::$name => $level,)*
                }
            }
        }
    };
}

features! {
    9 Base "everything of release `ec0d3f4`",
    10 JointMoves "slots move in groups; latency limits ignore lost clusters; a slot that gets or had one writer stops first",
    10 KeptConnections "unready and stopping instances keep their connections",
    10 KeptLinks "an instance keeps the links of its template while it runs",
    10 KeptAddresses "a service that is deleted and applied again keeps its VIPs",
    10 LiveFacts "a cluster's report stays valid when its facts change",
    11 Declarations "annotated Services and MeshApplications on Kubernetes",
    12 Volumes "a slot stays with its volumes; `shared`, `--abandon-data` and `weft volume`",
    12 Rollouts "`minReadySeconds`, `maxSurge` and `maxUnavailable`; failed updates are undone; `weft history` and `weft rollback`",
    12 Jobs "`restart: onFailure` and `restart: never`",
    12 Spread "replicas spread by default; `spread`",
    12 LinkPolicies "a latency limit holds for the address that the caller gets; a link's `policy`",
    12 PeerAddresses "replicas reach each other's `instance` VIPs before they are ready",
    12 RegionCase "`residency` matches a region in any case",
    12 ScaleLimit "`weft scale` keeps an application within the limit on replicas",
    12 Paths "nodes' paths, MTUs and versions; placement keeps links off unreachable pairs and prices relayed ones",
    12 Containers "`args`, `entrypoint`, `readOnlyRoot`, `imagePullSecrets` and `egress`; one digest per version; pulls do not count against the start",
    12 Hosts "nodes' architectures, labels and runtimes; `constraints.arch`, `constraints.cluster` and `nodeSelector`; `weft node`",
    12 Multicluster "ServiceExports and ServiceImports on Kubernetes",
    12 TerminatingPods "pods that Kubernetes deletes keep their connections",
    12 Priorities "`priority`; instances move or stop to make room for others",
    12 Measurements "placement by measured traffic and CPU use; the gain of a move",
    12 Sources "clusters state their uplink and the sources of their figures",
    12 Uplinks "links book clusters' uplinks; a new `bandwidth` above 800Gbps is refused",
    12 Availability "clusters' outages are remembered and count under `performance`",
    12 MoveHistory "`weft history` lists moves",
    12 Aliases "`aliases`, `backends` and `domain`",
    13 Holds "new connections wait while an instance is stopped for its successor",
    13 FallbackReplicas "scaling and failover start the version that worked until an update has a lasting instance",
    13 ScaleHistory "`weft history` lists scaling",
    13 Locations "clusters state their location; `constraints.location`",
    13 FailBack "a cluster that was lost keeps the instances that its own callers use",
    13 Respread "replicas that share a node move to a free one",
    13 ContainerOptions "`hostname`, `hostAliases`, `hostNetwork`, `securityContext`, `ulimits`, `devices`, `hostTimeZone`, `imageHealthcheck` and `mayComplete`; `weft privileges`",
    13 SharedVolumes "a volume's `claimName`, `subPath` and `create`; `keepImageVolumes`",
    13 Uploads "a volume's `upload`; `weft image push`",
    13 Pressure "nodes that are short of disk or memory say so",
    13 TakeOver "a worker takes over from a dead agent; `weft node join-string --as-lead`",
    13 QuietLog "unchanged reports are not logged",
    13 ClusterNotices "`weft diagnose` repeats `weft kubernetes check`; a replaced agent on Kubernetes steps down",
    13 PendingClaims "a slot without data tries one cluster after another",
    13 RevokeOnLeave "`weft cluster leave` revokes the nodes' certificates",
    13 Transfers "volumes move with their slots; `move`; nodes report their free disk",
    13 VolumeBackups "`backup`; `weft volume backup` and `weft volume restore`",
    14 BackupLines "the leads know the line and the repository of each volume's backups",
    14 Generations "each copy of a volume has an identity and a generation, and the newest one starts",
    14 LostHistory "leads that find a member ahead of them begin a new incarnation; nodes report a table that they fail to apply",
    14 FailureRecords "the leads record since when an instance keeps failing, and a code for each failed migration",
    14 OldUploads "an upload that comes back with a rollback or a restore changes no existing volume",
    14 Checks "an image is pulled, and a program checked, before the instance that it replaces is stopped; a published port stays open meanwhile",
    14 Listeners "an instance without probes is ready only once it listens, if its predecessor did",
    14 ImageRollbacks "`weft rollback` tells versions apart by their digests",
    14 HostSettings "the leads know each cluster's kind, its agent's `accepts` and `takeover`, and why a node runs no containers",
    14 Duplicates "after a restore, an unknown instance is stopped if another serves its slot",
    14 TemplateHashes "after a restore, an instance of a version that the leads have forgotten is replaced",
    14 PodPolicies "a NetworkPolicy binds only the pods that it selects, those of goal files too",
    14 DetachedNodes "unready and terminating pods keep their connections while their NetManager restarts",
    14 ImportAddresses "an import's earlier addresses answer for as long as it exists",
    14 StatedFacts "`weft cluster set`; a change of a cluster's own facts is audited; only a cluster that accepts a service gets its order",
    14 StolenHosts "revoking a host revokes all that it obtained; a superseded certificate does not renew",
    14 Projects "`project`, `networks`, `failOpen`, `keepWritableLayer`, `maxRestarts`, `tty`, `stdin`, `init`, `postStart`, `preStop`, `unsetEnv`, `readOnlyFiles`, a secret's `mode` and an `emptyDir` in memory; `started` waits until an instance without probes takes calls",
    15 Relearning "after a loss, the leads learn goals, addresses and instances from the clusters; a restore keeps what was added since",
    15 UnreadyReplacements "a cluster that was lost keeps the instances whose replacements are not ready",
    15 ClosedConnections "`closeConnectionsOnUnready`",
    15 DataChecks "a check sees the volumes of its successor, and precedes the stop of an unready instance too; what may be the last copy keeps its node and cluster; `weft volume use` of the copy in use changes nothing",
    15 PendingPods "an instance that fits nowhere gets a pending pod on Kubernetes, and so does an update; `facts.node_pools`",
    15 Classes "`constraints.matchExpressions`; a cluster's class counts only if an admin has stated it",
    15 Totals "the leads plan within a cluster's `accepts.total`",
    15 MobileClusters "the moves of a cluster with `sources.location` are not audited",
    15 RepeatedDrains "draining a lost cluster fails it over, also if it was drained before",
    15 ThinLines "placement by measured loss and uplinks; `links[].maxLoss`, `constraints.minUplink` and `limits.egressBandwidth`",
    15 Anchors "beyond 32 clusters, sites peer with a few anchors, and other round trips are estimated; a mesh holds 50,000 services",
    15 Fleets "`spec.fleet`, `weft cluster set --value`, and a service's `fallback`",
    15 JoinLimits "a join is refused if the mesh has 2,000 clusters, or no IPv4 block for a node",
    16 SafeData "an instance that has written to its image's `VOLUME` or its kept layer is neither moved for a gain nor preempted; one with a `hostPath` without `shared` stays on its host",
    16 LiveTargets "a forwarder's `externalName` and `addresses` change without a restart; unready forwarders get calls while none is ready",
    16 HistoryLosses "the leads learn every deletion after a loss of history, and report the loss until an admin acknowledges it",
    16 Admission "a node admits only the clusters that have a caller; exports carry their pods' labels",
    16 Sites "a cluster keeps the region, tier and labels that it joined with; `--share` of a cluster; one with stated namespaces decides no digest and no last IPv4 block alone; a round trip is the longer of both ends'",
    16 Successions "forgetting a cluster revokes its certificates; a host that is revoked by name leaves its peers' tunnels; revoking a user or a token ends the tokens and join strings that it made",
    16 SiteSecrets "`weft secret set --cluster` and `--generate`; each member of a fleet has its own backup password",
    16 Grants "`weft namespace grant`; `egress: all`",
    16 SealedBackups "backups are encrypted whole",
    16 MigratedRestores "an older backup gets the migrations of a rise of the level",
    16 Renewals "a secret's new value, a pushed tag and `weft restart` start a revision of a fleet; a service that was broken before holds no wave; a move to the present cluster replaces nothing; a fleet counts its departures over time; `rollout.check`, pinned sites, and values in targets, in repositories and before a join; a fleet's `toNamespace`; a MeshApplication promotes and aborts",
    16 EphemeralStorage "`requests.ephemeralStorage`",
    16 LargeMeshes "a mesh holds 10,100 clusters and 110,000 services; followers forward heartbeats in batches",
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn features_are_listed_by_rising_level() {
        assert!(Feature::ALL.is_sorted_by_key(|feature| feature.level()));
    }

    #[test]
    fn the_upgrade_guide_gives_the_level_of_this_release() {
        let page = include_str!("../../../../docs/operations/upgrade.md");
        let row = format!("| {} | {LEVEL} |", env!("CARGO_PKG_VERSION"));
        assert!(page.contains(&row), "the upgrade guide lacks {row}");
    }
}
