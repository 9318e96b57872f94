# shellcheck shell=bash
# Shared by the stories of `cargo xtask year`, which run on the hosts of tests/hosts.sh.
#
# WEFT_YEAR is a folder with weft.deb, older.deb (the last release), busybox.tar and libfaketimeMT.so.1.
# A failed claim does not end a story, so one run shows all of them.
set -uo pipefail
here=$(cd "${BASH_SOURCE[0]%/*}" && pwd)
export WEFT_HOSTS=${WEFT_HOSTS:-$$}
story=$(basename "$0" .sh)
scratch=$(mktemp -d "$WEFT_YEAR/$story.XXXX")
failed=0

hosts() { "$here/../hosts.sh" "$@"; }
on() { hosts on "host-$1" timeout 150 bash -ec "${*:2}" </dev/null; }
number() { tr abc 123 <<<"$1"; }
now() { echo $((${EPOCHREALTIME/[.,]/} / 1000)); }
say() { printf '%4d s %-8s %s\n' $SECONDS "$story" "$*"; }

# Runs a function for several hosts at once: all "a b" cut
all() {
    local host jobs=() status=0
    for host in $1; do "$2" "$host" "${@:3}" & jobs+=($!); done
    for job in "${jobs[@]}"; do wait "$job" || status=1; done
    return $status
}

claim() {
    if "${@:2}" &>"$scratch/last"; then
        say "ok      $1"
    else
        say "FAILED  $1"
        tail -n 15 "$scratch/last"
        failed=$((failed + 1))
        return 1
    fi
}

# A step without which the rest makes no sense.
must() { claim "$@" || exit 1; }

# Repeats a command until it succeeds, for at most so many seconds.
within() {
    local end=$((SECONDS + $1))
    until "${@:2}" &>"$scratch/try.$BASHPID"; do
        ((SECONDS < end)) || { cat "$scratch/try.$BASHPID"; return 1; }
        sleep 0.3
    done
}

finish() {
    local status=$?
    jobs -p | xargs -r kill 2>/dev/null
    if ((status || failed)); then
        for host in a b c; do on $host "journalctl -u 'weft-*' -o short-precise" &>"$scratch/$host.log"; done
        say "$failed claims failed; the journals are in $scratch"
    fi
    [ -n "${WEFT_KEEP:-}" ] || hosts down
    ((status || failed)) && exit 1
    rm -r "$scratch"
}
trap finish EXIT

cut() { hosts cut "host-$1" 2>/dev/null; }
boot() { hosts power "host-$1" && within 60 on "$1" systemctl is-active multi-user.target; }

# Runs a command beside a host's disks, even while it is off: root/ is its /, and data/ its /var/lib/weft.
disk() {
    local dir=/run/weft-hosts-$WEFT_HOSTS/host-$1
    nsenter --target "$(cat "$dir/pid")" --mount bash -ec "cd $dir/disk; ${*:2}"
}

# Reboots a host with an ext4 for /var/lib/weft.
with_ext4() {
    truncate -s 1G "$scratch/$1.img"
    mkfs.ext4 -q -m 0 -E lazy_itable_init=0,lazy_journal_init=0 "$scratch/$1.img"
    cut "$1" && disk "$1" "mount -o loop $scratch/$1.img data" && boot "$1"
}

readdress() { on "$1" "ip -4 address flush dev eth0; ip address add 192.0.2.$2/24 dev eth0; ip route add default via 192.0.2.254"; }

# Makes a host that is off a new one with the package installed.
renew_host() {
    disk "$1" "rm -rf data/* root/etc/weft/* root/root/.config root/etc/systemd/system/*.wants/weft-*
        cp $here/../../packaging/etc/* root/etc/weft"
    boot "$1"
}

up() { must "three hosts boot" hosts up "$WEFT_YEAR"/{*.deb,busybox.tar,libfaketimeMT.so.1} "$here/shop.yaml"; }
install() { on "$1" "apt install -y ./${2:-weft.deb} >/dev/null 2>&1"; }
load_image() { on "$1" weft image load busybox.tar; }

# Joins a host by a string that another makes: join b a [--as-lead]
join() {
    local string
    string=$(on "$2" weft node join-string main "${@:3}") && on "$1" weft node join "$string"
}

deploy() {
    all "a b c" load_image &&
        on a "echo -n hunter2 | weft secret set password; weft apply --wait -f shop.yaml
            weft exec default/shop/db -- busybox sh -c 'echo precious >/data/value'"
}

get() { hosts router curl --noproxy '*' -fsS --max-time "${2:-2}" "http://192.0.2.$1"; }
serves() { for host in "$@"; do get "$(number "$host"):8080" || return; done; }
has_data() { get "${1:-2}:8081/value" | grep -x precious; }

# Claims that exactly so many nodes are ready, as seen from a host.
ready_nodes() { on "$1" "weft get nodes | tee /dev/stderr | awk '/ yes / { n++ } END { exit n != $2 }'"; }
web_is_ready() { on "$1" "weft get bindings | tee /dev/stderr | awk '/shop.web.* ready/ { n++ } END { exit n != 3 }'"; }

# Calls the published port of a host ten times a second, and notes when each failed call began.
load() {
    local began
    for _ in {1..1200}; do
        began=$(now)
        { get "$(number "$1"):8080" 1 &>/dev/null || echo "$began" >>"$scratch/failures"; } &
        sleep 0.1
    done
}

# Debian's faketime moves the wall clock of Weft's programs on a host.
fake_clock() {
    local variables="LD_PRELOAD=/usr/lib/libfaketimeMT.so.1 FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_CACHE_DURATION=1"
    on "$1" "cp libfaketimeMT.so.1 /usr/lib; echo +0 >/etc/faketimerc
        mkdir -p /etc/systemd/system/weft-.service.d
        printf '[Service]\nEnvironment=$variables\n' >/etc/systemd/system/weft-.service.d/clock.conf
        printf '#!/bin/sh\n$variables exec /usr/bin/weft \"\$@\"\n' >/usr/local/bin/weft
        chmod +x /usr/local/bin/weft; systemctl daemon-reload"
}
set_day() { disk "$1" "echo +$2d >root/etc/faketimerc.new; mv root/etc/faketimerc{.new,}"; }

# The arguments are a command that prepares the hosts.
three_leads() {
    up
    "$@"
    must "the package installs (3 commands)" all "a b c" install
    must "weft setup (1 command)" on a weft setup
    must "host-b joins as a lead (2 commands)" join b a --as-lead
    must "host-c joins as a lead (2 commands)" join c a --as-lead
}
