#!/bin/bash
# connect.sh NAME OTHER: cables the routers of two clusters together. Their public addresses are 198.51.100.NUMBER (RFC 5737).
set -euo pipefail
run=${K8S_RUN:-${TMPDIR:-/tmp}/k8s}
ip -n "k8s-${1:?connect.sh NAME OTHER}-router" link add name wan type veth peer name wan netns "k8s-${2:?connect.sh NAME OTHER}-router"
for name in "$1" "$2"; do
  ip -n "k8s-$name-router" address add "198.51.100.$(cat "$run/$name/number")/24" dev wan
  ip -n "k8s-$name-router" link set wan up
done
