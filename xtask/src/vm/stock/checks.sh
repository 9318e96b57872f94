# Tests of the stock guest, for harness.sh. The host's folder $SHARE is mounted at /mnt.
exec > "$OUTPUT" 2>&1
trap save_logs EXIT
cd /mnt/logs

save_logs() {
    journalctl --boot >> /mnt/logs/journal
    cp -r "$CHECKOUT"/target/logs-* /run/weft-lab/*/log/ /mnt/logs 2> /dev/null
}

# Gives the guest what the internet would: package lists, and Docker Hub with an authority among the public ones.
go_online() {
    apt-get update
    mkdir -p "${SHARE%/*}"
    ln -s /mnt "$SHARE"
    cat /mnt/registry/ca.crt >> /etc/ssl/certs/ca-certificates.crt
    echo "192.0.2.1 $DOCKER_HUB" >> /etc/hosts
    cp /mnt/docker-registry /usr/local/bin
    mapfile -t command <<< "$REGISTRY"
    systemd-run --unit docker-hub "${command[@]}"
    eventually bash -c ': < /dev/tcp/192.0.2.1/443'
}

serves() { curl -fsS --max-time 20 "http://$1/" | grep 'Welcome to nginx'; }

the_guest_is_an_unprepared_debian_13() {
    grep -x 'VERSION_ID="13"' /etc/os-release
    for unit in apparmor systemd-udevd systemd-resolved; do systemctl is-active $unit; done
    aa-enabled
    [ "$(stat -fc %T /sys/fs/cgroup)" = cgroup2fs ]
    findmnt -no OPTIONS /run | grep noexec
    [ -z "$(command -v ip nft runc curl)" ]
    is_gone '/sys/class/net/*/device'
}

first_boot() { run_tests the_guest_is_an_unprepared_debian_13; }

an_ordinary_user_sees_every_claim_of_the_demo_hold() {
    dpkg-deb --extract /mnt/weft_*.deb /opt
    cp /mnt/{xtask,bookinfo} /opt/usr/bin
    mkdir -p "$CHECKOUT/target"
    cp -r /opt/usr/share/weft/examples "$CHECKOUT"
    sed '/name: edge/!s/nodes: 2/nodes: 1/' "$CHECKOUT/examples/topologies/edge-nat.yaml" > /opt/small.yaml
    set -o pipefail
    su - user -c '/opt/usr/bin/xtask demo --binaries /opt/usr/bin --topology /opt/small.yaml' | tee demo.out >&3
    grep "the kernel's WireGuard" demo.out
    (($(wc -L < demo.out) <= 100))
}

demo() { run_tests an_ordinary_user_sees_every_claim_of_the_demo_hold; }

# Types the lines of a README block as an ordinary user. The host has built the package.
follow() {
    local line lines
    mapfile -t lines < "/mnt/$1"
    for line in "${lines[@]}"; do
        echo "\$ $line" >&3
        case $line in
            'cargo xtask package '*) install -D -t ~user/target/package /mnt/weft_*.deb ;;
            'weft ui '*)
                su - user -c "$line" &> ui.out &
                eventually grep http:// ui.out >&3
                curl -fsSL --cookie '' "$(grep -om 1 'http://[^ ]*' ui.out)" | grep -i '<html'
                kill $!
                wait $! || true
                ;;
            *'apt install'*) su - user -c "$line" ;;
            *) su - user -c "$line" >&3 2>&1 ;;
        esac
    done
}

the_install_block_makes_a_lab() {
    go_online
    # Saves starting the user's services for each line.
    loginctl enable-linger user
    follow Install-1.sh
    weft lab status > status
    grep ^netmanager status
    [ -z "$(grep ^instance status)" ]
}

the_compose_file_serves_a_page() {
    cp /mnt/Use-1.yaml ~user/compose.yaml
    follow Use-1.sh
}

the_goal_file_serves_a_page() {
    cp /mnt/Use-2.yaml ~user/shop.yaml
    follow Use-2.sh
}

the_lab_goes_down() {
    weft lab down
    for left in '/run/netns/*' {/run,/var/lib}'/weft-lab/*' '/sys/fs/cgroup/system.slice/weft-*'; do
        eventually is_gone "$left"
    done
    eventually eval "! pgrep --list-full 'weft|nginx|redis'"
}

readme() {
    run_tests the_install_block_makes_a_lab the_compose_file_serves_a_page the_goal_file_serves_a_page the_lab_goes_down
}

setup_makes_a_mesh_of_one_host() {
    go_online
    apt install -y /mnt/weft_*.deb
    weft setup >&3
}

in_container() { weft exec default/site/web -- "$@"; }

a_container_serves_a_page() {
    cat > site.yaml << END
name: site
services:
  web: { image: "nginx:1.27", ports: ["8080:80"], mem_limit: 64m, volumes: ["data:/data"] }
volumes: { data: {} }
END
    weft apply -f site.yaml --wait >&3
    eventually serves 192.0.2.1:8080
    in_container sh -c 'echo kept > /data/note'
}

its_memory_limit_holds() {
    [ "$(in_container cat /sys/fs/cgroup/memory.max)" = $((64 << 20)) ]
    # tail keeps the endless line in memory.
    in_container tail /dev/zero || true
    grep '^oom_kill [1-9]' /sys/fs/cgroup/system.slice/weft-*.scope/memory.events
    eventually serves 192.0.2.1:8080
}

no_unit_has_failed_and_apparmor_has_denied_nothing() {
    [ -z "$(systemctl --failed --no-legend)" ]
    [ -z "$(dmesg | grep 'apparmor="DENIED"')" ]
}

host() {
    run_tests setup_makes_a_mesh_of_one_host a_container_serves_a_page its_memory_limit_holds \
        no_unit_has_failed_and_apparmor_has_denied_nothing
}

the_container_is_back_with_its_data_and_without_the_registry() {
    eventually serves 192.0.2.1:8080
    eventually in_container grep kept /data/note
}

rebooted_host() {
    run_tests the_container_is_back_with_its_data_and_without_the_registry its_memory_limit_holds \
        no_unit_has_failed_and_apparmor_has_denied_nothing
}
