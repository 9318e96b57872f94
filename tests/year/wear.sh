#!/bin/bash
# One lead and two workers go through reboots without the first host, damaged files, a full disk, a new address and a restore.
# shellcheck source=lib.sh
. "${0%/*}/lib.sh"

up
with_ext4 c
must "the package installs" all "a b c" install
must "weft setup" on a weft setup
must "two hosts join" all "b c" join a
must "the shop runs" deploy
claim "diagnose names the only lead" on a "weft diagnose 2>&1 | grep -i 'as-lead'"
first_line=$(on a "weft logs default/shop/db | head -n 1")

all "a b c" cut
all "b c" boot
claim "workers serve after a reboot without their agent" within 40 serves b c
claim "a repeated error is logged rarely" on b "sleep 10; test \$(journalctl -q -u 'weft-*' --since -10s | wc -l) -le 10"
boot a
must "all return" within 90 has_data 1
claim "logs outlive a reboot" on a "{ weft logs --previous default/shop/db; weft logs default/shop/db; } | grep -F '$first_line'"

cut b
disk b "find data/node data/worker -maxdepth 1 -name '*.json' -print -exec truncate -s 0 {} +" >/dev/null
boot b
claim "a host with emptied state files has its volume" within 60 has_data 1
claim "and is ready" within 30 ready_nodes a 3

on c "fallocate -l \$((\$(df --output=avail /var/lib/weft | tail -n 1) - 2000))K /var/lib/weft/filler"
claim "a node with a full disk says so" within 60 on a "weft get nodes | grep host-c | grep disk-pressure"
claim "and gets no new instance" on a "sed 's/name: shop/name: more/; /name: db/,\$d; s/, publish: 8080//' shop.yaml | weft apply --wait -f -
    ! weft get bindings | grep more/web | grep host-c"
on c rm /var/lib/weft/filler
claim "it recovers" within 60 on a "! weft get nodes | grep pressure"
on a weft delete default/more >/dev/null

readdress a 11
claim "all follow the first host to a new address" within 90 on a "timeout 30 weft restart default/shop/web --wait"
claim "three nodes are ready" within 30 ready_nodes a 3
claim "the database answers there" within 30 has_data 11
readdress a 1
claim "and back" within 90 has_data 1
claim "three nodes are ready" within 60 ready_nodes a 3

claim "the lead keeps a backup" within 90 on a "cp /var/lib/weft/lead/backups/latest.backup .; grep -c '' latest.backup | grep -x 3"
on a "weft backup --out mesh.backup; cp -a /etc/weft/ca ca" >/dev/null
claim "a backup shows no secret" on a "! grep -e hunter2 -e $(echo -n hunter2 | base64) mesh.backup"
cut a
renew_host a
claim "a new first host restores the mesh" on a "cp -a ca /etc/weft/ca; weft setup --restore mesh.backup"
load_image a &>/dev/null
claim "it has the secret" on a "weft secret list | grep password"
claim "the database answers" within 90 has_data 1
claim "three replicas are ready" within 60 web_is_ready a

cut b
disk b "tar -cf root/root/volumes.tar \$(find data -type d -name volumes -prune)"
renew_host b
disk b "tar -xf root/root/volumes.tar"
load_image b &>/dev/null
claim "a reinstalled worker joins under its name" within 30 join b a
claim "its copied volume is used" within 60 has_data 1
