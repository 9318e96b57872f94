# helm install ... -f daemonset/chart/presets/talos.yaml
# Label the namespace first. Talos has no storage class of its own: the leads need one (leads.storage.className).
defaultPodSecurity: baseline
