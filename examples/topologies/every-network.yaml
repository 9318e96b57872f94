# Every kind of network, around one lead: weft lab up -f every-network.yaml
clusters:
  - { name: hub, families: [ipv4, ipv6], lead: true }
  - { name: open }
  # Cloud VMs, whose public address is on no interface.
  - { name: vm-a, network: one-to-one-nat }
  - { name: vm-b, network: one-to-one-nat }
  # Two neighbours behind one router, and a second router.
  - { name: home, network: nat, nodes: 2, facts: { tier: edge } }
  - { name: shop, network: nat, facts: { tier: edge } }
  # These two need a relay: to other NATs, and to everybody.
  - { name: mobile, network: random-nat, facts: { tier: edge } }
  - { name: office, network: tcp-443, facts: { tier: fog } }
  # These two share no address family.
  - { name: six, network: firewalled, families: ipv6, facts: { tier: fog } }
  - { name: four, network: firewalled, families: ipv4, facts: { tier: fog } }
default_delay: 2ms
