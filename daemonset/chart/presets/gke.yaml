# helm install ... -f daemonset/chart/presets/gke.yaml
# For Standard clusters. Autopilot forbids the DaemonSets.
criticalPodsQuota: true
node:
  cniBin: /home/kubernetes/bin
