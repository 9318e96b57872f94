# The name in the agent's certificate.
cluster: cloud

# Inputs of placement. The agent reads them again when this file changes.
facts:
  # cloud, fog or edge
  tier: cloud
  # Matched against constraints.residency of goal files.
  region: DE
  # Micro-EUR per vCPU and hour.
  cpu_price_ueur_h: 30000
  # Milliwatts per busy vCPU.
  cpu_power_mw: 5000
  # Grams of CO2 equivalent per kWh.
  carbon_g_kwh: 300

driver:
  local:
    run_dir: /run/weft/agent
    cni_plugin: /usr/bin/weft-cni
    nodes:
      # cpu and memory: the part of this host that instances may request.
      - { name: node-1, cni_socket: /run/weft/cni.sock, cpu: 2, memory: 2Gi }
