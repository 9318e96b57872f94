# Tests of the installed package, for harness.sh.
VIP=10.24.0.80

serves() { curl -fsS --max-time 20 http://$VIP/ | grep 'Hello from 10\.'; }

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

lead_agent_and_netmanager_serve_a_page_by_vip() {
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
      ports: [{ name: http, port: 80, targetPort: 8080 }]
      vips: [{ policy: balanced, address: $VIP }]
      requests: { cpu: 250m, memory: 64Mi }
      limits: { cpu: 900m, memory: 256Mi }
  grants: [{ toHostsOf: cloud }]
END
    eventually weft apply -f web.yaml
    eventually serves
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

run_tests the_package_installs lead_agent_and_netmanager_serve_a_page_by_vip \
    limits_outlast_a_reload_of_systemd_and_a_stop_of_the_agent a_restarted_agent_adopts_the_instance \
    an_oom_kill_ends_nothing_else the_scope_ends_with_the_last_instance_and_the_agent
