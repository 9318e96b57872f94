#!/bin/bash
# Two fresh hosts for docs/install.md: host-a (192.0.2.1) and host-b (192.0.2.2). Each is a minimal installation of this
# machine's distribution, booted by systemd-nspawn. They reach only each other, and root has ssh between them.
#
#   hosts.sh up FILE...            boots both, with the files in /root
#   hosts.sh on HOST [COMMAND...]  runs a command, or a shell
#   hosts.sh down                  removes both
#
# WEFT_HOSTS names the pair, so that several can be up. A pair named by a process ID goes down when that process ends.
# Needs root, mmdebstrap and systemd-container.
set -euo pipefail
pair=weft-hosts-${WEFT_HOSTS:-manual}
dir=/run/$pair
# shellcheck source=/dev/null
. /etc/os-release
image=${XDG_CACHE_HOME:-$HOME/.cache}/weft/hosts/$VERSION_CODENAME

# The cgroup hierarchies in which systemd tracks processes.
hierarchies() {
  for root in /sys/fs/cgroup{,/unified,/systemd}; do
    if [ -f "$root/cgroup.procs" ]; then echo "$root"; fi
  done
}

retry() {
  for _ in {1..300}; do "$@" &>/dev/null && return || sleep 0.1; done
  "$@"
}

init() { pgrep -x -P "$(cat "$dir/$1/pid")" systemd; }

on() {
  local pid
  pid=$(init "$1") || { echo "$1 is not up" >&2; return 1; }
  shift
  nsenter --target "$pid" --all env -i -C /root HOME=/root TERM="${TERM:-dumb}" \
    PATH=/usr/local/bin:/usr/sbin:/usr/bin "${@:-bash}"
}

bootstrap() {
  local mirror=http://deb.debian.org/debian
  [ "$ID" != ubuntu ] || mirror=http://archive.ubuntu.com/ubuntu
  mkdir -p "$image.$$"
  mmdebstrap --variant=apt --include=systemd-sysv,dbus,iproute2,curl,openssh-server,procps \
    "$VERSION_CODENAME" "$image.$$" "$mirror"
  mv -T "$image.$$" "$image"
}

# Runs in a mount namespace of its own, so the host's files vanish with it.
boot() {
  local host=$1 disk=$dir/$1/disk
  for root in $(hierarchies); do
    mkdir -p "$root/$pair/$host"
    echo $$ >"$root/$pair/$host/cgroup.procs"
  done
  mount -t tmpfs tmpfs "$disk"
  mkdir "$disk"/{upper,work,root,bpf}
  mount -t overlay overlay -o "lowerdir=$image,upperdir=$disk/upper,workdir=$disk/work" "$disk/root"
  mount -t bpf bpf "$disk/bpf"
  cp "${@:2}" "$disk/root/root"
  cd "$disk/root"
  echo "$host" >etc/hostname
  printf '127.0.0.1 localhost\n192.0.2.1 host-a\n192.0.2.2 host-b\n' >etc/hosts
  : >etc/resolv.conf
  # Both hosts have the image's host key, which serves as root's key too.
  install -D -m 600 etc/ssh/ssh_host_ed25519_key root/.ssh/id_ed25519
  cp etc/ssh/ssh_host_ed25519_key.pub root/.ssh/authorized_keys
  echo "* $(cat root/.ssh/authorized_keys)" >root/.ssh/known_hosts
  exec systemd-nspawn --boot --directory . --machine "$pair-$host" --register=no --keep-unit --link-journal=no \
    --private-network --capability=CAP_BPF,CAP_PERFMON --system-call-filter=bpf --bind "$disk/bpf:/sys/fs/bpf"
}

connect() {
  retry on "$1" systemctl is-active multi-user.target
  on "$1" sh -ec "ip address add $2/24 dev eth0; ip link set eth0 up; ip route add default via 192.0.2.254"
}

up() {
  [ -d "$image" ] || bootstrap
  mkdir "$dir"
  trap 'tail "$dir"/*/log >&2; down' EXIT
  if [[ ${WEFT_HOSTS:-} =~ ^[0-9]+$ ]]; then
    setsid sh -c 'tail --pid "$WEFT_HOSTS" -f /dev/null; "$0" down' "$0" &>/dev/null &
  fi
  for host in host-a host-b; do
    mkdir -p "$dir/$host/disk"
    setsid unshare --mount "$0" boot $host "$@" &>"$dir/$host/log" &
    echo $! >"$dir/$host/pid"
    retry init $host
  done
  nsenter --target "$(init host-a)" --net ip link add eth0 type veth peer name eth0 netns "$(init host-b)"
  connect host-a 192.0.2.1
  connect host-b 192.0.2.2
  trap - EXIT
}

down() {
  for host in host-a host-b; do
    if pid=$(init $host 2>/dev/null) && grep -q "/$pair/" "/proc/$pid/cgroup"; then kill -KILL "$pid"; fi
  done
  for root in $(hierarchies); do
    [ ! -d "$root/$pair" ] || retry find "$root/$pair" -depth -type d -exec rmdir {} +
  done
  rm -rf --one-file-system "$dir"
}

case ${1:-}:$# in
  up:1 | on:1) echo "hosts.sh $1: an argument is missing" >&2; exit 2 ;;
  up:* | on:* | down:1 | boot:*) "$@" ;;
  *) sed -n '2,10s/^# \?//p' "$0" >&2; exit 2 ;;
esac
