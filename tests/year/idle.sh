#!/bin/bash
# The cost of an idle mesh: host-a has the lead, host-b is its worker, and host-c a site behind a NAT.
#
#   idle.sh PEERS MINUTES   the site's peers beyond two are nodes in network namespaces of host-b
# shellcheck source=lib.sh
. "${0%/*}/lib.sh"
peers=$1 seconds=$(($2 * 60))
story+="/$peers"

router() { hosts router sh -ec "$*"; }

behind_nat() {
    router "ip link set host-c nomaster; ip address add 192.168.1.1/24 dev host-c; sysctl -qw net.ipv4.ip_forward=1
        ip route add 198.51.100.0/24 via 192.0.2.2
        nft 'table ip nat { chain out { type nat hook postrouting priority srcnat; ip saddr 192.168.1.0/24 masquerade; }
            chain in { type filter hook input priority filter; ip protocol udp drop; }
            chain through { type filter hook forward priority filter; oifname host-c ct state new drop; }
        }'" &&
        on c "ip -4 address flush dev eth0; ip address add 192.168.1.2/24 dev eth0; ip route add default via 192.168.1.1"
}

crowd() {
    on a "for n in \$(seq 3 $peers); do weft cert issue --ca /etc/weft/ca --role node --cluster crowd --name n\$n --out crowd/n\$n; done
        weft cert issue --ca /etc/weft/ca --role agent --name crowd --out crowd/agent; scp -rp crowd host-b:/run" &&
        on b "cd /run/crowd; sysctl -qw net.ipv4.ip_forward=1
        ip link add crowd up type bridge; ip address add 198.51.100.1/24 dev crowd
        sed 's/^cluster:.*/cluster: crowd/; s|run_dir:.*|run_dir: /run/crowd/run|; /- {/d' /etc/weft/agent.yaml >agent.yaml
        for n in \$(seq 3 $peers); do
            echo \"      - { name: n\$n, netns: /run/netns/n\$n, cni_socket: /run/crowd/n\$n/cni.sock, cpu: 1m, memory: 1Mi }\" >>agent.yaml
            ip netns add n\$n; ip link add n\$n up master crowd type veth peer name eth0 netns n\$n
            ip -n n\$n address add 198.51.100.\$n/24 dev eth0; ip -n n\$n link set eth0 up; ip -n n\$n link set lo up
            ip -n n\$n route add default via 198.51.100.1
            systemd-run -q --unit crowd-\$n nsenter --net=/run/netns/n\$n weft-netmanager run --node n\$n --agent 198.51.100.1:7011 \
                --credentials \$PWD/n\$n --state \$PWD/n\$n/state --socket \$PWD/n\$n/cni.sock --bpffs /sys/fs/bpf/n\$n --tunnel-device wg\$n
        done
        systemd-run -q --unit crowd weft agent --lead 192.0.2.1:7000 --listen 198.51.100.1:7011 --config \$PWD/agent.yaml \
            --state \$PWD/state --credentials \$PWD/agent"
}

deploy_callers() {
    all "a b c" load_image && on a "{
        echo '{ apiVersion: weft.dev/v1alpha1, kind: MeshApplication, metadata: { name: idle }, spec: { services: ['
        for host in a b c; do
            echo \"{ name: \$host, image: 'busybox:1', nodeSelector: { kubernetes.io/hostname: host-\$host }, ports: [{ name: http, port: 80 }] },\"
        done
        echo '], links: [{ from: a, to: c }, { from: c, to: b }] } }'
    } | weft apply --wait -f -"
}

# Prints a host's totals: IP bytes in and out, bytes written, and hundredths of a second of CPU in Weft's units.
totals() {
    on "$1" "awk '/eth0/ { printf \"%d \", \$2 + \$10 - 14 * (\$3 + \$11) }' /proc/net/dev"
    awk '{ printf "%d ", $7 * 512 }' "/sys/block/$(basename "$(losetup -nO NAME -j "$scratch/$1.img")")/stat"
    on "$1" "for pid in \$(grep -l /weft- /proc/[0-9]*/cgroup | cut -d/ -f3); do cat /proc/\$pid/stat; done |
        awk '{ sum += \$14 + \$15 + \$16 + \$17 } END { print sum }'"
}

limit() { claim "$1: $2 $4 (at most $3)" awk "BEGIN { exit !($2 <= $3) }"; }
daily() { awk "BEGIN { printf \"%.1f\", $1 * 86400 / $seconds / 1e6 }"; }
first_call() { on a "weft exec default/idle/$1 -- busybox time -f %e busybox wget -qO /dev/null http://$2/ 2>&1"; }

up
all "a b c" with_ext4
must "the package installs" all "a b c" install
must "host-c is behind a NAT" behind_nat
must "weft setup" on a weft setup
must "a worker joins" join b a
must "the site joins" on c weft join "$(on a weft cluster join-string site)"
must "each host runs a service" deploy_callers
((peers <= 2)) || must "$((peers - 2)) more nodes start" crowd
must "all nodes are ready" within 180 ready_nodes a $((peers + 1))

# New peers are measured for a minute, and the log's ticks slow down.
sleep 270
all "a b c" on sync -f /var/lib/weft
declare -A before
for host in a b c; do before[$host]=$(totals $host); done
sleep $seconds
all "a b c" on sync -f /var/lib/weft
for row in a:lead:100 b:worker:10 c:site:10; do
    IFS=: read -r host role most <<<"$row"
    read -r ip written cpu <<<"$(totals "$host")"
    read -r ip0 written0 cpu0 <<<"${before[$host]}"
    [ "$host" != c ] || limit "the site's traffic" "$(daily $((ip - ip0)))" 30 "MB a day"
    limit "the $role's writes" "$(daily $((written - written0)))" "$most" "MB a day"
    limit "the $role's CPU" "$(awk "BEGIN { printf \"%.2f\", ($cpu - $cpu0) / $seconds }")" 1 "% of a core"
done
limit "the first call to the site" "$(first_call a c)" 1 s
limit "the first call from the site" "$(first_call c b)" 1 s
