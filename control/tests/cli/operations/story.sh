# shellcheck shell=bash disable=SC2016 # `on` expands its commands
# Follows every runbook on one mesh. The faults, waits and checks that the pages leave out are here.

# shellcheck source=/dev/null
source "$(dirname "$0")/hosts.sh"

skip leads#with-the-package 'a node needs root and eBPF'
skip recovery#loss-of-the-only-lead 'weft setup needs root and eBPF'
skip upgrade#rollback 'a NetManager needs root and eBPF'

cat > host-a/root/app.yaml << END
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: shop }
spec: { services: [{ name: web, command: [/bin/true] }] }
END

# leads_have COUNT PATTERN: so many lines of the leads' list match.
leads_have() { [[ $(weft lead list -o json | grep -cE "$2") == "$1" ]]; }
# leads_trust COUNT: the sum of the CAs that the leads trust.
leads_trust() { [[ $(weft lead list -o json | grep -A3 authorities | grep -cE '"[0-9a-f]{64}"') == "$1" ]]; }
# prints PATTERN ARGUMENT...
prints() { weft "${@:2}" | grep -- "$1"; }

# Flips a bit in every page of a file but the first.
damage() {
  perl -e 'open F, "+<:raw", $ARGV[0] or die; local $/; $_ = <F>;
    for (my $at = 6144; $at < length; $at += 4096) { vec($_, $at, 8) ^= 1 } seek F, 0, 0; print F' "$1"
}

# Leads

follow bootstrap#start-the-leads 1
follow bootstrap#start-the-leads 2
on host-a 'eventually leads_have 3 "answers.: true"'
follow bootstrap#start-the-leads 3
follow leads#by-hand
follow leads#remove-a-lead 1 '/^systemctl/ i exits weft-lead 65'

# The upgrade, with a cluster in which nothing can run: its only node never comes

on host-a 'rm /etc/weft/lead/issuer.*'
follow clusters#join
cat > host-d/etc/weft/agent.yaml << END
cluster: edge
facts: { tier: edge, region: de, cpu_price_ueur_h: 30000, cpu_power_mw: 4000, carbon_g_kwh: 300 }
driver: { local: { run_dir: run-edge, cni_plugin: /bin/true, nodes: [{ name: n1, cni_socket: n1.sock, cpu: 1, memory: 1Gi }] } }
END
join_edge() {
  on host-a 'rm -f edge.join; weft cluster join-string edge --out edge.join; scp edge.join host-d:'
  on host-d 'rm -rf /etc/weft/agent /var/lib/weft/agent
    weft agent join --out /etc/weft/agent < edge.join
    sed -i "s|^LEADS=.*|LEADS=192.0.2.1:7000,192.0.2.2:7000|; s|^LISTEN=.*|LISTEN=127.0.0.1:0|" /etc/weft/agent.env
    systemctl start weft-agent'
  on host-a 'eventually prints " ready " cluster list'
}
follow upgrade#check
join_edge
follow upgrade#upgrade-the-hosts 1
follow upgrade#upgrade-the-hosts 2
on host-a 'eventually leads_have 3 "answers.: true"'
follow upgrade#upgrade-the-hosts 3
follow upgrade#upgrade-the-hosts 4

# Clusters

on host-a 'eventually prints " ready " cluster list; fails edge weft cluster join-string edge'
follow clusters#limit-a-cluster
on host-a 'weft cluster set edge --unset namespaces,region,tier,labels'
follow clusters#drain
follow clusters#leave
on host-d 'stop weft-agent KILL'
join_edge
# Its lease runs out during the next pages.
on host-d 'stop weft-agent KILL'

# Certificates

follow certificates#renew 1
follow certificates#renew 2
on host-a 'cp -r /etc/weft/admin old-admin'
# As --as-lead leaves them.
on host-a 'for host in host-b host-c; do scp -rp /etc/weft/ca /etc/weft/admin $host:/etc/weft/; done'
follow certificates#rotate-the-ca 1
follow certificates#rotate-the-ca 2
on host-a 'eventually leads_trust 6'
follow certificates#rotate-the-ca 3
follow certificates#rotate-the-ca 2
# Whoever trusts only the new CA reaches every lead.
on host-a 'cp -r /etc/weft/admin new-admin; sed /END/q ca.crt > new-admin/ca.crt
  for lead in 192.0.2.1:7000 192.0.2.2:7000 192.0.2.3:7000; do eventually weft status --lead $lead --credentials new-admin; done'
follow certificates#rotate-the-ca 4
follow certificates#rotate-the-ca 2
on host-a 'eventually leads_trust 3; fails certificate weft lead list --credentials old-admin'

on host-a 'eventually prints " lost " cluster list'
follow clusters#forget

# Access

follow access#users
on host-a 'fails "namespace grant default hosts" weft apply -f app.yaml --credentials user-bob
  weft namespace grant default hosts'
on host-a 'for _ in 1 2; do weft apply -f app.yaml --credentials user-bob --idempotency-key release-17; done
  weft get applications --stale'
follow access#restricted-namespaces
follow access#tokens 1
on host-a 'eventually leads_have 3 "answers.: true"'
follow access#tokens 2
on host-a 'fails viewer weft apply -f app.yaml --lead 192.0.2.1:8443 --token ci.token --ca /etc/weft/ca/ca.crt'
follow access#revoke-and-audit
on host-a 'eventually fails revoked weft get services --credentials user-bob'
follow access#quotas
on host-a 'weft quota remove default'

# Recovery

on host-c 'stop weft-lead KILL; rm -r /var/lib/weft/lead'
follow recovery#replace-a-lost-lead

on host-c 'stop weft-lead KILL; damage /var/lib/weft/lead/lead.redb; systemctl start weft-lead; exits weft-lead 65'
follow recovery#replace-a-corrupt-lead
follow recovery#replace-a-lost-lead

follow recovery#back-up-and-restore 1
on host-a 'eventually weft delete default/shop'
follow recovery#back-up-and-restore 2
on host-a 'eventually prints "incarnation.: [1-9]" status --lead 192.0.2.2:7000 -o json'

on host-a 'stop weft-lead KILL'
on host-c 'stop weft-lead KILL'
fails --accept-loss follow recovery#loss-of-quorum 1
follow recovery#loss-of-quorum 2
on host-a 'eventually prints default/shop get applications -o json'
follow recovery#loss-of-quorum 3
on host-a 'leads_have 2 "answers.: true"; leads_have 2 "\"name\": \"[ab]\""'

check_all_blocks_ran
