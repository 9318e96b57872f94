# The three profiles of QONNECT's evaluation in each tier, with the leads in the cloud.
#
#   profile       vCPU   energy, kWh   EUR/h
#   energy           6     0.0024042   16.3884
#   cost             6     0.0025689    0.0042
#   performance     10     0.0027335   32.7726
#
# A node's price is divided among its vCPUs, and its energy is read as that of a busy vCPU in an hour. Carbon intensities are the
# lab's defaults for each tier.
clusters:
  - { name: cloud-energy, cpu: 6, memory: 6829Mi, lead: true,
      facts: &energy { tier: cloud, cpu_power_mw: 2404, cpu_price_ueur_h: 2731400, memory_price_ueur_h: 0, egress_price_ueur_gib: 0, uplink: 52.5Gbps } }
  - { name: cloud-cost, cpu: 6, memory: 6829Mi, lead: true,
      facts: &cost { tier: cloud, cpu_power_mw: 2569, cpu_price_ueur_h: 700, memory_price_ueur_h: 0, egress_price_ueur_gib: 0, uplink: 5Gbps } }
  - { name: cloud-performance, cpu: 10, memory: 11949Mi, lead: true,
      facts: &performance { tier: cloud, cpu_power_mw: 2734, cpu_price_ueur_h: 3277260, memory_price_ueur_h: 0, egress_price_ueur_gib: 0, uplink: 100Gbps } }
  - { name: fog-energy, cpu: 6, memory: 6829Mi, facts: { <<: *energy, tier: fog } }
  - { name: fog-cost, cpu: 6, memory: 6829Mi, facts: { <<: *cost, tier: fog } }
  - { name: fog-performance, cpu: 10, memory: 11949Mi, facts: { <<: *performance, tier: fog } }
  - { name: edge-energy, cpu: 6, memory: 6829Mi, facts: { <<: *energy, tier: edge } }
  - { name: edge-cost, cpu: 6, memory: 6829Mi, facts: { <<: *cost, tier: edge } }
  - { name: edge-performance, cpu: 10, memory: 11949Mi, facts: { <<: *performance, tier: edge } }
default_delay: 5ms
