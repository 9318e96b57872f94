# The default lab's three sites, with the edge behind a router that keeps ports: weft lab up -f edge-nat.yaml
clusters:
  - { name: cloud, nodes: 2, lead: true }
  - { name: fog, nodes: 2, lead: true }
  - { name: edge, nodes: 2, lead: true, network: nat }
delays:
  - { between: [cloud, fog], delay: 10ms }
  - { between: [fog, edge], delay: 5ms }
  - { between: [cloud, edge], delay: 15ms }
