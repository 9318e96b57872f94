# In the fog and at the edge each node is a host of its own, with a worker. The edge is behind a NAT.
clusters:
  - { name: cloud, nodes: 2, lead: true }
  - { name: fog, nodes: 2, lead: true, workers: true }
  - { name: edge, nodes: 1, lead: true, workers: true, network: nat }
default_delay: 5ms
