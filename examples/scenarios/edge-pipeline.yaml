# sudo weft lab run edge-pipeline.yaml --ui
name: edge-pipeline
description: >-
  A video pipeline from an Oakestra SLA, in containers on three edge hosts behind a NAT and in a cloud. Frames pass preprocess, detect
  and recognize, which needs a GPU. The services and the GPUs are synthetic: an instance of detect serves 10 frames a second.
topology: edge-pipeline/topology.yaml
applications:
  - file: edge-pipeline/sla.json
    # An SLA has no fields for these.
    patch:
      weights: { cost: 1 }
      grants: [{ service: preprocess, toHostsOf: edge }]
      links:
        - { from: preprocess, to: detect, policy: closest, maxLatency: 30ms }   # keeps one instance at the edge
        - { from: detect, to: recognize }
      services:
        preprocess:
          requests: { cpu: 250m }
        detect:
          requests: { cpu: 1 }
          ports: [{ name: http, port: 8080 }]
          autoscale: { max: 2, callsPerInstance: 6 }
          spread: cluster
        recognize:
          requests: { cpu: 500m }
          ports: [{ name: http, port: 8080 }]
loads:
  - { name: cameras, from: edge-1, to: preprocess, port: 8080, rate: 4, timeout: 8s }
events:
  - name: Four frames a second
    hold: 8s
    claims:
      - that: one instance of detect runs at the edge
        instances: { of: [detect], cluster: edge, max: 1, only: true }
      - that: recognize has the cloud's GPU
        instances: { of: [recognize], node: cloud-2, only: true }
      - that: no frame is lost
        requests: { max_failed: 0 }

  - name: More clients come
    rate: { cameras: 11 }
    hold: 15s
    claims:
      - that: the bottleneck scales out to the cloud
        instances: { of: [detect], cluster: cloud }
      - that: no frame is lost
        requests: { max_failed: 0 }
      - that: the queue is gone
        requests: { last: 5s, max_p50: 600ms }

  - name: The edge node of detect dies
    kill: { node_of: { service: detect, cluster: edge } }
    hold: 12s
    claims:
      - that: its traffic goes to the cloud's instance
        requests: { containing: detect on cloud, in_a_row: 20 }
      - that: detect returns on the free edge node
        instances: { of: [detect], cluster: edge }
      - that: the edge serves frames again
        requests: { last: 5s, max_failed: 0, containing: detect on edge, in_a_row: 1 }

  - name: The GPU node dies
    kill: { node_of: { service: recognize } }
    hold: 12s
    claims:
      - that: recognize starts on the only other GPU
        instances: { of: [recognize], node: edge-1, only: true }
      - that: all frames pass again
        requests: { last: 5s, containing: recognize on edge-1 }
