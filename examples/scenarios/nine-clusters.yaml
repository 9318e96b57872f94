# sudo weft lab run nine-clusters.yaml --ui
name: nine-clusters
description: >-
  QONNECT's evaluation: Bookinfo on three cloud, three fog and three edge clusters. In each tier one cluster draws the least power,
  one is the cheapest and one the largest. Each goal in turn selects its clusters; then a cluster and the leader are lost.
topology: nine-clusters/topology.yaml
applications:
  - { file: nine-clusters/bookinfo.yaml, patch: { weights: { energy: 1 } } }
loads:
  - { name: visitors, from: edge-energy-1, to: productpage, port: 8080, rate: 10 }
events:
  # Energy comes first: its clusters save 6 % over the cheapest, and Weft moves a running instance only for more than 10 %.
  - name: The goal is energy
    hold: 10s
    claims:
      - that: productpage runs in cloud-energy
        instances: { of: [productpage], cluster: cloud-energy, only: true }
      - that: details and reviews run in fog-energy
        instances: { of: &fog [details, reviews-v1, reviews-v2, reviews-v3], cluster: fog-energy, only: true }
      - that: ratings runs in edge-energy
        instances: { of: [ratings], cluster: edge-energy, only: true }
      - &flawless { that: no request fails, requests: { max_failed: 0 } }

  - name: The goal is performance
    apply: { file: nine-clusters/bookinfo.yaml, patch: { weights: { performance: 1 } } }
    hold: 10s
    claims:
      - that: productpage runs in cloud-performance
        instances: { of: [productpage], cluster: cloud-performance, only: true }
      - that: details and reviews run in fog-performance
        instances: { of: *fog, cluster: fog-performance, only: true }
      - that: ratings runs in edge-performance
        instances: { of: [ratings], cluster: edge-performance, only: true }
      - *flawless

  - name: The goal is cost
    apply: { file: nine-clusters/bookinfo.yaml, patch: { weights: { cost: 1 } } }
    hold: 10s
    claims:
      - that: productpage runs in cloud-cost
        instances: { of: [productpage], cluster: cloud-cost, only: true }
      - that: details and reviews run in fog-cost
        instances: { of: *fog, cluster: fog-cost, only: true }
      - that: ratings runs in edge-cost
        instances: { of: [ratings], cluster: edge-cost, only: true }
      - *flawless
      - that: the application costs under a cent an hour
        footprint: { max_eur_h: 0.01 }

  - name: The cluster edge-cost is lost
    kill: { cluster: edge-cost }
    hold: 10s
    claims:
      - that: ratings starts in the next cheapest edge cluster
        instances: { of: [ratings], cluster: edge-energy, only: true }
      - that: all requests succeed again
        requests: { last: 5s, max_failed: 0 }

  - name: The leader is lost
    kill: leader
    claims:
      - that: another lead takes over
        leader: elected
      - *flawless

  - name: The goal is performance, under the new leader
    apply: { file: nine-clusters/bookinfo.yaml, patch: { weights: { performance: 1 } } }
    hold: 10s
    claims:
      - that: productpage runs in cloud-performance
        instances: { of: [productpage], cluster: cloud-performance, only: true }
      - that: details and reviews run in fog-performance
        instances: { of: *fog, cluster: fog-performance, only: true }
      - that: ratings runs in edge-performance
        instances: { of: [ratings], cluster: edge-performance, only: true }
      - *flawless
