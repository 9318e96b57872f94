# The cluster's name in the mesh.
cluster: ""

# The join string of a mesh that is there (weft cluster join-string NAME): this cluster joins it, and has no lead unless leads.advertise is set.
join: ""

# cargo xtask image --push prints it. The default is the name in the archive of cargo xtask image FILE.
image: localhost/weft:0.6.0
imagePullPolicy: IfNotPresent
# Secrets of the chart's namespace with logins to the image's registry: [{ name: login }]
imagePullSecrets: []
# Copies the login for that registry into each namespace with forwarders or movers, which run the same image.
# From Kubernetes 1.35 on, imagePullSecrets needs true or false here.
copyImagePullSecrets: null

# The cluster's first address family, IPv4 or IPv6. When it is empty, Helm asks the cluster; helm template takes IPv4.
ipFamily: ""
# The Pod Security level of namespaces without a label. Unless it is privileged, Helm insists on that label on the chart's.
defaultPodSecurity: privileged
# A ResourceQuota that admits the classes system-node-critical and system-cluster-critical, as GKE demands.
criticalPodsQuota: false
# The Job that cleans the nodes before an uninstall. auto leaves it out of helm template, because kubectl would run it at once.
# always is for tools that know pre-delete hooks, such as Argo CD 3.3.
uninstallHook: auto

# Namespaces in which Weft runs services, exports Services and takes MeshApplications. One of:
#   [shop, bank]                     Each must exist. The agent may write in these alone.
#   { matchLabels: { mesh: weft } }  A label selector.
#   all
# The last two give the agent its rights cluster-wide, and never open kube-* or the chart's own namespace.
# Without this value: [default].
# namespaces: [default]
# New pods of those namespaces get net1 unless they or their namespace have the annotation weft.dev/attach: "false".
attachByDefault: false
# Open namespaces whose goal files may have a podTemplate. Whoever deploys there can then run any pod that Pod Security admits,
# with any of the namespace's ServiceAccounts and Secrets.
podTemplateNamespaces: []
# enforce: VIPs lead a caller only to the pods that its egress rules and their ingress rules allow. warn: an event says that they do not.
# Where the first install was of 0.3.0 or earlier, enforce leaves out the pods of goal files, and enforce-all includes them.
# When it is empty: enforce, but warn where the first install was of 0.2.0 or earlier.
networkPolicies: ""

# The cluster's prices, power and carbon intensity, used by placement (docs/operations/placement.md).
# After the first install, a new tier, region or labels waits for weft cluster set.
facts:
  tier: cloud
  region: ""
  cpu_price_ueur_h: 0
  cpu_power_mw: 0
  carbon_g_kwh: 0
  # The bandwidth to the other clusters, which links book; at most 800Gbps. Without this value: no limit.
  # uplink: 1Gbps
  # Degrees north and east, for constraints.location of goal files.
  # location: { latitude: 48.137, longitude: 11.575 }
  # The nodes that a node autoscaler can add, each pool with what one node has free (docs/kubernetes/nodes.md).
  # node_pools: [{ labels: { pool: gpu }, cpu: 7500m, memory: 28Gi, gpus: 1, max_nodes: 4 }]

# The part of the cluster that is lent to the mesh, which the agent enforces (docs/agent-file.md#admission). Without this value: all.
# accepts:
#   namespaces: [shop]
#   external: [192.168.1.0/24]
#   total: { cpu: 8, memory: 16Gi, gpus: 0 }

# Live figures that replace those of facts (docs/telemetry.md), such as
#   cpu_power_mw: { kepler: { url: "http://kepler.kepler.svc:28282/metrics", cpus: 16 } }
#   carbon_g_kwh: { electricity_maps: { zone: DE, token_file: /etc/weft/sources/token } }
sources: {}
# A Secret and a ConfigMap of the chart's namespace, for tokens and figures. The agent finds their keys in /etc/weft/sources.
sourceFiles:
  secret: ""
  configMap: ""

leads:
  # One for a first look, three to outlive the loss of one. Only the first install sets it.
  count: 3
  # HOST:PORT at which other clusters reach the Service below. The cluster then runs one lead instead of count, and other clusters
  # can run the rest (docs/kubernetes/leads.md). A cluster that joins needs a string made with --as-lead.
  advertise: ""
  # A cluster whose agent is silent for so long is lost. A standby agent needs 10 s and its start to take over from a dead one. Only
  # the first install sets it.
  lease: 30s
  # IPv4 space of the mesh, /12 to /16. Neither pods, Services nor nodes of any cluster may be in it. Only the first
  # install sets it.
  prefix4: 10.16.0.0/12
  # Namespaces in which clusters may export Services and apply MeshApplications: NAMESPACE for every cluster of the mesh,
  # NAMESPACE@CLUSTER for one; "*" stands for all namespaces. Without this value: the value namespaces, for this cluster alone
  # ("*" for a selector). Another cluster gets its own by weft cluster join-string --share, and those
  # replace the entries without @CLUSTER for it.
  # A change in any lead's cluster holds for the whole mesh.
  # share: [shop, billing@berlin]
  # The leads' Service, for clusters that join: NodePort or LoadBalancer. ClusterIP keeps them to this cluster.
  expose: NodePort
  nodePort: 30700
  # The addresses at which those clusters reach that Service, such as a load balancer or a router that forwards to the node port:
  # NAME:PORT, IPv4:PORT or [IPv6]:PORT. When it is empty: the node port, at one node's ExternalIP and then at a lead's node.
  # In a cluster that joins, they replace the addresses of the join string.
  addresses: []
  # Each lead relays sealed datagrams between nodes that have no direct path (docs/relay.md).
  relay:
    enabled: true
    # Caps of one lead's relay: for all nodes together (200Mbps when it is empty), and for what one node sends (100Mbps).
    rate: ""
    nodeRate: ""
  # The console for a team, behind the Service weft-console (docs/operations/console.md).
  console:
    # The host names at which browsers reach it. Without one it is off.
    hosts: []
    # The Service's type.
    expose: ClusterIP
    # A Secret of type kubernetes.io/tls. Without it, browsers get a lead's own certificate.
    tlsSecret: ""
    # The content of the leads' --oidc file, and a Secret whose keys it can name as files in /etc/weft/oidc.
    oidc: {}
    oidcSecret: ""
  # A lead and its relay get this share of a busy node.
  resources:
    requests: { cpu: 100m, memory: 128Mi }
  storage:
    size: 1Gi
    # The cluster's default class when it is empty.
    className: ""
  priorityClassName: system-cluster-critical
  nodeSelector: {}
  tolerations: []

agent:
  # One is active, and the others stand by, on other nodes where there are any.
  replicas: 2
  resources:
    requests: { cpu: 50m, memory: 48Mi }
  priorityClassName: system-cluster-critical
  # These two place the chart's Jobs too.
  nodeSelector: {}
  # Unless these name the taint, the agent tolerates a node that is not ready or unreachable for 10 s.
  tolerations: []

# Resources of the chart's Jobs.
jobResources: {}

metrics:
  # Leads, agent and NetManagers serve Prometheus metrics on their port "metrics", without authentication.
  enabled: false
  # This one is a port of each node.
  netmanagerPort: 9103
  # For the Prometheus Operator; it turns the metrics on.
  podMonitor:
    enabled: false
    labels: {}
    interval: ""

node:
  # The host's folders for CNI; see presets/.
  cniBin: /opt/cni/bin
  cniConf: /etc/cni/net.d
  # UDP port of the tunnel, and the one above it.
  tunnelPort: 27460
  # The WireGuard implementation: kernel, userspace, or auto for the kernel's on nodes that have it.
  wireguard: auto
  # More relays for this cluster's nodes (HOST:PORT), besides the leads and the relays that they list.
  relays: []
  # Pods on each node relay published ports, for clusters without kube-proxy: true, false, or auto if Helm finds that Cilium replaces it.
  portForwarder: auto
  # Mounts the node's /sys/fs/bpf where it lacks one, by a privileged init container. On minikube Helm always does.
  mountBpffs: false
  # The NetManager's profile. Set Unconfined where the runtime's own allows bpf() only with SYS_ADMIN, as that of CRI-O 1.30 does.
  seccompProfile: RuntimeDefault
  # The data path's maps count as the pod's memory, and grow with the node's CPUs. So no limit suits every node.
  resources:
    requests: { cpu: 50m, memory: 128Mi }
  # The image of weft-tunnels. When it is empty: the value image, but a new tag alone does not restart those pods.
  tunnelImage: ""
  # For both DaemonSets. A node without them attaches no pods.
  priorityClassName: system-node-critical
  nodeSelector: {}
  tolerations: [{ operator: Exists }]
  # Relayed traffic gets this share of a busy node; without WireGuard in the kernel, all traffic between nodes.
  tunnelResources:
    requests: { cpu: 200m, memory: 32Mi }

# An HTTP proxy for connections to leads, relays and HTTPS sources outside of this cluster.
proxy:
  # http://[USER:PASSWORD@]HOST:PORT
  httpsProxy: ""
  # Names, domains, addresses and prefixes to dial directly. The chart adds the API server and its own Services.
  noProxy: []

# For Multus as on OpenShift, and optional with others: the name of a NetworkAttachmentDefinition, which the chart makes in each
# of the namespaces. The cluster's own chain of plugins stays as it is.
multusNetwork: ""
