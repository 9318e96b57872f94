#!/bin/bash
# reboot.sh NAME NODE [off|new]: ends a node that up.sh started, and starts it again in fresh namespaces. Only its disk stays.
# The kernel is the same, so its boot ID is too. With off it only ends; new then starts it with nothing on its disk but images.
set -euo pipefail
name=${1:?reboot.sh NAME NODE} m=${2:?reboot.sh NAME NODE}
here=$(dirname "$(realpath "$0")")
BIN=$(realpath "${K8S_BIN:-$HOME/.cache/k8s}")
D=${K8S_RUN:-${TMPDIR:-/tmp}/k8s}/$name
[[ $m = n* && -f $D/$m/pid ]] || { echo "no node $m in $D" >&2; exit 1; }
i=$(cat "$D/number") parent=$(cat "$D/$m/pid") ns=k8s-$name-$m
address=172.30.$i.1${m#n} pods=10.$((100 + i)) services=10.$((150 + i)).0
export BIN D pods services name
mac=$(ip -n "$ns" -brief link show eth0 | awk '{print $3}')
routes=$(ip -n "$ns" -4 route show dev eth0 | awk '$2 == "via" {print "route add", $1, "via", $3}')

if [ "${3:-}" = new ]; then
  rm -rf --one-file-system "${D:?}/$m"/{etc,opt,var/lib/{cni,kubelet,weft}}
else
  grep -qz machine.sh "/proc/$parent/cmdline" || { echo "node $m does not run" >&2; exit 1; }
  init=$(pgrep -P "$parent")
  kill -KILL "$init"
  while [ -e "/proc/$init" ]; do # PID 1 ends after all its processes
    [ $SECONDS -lt 60 ] || { echo "node $m does not end" >&2; exit 1; }
    sleep 0.1
  done
fi
[ "${3:-}" != off ] || exit 0
ip -n "k8s-$name-cp" link del "$m"
ip netns del "$ns"

ip netns add "$ns"
ip -n "$ns" link set lo up
ip -n "k8s-$name-cp" link add name "$m" type veth peer name eth0 address "$mac" netns "$ns"
ip -n "k8s-$name-cp" link set "$m" master eth0 up
ip -n "$ns" link set eth0 up
ip -n "$ns" address add "$address/24" dev eth0
ip -n "$ns" -batch - <<<"$routes"
setsid nsenter --net="/run/netns/$ns" unshare --mount --pid --fork --kill-child --mount-proc --uts --ipc \
  bash "$here/machine.sh" "$m" "$address" </dev/null >>"$D/$m/log" 2>&1 &
echo $! >"$D/$m/pid"
