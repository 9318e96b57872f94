# Settings of weft-worker.service on a further host of a cluster. The fields are those of agent.yaml's driver.
driver:
  local:
    run_dir: /run/weft/worker
    cni_plugin: /usr/bin/weft-cni
    nodes:
      # The name in the node's certificate. cpu and memory limit the part of this host that instances may request.
      - { name: node-1, cni_socket: /run/weft/cni.sock }
