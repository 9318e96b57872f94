# The cluster's name in the mesh.
cluster: ""

# The join string of a mesh that is there (weft cluster join-string NAME): this cluster joins it and has no leads of its own.
join: ""

image: localhost/weft:1
imagePullPolicy: IfNotPresent

# Namespaces in which Weft runs services, exports Services and takes MeshApplications. Each must exist.
namespaces: [default]

# The cluster's prices, power and carbon intensity, used by placement (docs/operations/placement.md).
facts:
  tier: cloud
  region: ""
  cpu_price_ueur_h: 0
  cpu_power_mw: 0
  carbon_g_kwh: 0

leads:
  # One for a first look, three to outlive the loss of one.
  count: 3
  # A cluster whose agent is silent for so long is lost. The agent's next pod must start within it, image pull included. Only
  # the first install sets it.
  lease: 30s
  # IPv4 space of the mesh, /12 to /16. Neither pods, Services nor nodes of any cluster may be in it.
  prefix4: 10.16.0.0/12
  # Namespaces in which clusters may export Services and apply MeshApplications: NAMESPACE for every cluster of the mesh,
  # NAMESPACE@CLUSTER for one. Without this value: the value namespaces, for every cluster.
  # share: [shop, billing@berlin]
  # The leads' Service, for clusters that join: NodePort or LoadBalancer. ClusterIP keeps them to this cluster.
  expose: NodePort
  nodePort: 30700
  # The addresses at which those clusters reach that Service, such as a load balancer or a router that forwards to the node port:
  # NAME:PORT, IPv4:PORT or [IPv6]:PORT. When it is empty: the node port, at one node's ExternalIP and then at a lead's node.
  addresses: []
  # Each lead relays sealed datagrams between nodes that have no direct path (docs/relay.md).
  relay:
    enabled: true
    # Caps of one lead's relay: for all nodes together (200Mbps when it is empty), and for what one node sends (100Mbps).
    rate: ""
    nodeRate: ""
  # A lead and its relay get this share of a busy node.
  resources:
    requests: { cpu: 100m, memory: 128Mi }
  storage:
    size: 1Gi
    # The cluster's default class when it is empty.
    className: ""

node:
  # The host's folders for CNI; see presets/.
  cniBin: /opt/cni/bin
  cniConf: /etc/cni/net.d
  # UDP port of the tunnel, and the one above it.
  tunnelPort: 27460
  # More relays for this cluster's nodes (HOST:PORT), besides the leads and the relays that they list.
  relays: []
  resources:
    requests: { cpu: 50m, memory: 64Mi }
    limits: { memory: 256Mi }
  # Relayed traffic gets this share of a busy node; without WireGuard in the kernel, all traffic between nodes.
  tunnelResources:
    requests: { cpu: 200m, memory: 32Mi }

# An HTTP proxy for connections to leads and relays outside of this cluster.
proxy:
  # http://[USER:PASSWORD@]HOST:PORT
  httpsProxy: ""
  # Names, domains, addresses and prefixes to dial directly. The chart adds the API server and its own Services.
  noProxy: []

# With Multus: the name of a NetworkAttachmentDefinition, which the chart makes in each of the namespaces. The cluster's own
# chain of plugins stays as it is.
multusNetwork: ""
