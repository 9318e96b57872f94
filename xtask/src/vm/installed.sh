# Tests of the installed package, for harness.sh.
VIP=10.24.0.80

serves() { curl -fsS --max-time 20 "http://${1:-$VIP}/" | grep 'Hello from 10\.'; }

instance_cgroup() { echo /sys/fs/cgroup/system.slice/weft-*.scope/*web*; }

limits_hold() {
    [ "$(cd "$(instance_cgroup)" && cat cpu.weight cpu.max memory.max memory.swap.max | xargs)" = '25 90000 100000 268435456 0' ]
}

the_package_installs() {
    dpkg --install weft.deb
    # Without libraries or a loader.
    mkdir empty
    cp /usr/bin/weft-cni empty
    CNI_COMMAND=VERSION chroot empty /weft-cni < /dev/null | grep supportedVersions
}

the_check_misses_nothing() {
    weft-netmanager check > checked
    [ "$(grep -v hostPath checked)" = "Linux $(uname -r) can run a NetManager" ]
}

lead_agent_and_netmanager_serve_a_page_by_vip_and_published_port() {
    ip link add eth0 up type dummy
    ip address add 192.0.2.1/24 dev eth0
    ip route add default via 192.0.2.254
    weft init --dir ca --mesh demo
    weft cert issue --ca ca --role user --name admin --out admin
    weft cert issue --ca ca --role lead --name a --out /etc/weft/lead
    weft cert issue --ca ca --role agent --name cloud --out /etc/weft/agent
    weft cert issue --ca ca --role node --cluster cloud --name node-1 --out /etc/weft/node
    cp ca/mesh.json /etc/weft/lead
    echo LISTEN=192.0.2.1:7000 >> /etc/weft/lead.env
    echo FIRST_START=--mesh /etc/weft/lead/mesh.json --peer a=192.0.2.1:7000 >> /etc/weft/lead.env
    echo LEADS=192.0.2.1:7000 >> /etc/weft/agent.env
    systemctl start weft-lead weft-agent weft-netmanager
    weft context set demo --lead 192.0.2.1:7000 --credentials /root/admin
    cat > web.yaml << END
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: hello }
spec:
  services:
    - name: web
      command: [weft, lab, hello, --port, "8080"]
      ports: [{ name: http, port: 80, targetPort: 8080, publish: { port: 8000 } }]
      vips: [{ policy: balanced, address: $VIP }]
      requests: { cpu: 250m, memory: 64Mi }
      limits: { cpu: 900m, memory: 256Mi }
  grants: [{ toHostsOf: cloud }]
END
    eventually weft apply -f web.yaml
    eventually serves
    eventually serves 192.0.2.1:8000
}

limits_outlast_a_reload_of_systemd_and_a_stop_of_the_agent() {
    limits_hold
    systemctl daemon-reload
    limits_hold
    systemctl stop weft-agent
    systemctl daemon-reexec
    limits_hold
    systemctl start weft-agent
}

a_restarted_agent_adopts_the_instance() {
    eventually weft exec default/hello/web -- true
    local before
    before=$(head -1 "$(instance_cgroup)/cgroup.procs")
    systemctl restart weft-agent
    eventually weft exec default/hello/web -- true
    grep -x "$before" "$(instance_cgroup)/cgroup.procs"
    limits_hold
    eventually serves
}

an_oom_kill_ends_nothing_else() {
    local before
    before=$(head -1 "$(instance_cgroup)/cgroup.procs")
    # tail keeps the endless line in memory.
    sh -c "echo 0 > $(instance_cgroup)/cgroup.procs; exec tail /dev/zero" || true
    grep -x 'oom_kill 1' "$(instance_cgroup)/memory.events"
    eventually serves
    grep -x "$before" "$(instance_cgroup)/cgroup.procs"
}

the_scope_ends_with_the_last_instance_and_the_agent() {
    eventually weft delete default/hello
    eventually is_gone '/sys/fs/cgroup/system.slice/weft-*.scope/*web*'
    systemctl stop weft-agent
    eventually is_gone '/sys/fs/cgroup/system.slice/weft-*.scope'
    is_gone '/sys/fs/cgroup/weft-*'
}

# An archive as from docker save, with a web server.
write_image() {
    mkdir -p image/root/www
    cp /bin/busybox image/root
    echo 'Hello from a container' > image/root/www/index.html
    tar -cf image/layer.tar -C image/root .
    cat > image/config.json << END
{ "architecture": "$(dpkg --print-architecture)", "os": "linux", "config": { "Cmd": ["/busybox", "httpd", "-f", "-h", "/www"] },
  "rootfs": { "type": "layers", "diff_ids": ["sha256:$(sha256sum < image/layer.tar | cut -c-64)"] } }
END
    echo '[{ "Config": "config.json", "RepoTags": ["web:1"], "Layers": ["layer.tar"] }]' > image/manifest.json
    tar -cf image.tar -C image manifest.json config.json layer.tar
}

fetch_in_lab() { weft lab exec near-1 -- curl -fsS --max-time 20 "http://$1/" | grep 'from a container'; }

# Applies a goal with this name and VIP.
apply_in_lab() {
    weft apply -f - << END
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: $1 }
spec:
  services:
    - name: web
      image: web:1
      ports: [{ name: http, port: 80 }]
      vips: [{ policy: balanced, address: $2 }]
      requests: { memory: 64Mi, ephemeralStorage: 100Mi }
      constraints: { cluster: far }
  grants: [{ toHostsOf: near }]
END
}

a_lab_serves_a_container_across_two_nodes() {
    systemctl stop weft-lead weft-netmanager
    rm -r ~/.config/weft
    write_image
    echo 'clusters: [{ name: near }, { name: far }]' > pair.yaml
    weft lab up -f pair.yaml --lease 5m
    trap 'weft get bindings || true' EXIT
    # Else it would go to the store of this host's agent.
    weft image load --lab "$(ls /var/lib/weft-lab)" image.tar
    eventually apply_in_lab first $VIP
    eventually fetch_in_lab $VIP
}

no_call_fails_while_both_netmanagers_restart() {
    trap 'touch restarted' EXIT
    while [ ! -e restarted ]; do
        fetch_in_lab $VIP || echo failed
    done > calls &
    weft lab kill near-1 far-1 --only=--node | grep 'killed 2'
    for _ in 1 2 3; do fetch_in_lab $VIP; done
    weft lab start near-1 far-1
    # This takes both NetManagers.
    eventually apply_in_lab second 10.24.0.81
    eventually fetch_in_lab 10.24.0.81
    touch restarted
    wait
    echo "$(grep -c container calls) calls were answered" >&3
    [ "$(sort -u calls)" = 'Hello from a container' ]
    weft lab down
}

run_tests the_package_installs the_check_misses_nothing lead_agent_and_netmanager_serve_a_page_by_vip_and_published_port \
    limits_outlast_a_reload_of_systemd_and_a_stop_of_the_agent a_restarted_agent_adopts_the_instance \
    an_oom_kill_ends_nothing_else the_scope_ends_with_the_last_instance_and_the_agent \
    a_lab_serves_a_container_across_two_nodes no_call_fails_while_both_netmanagers_restart
