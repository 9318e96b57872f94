# The lab of fleet.ts.
clusters:
  - { name: cloud, lead: true }
  - { name: graz, network: nat, facts: { tier: edge, labels: { kind: shop, ring: pilot } } }
  - { name: linz, network: nat, facts: { tier: edge, labels: { kind: shop } } }
  - { name: wien, network: nat, facts: { tier: edge, labels: { kind: shop } } }
default_delay: 5ms
