# helm install ... -f daemonset/chart/presets/kind.yaml
# systemd mounts no BPF file system in a container, which each of kind's nodes is.
node:
  mountBpffs: true
