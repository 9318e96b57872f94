# shellcheck shell=bash disable=SC2034,SC2154 # sourced by up.sh and machine.sh
# Cilium's agent and CNI plugin over VXLAN, in place of kube-proxy. It has no operator and no Envoy.
has_overlay=1 K8S_PROXY=none
on_cluster() {
  mkdir "$D/cilium"
  for setting in ipam=kubernetes kube-proxy-replacement=true cni-exclusive=false enable-ipv6=false enable-l7-proxy=false \
    enable-health-checking=false enable-endpoint-health-checking=false write-cni-conf-when-ready=/etc/cni/net.d/05-cilium.conflist; do
    printf %s "${setting#*=}" >"$D/cilium/${setting%%=*}"
  done
  k -n kube-system create configmap cilium-config --from-file "$D/cilium" >/dev/null
  k create --validate=false -R -f "$K8S_NETWORK_BIN/cilium/pkg/k8s/apis/cilium.io/client/crds" >/dev/null
}
on_node() {
  cp "$K8S_NETWORK_BIN/cilium-cni" /opt/cni/bin/
  mkdir -p /var/lib/cilium
  cp -r "$K8S_NETWORK_BIN/cilium/bpf" /var/lib/cilium/
  local root=/sys/fs/cgroup # of this node alone
  is_v2 || root=$root/unified
  PATH=$K8S_NETWORK_BIN:/usr/lib/llvm-19/bin:$PATH K8S_NODE_NAME=$m \
    start daemon --config-dir="$D/cilium" --k8s-kubeconfig-path="$D/kubeconfig" --cgroup-root=$root
}
