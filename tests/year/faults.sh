#!/bin/bash
# With three leads, the agent's disk fills up, and two hosts get new addresses at once.
# shellcheck source=lib.sh
. "${0%/*}/lib.sh"

three_leads with_ext4 a
must "the shop runs" deploy

on a "cd /var/lib/weft; fallocate -l \$((\$(df --output=avail . | tail -n 1) - 200))K filler; ! cat /dev/zero >>filler" 2>/dev/null
claim "the agent's host says that its disk is full" within 60 on b "weft get nodes | grep host-a | grep disk-pressure"
claim "instances start on the other hosts" on b "timeout 90 weft restart default/shop/web --wait"
on a rm /var/lib/weft/filler

readdress a 21
readdress c 23
claim "two leads with new addresses find the third" within 90 on b "echo x | weft secret set other"
claim "three nodes are ready" within 90 ready_nodes b 3
claim "the database answers at a new address" within 60 has_data 23
