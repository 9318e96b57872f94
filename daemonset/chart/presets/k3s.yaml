# helm install ... -f daemonset/chart/presets/k3s.yaml
node:
  cniBin: /var/lib/rancher/k3s/data/cni
  cniConf: /var/lib/rancher/k3s/agent/etc/cni/net.d
