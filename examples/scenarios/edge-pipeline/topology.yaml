# The cameras' gateway edge-1 and the server cloud-2 have a GPU each, and too little memory for detect.
clusters:
  - name: cloud
    nodes: 2
    workers: true
    hosts:
      cloud-2: { gpus: 1, memory: 2Gi }
  - name: edge
    nodes: 3
    workers: true
    network: nat
    hosts:
      edge-1: { gpus: 1, memory: 2Gi }
default_delay: 25ms
