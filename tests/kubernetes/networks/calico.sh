# shellcheck shell=bash disable=SC2034,SC2154 # sourced by up.sh and machine.sh
# A stand-in for Calico without encapsulation: its plugin's links, routes and result, and Felix's rules without a policy.
on_node() {
  cat >/opt/cni/bin/calico <<'K'
#!/bin/bash
set -e
[ "$CNI_COMMAND" = ADD ] || exec /opt/cni/bin/host-local
address=$(/opt/cni/bin/host-local | sed -n 's|.*"address": "\(.*\)/.*|\1|p') link=cali${CNI_CONTAINERID:0:11}
ip link add "$link" address ee:ee:ee:ee:ee:ee up type veth peer name eth0 netns "${CNI_NETNS##*/}"
sysctl -qw net.ipv4.conf."$link".{proxy_arp,route_localnet,forwarding}=1 net.ipv4.neigh."$link".proxy_delay=0
printf '%s\n' 'link set eth0 up' "address add $address/32 dev eth0" 'route add 169.254.1.1 dev eth0' 'route add default via 169.254.1.1' |
  nsenter --net="$CNI_NETNS" ip -batch -
ip route replace "$address" dev "$link"
printf '{"cniVersion": "0.3.1", "interfaces": [{"name": "%s"}], "ips": [{"version": "4", "address": "%s/32"}]}' "$link" "$address"
K
  chmod +x /opt/cni/bin/calico
  cat >/etc/cni/net.d/10-calico.conflist <<K
{"cniVersion": "0.3.1", "name": "k8s-pod-network", "plugins": [
  {"type": "calico", "ipam": {"type": "host-local", "subnet": "$pods.${m#n}.0/24"}},
  {"type": "portmap", "snat": true, "capabilities": {"portMappings": true}}]}
K
  ip route replace blackhole "$pods.${m#n}.0/24"
  nft -f - <<K
table ip calico {
  chain raw { type filter hook prerouting priority raw; iifname "cali*" fib saddr . iif oif missing drop; }
  chain forward { type filter hook forward priority filter; iifname "cali*" ct state invalid drop; oifname "cali*" ct state invalid drop; }
  chain outgoing { type nat hook postrouting priority srcnat; ip saddr $pods.0.0/16 ip daddr != $pods.0.0/16 masquerade fully-random; }
}
K
}
