#!/bin/bash
# forward.sh NAME tcp|udp PORT NODE NODE_PORT: forwards a public port of a connected cluster's router to a node. The newest rule wins.
set -euo pipefail
[ $# = 5 ] || { echo "forward.sh NAME tcp|udp PORT NODE NODE_PORT" >&2; exit 1; }
i=$(cat "${K8S_RUN:-${TMPDIR:-/tmp}/k8s}/$1/number")
ip netns exec "k8s-$1-router" nft insert rule inet router forwarded \
  iifname wan ip daddr "198.51.100.$i" "$2" dport "$3" dnat ip to "172.30.$i.1${4#n}:$5"
