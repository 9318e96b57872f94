# shellcheck shell=bash disable=SC2034,SC2154 # sourced by up.sh and machine.sh
# Flannel's daemon over VXLAN, and kube-proxy in nftables mode. The conflist is the one that Flannel's CNI plugin delegates to.
has_overlay=1 K8S_PROXY=nftables
on_node() {
  echo "{\"Network\": \"$pods.0.0/16\", \"Backend\": {\"Type\": \"vxlan\"}}" >/run/net-conf.json
  PATH=$K8S_NETWORK_BIN:$PATH NODE_NAME=$m start flannel --kube-subnet-mgr --ip-masq --kubeconfig-file="$D/kubeconfig" --net-config-path=/run/net-conf.json
  until [ -s /run/flannel/subnet.env ]; do sleep 0.2; done
  # shellcheck source=/dev/null
  . /run/flannel/subnet.env
  cat >/etc/cni/net.d/10-flannel.conflist <<K
{"cniVersion": "0.3.1", "name": "cbr0", "plugins": [
  {"type": "bridge", "isDefaultGateway": true, "hairpinMode": true, "mtu": $FLANNEL_MTU,
   "ipam": {"type": "host-local", "subnet": "$pods.${m#n}.0/24", "routes": [{"dst": "$FLANNEL_NETWORK"}]}},
  {"type": "portmap", "capabilities": {"portMappings": true}}]}
K
}
