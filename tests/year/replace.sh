#!/bin/bash
# Under load, each of three hosts with a lead is switched off for good and replaced. The agent's host goes first each time.
# shellcheck source=lib.sh
. "${0%/*}/lib.sh"

three_leads
must "the image loads" all "a b c" load_image
must "the shop runs" on a "sed '/name: db/,\$d' shop.yaml >web.yaml; weft apply --wait -f web.yaml; scp web.yaml host-b:; scp web.yaml host-c:"

left="a b c"
for round in 1 2 3; do
    agent=$(on c "weft get nodes -o json" | awk '/"name"/ { name = $2 } /"is_successor": *true/ { print substr(name, length(name) - 2, 1) }')
    dead=${left%% *}
    [[ -n $agent && $left == *$agent* ]] && dead=$agent
    left=$(xargs <<<"${left/$dead/}")
    read -r one other <<<"$(tr -d "$dead" <<<"a b c")"
    must "all hosts serve" within 60 serves a b c

    : >"$scratch/failures"
    load "$one" & first=$!
    load "$other" & second=$!
    began=$(now)
    cut "$dead"
    within 60 on "$one" "sed 's/name: shop/name: other/; s/, publish: 8080//; s/replicas: 3/replicas: $round/' web.yaml | weft apply --wait -f -"
    applied=$(($(now) - began))
    claim "three replicas run without host-$dead" within 60 web_is_ready "$other"
    until (($(now) > began + 20000)); do sleep 0.5; done
    kill $first $second
    outage=$(($(echo "$began" | sort -n - "$scratch/failures" | tail -n 1) - began))
    claim "host-$dead off: the last of $(wc -l <"$scratch/failures") failed calls began after $outage ms" test $outage -le 10000
    claim "host-$dead off: weft apply --wait ended after $applied ms" test $applied -le 30000

    renew_host "$dead"
    # A name is reserved for two minutes after its last join.
    must "a new host-$dead joins as a lead" within 120 join "$dead" "$one" --as-lead
    load_image "$dead" &>/dev/null
    claim "three nodes are ready" within 60 ready_nodes "$dead" 3
    claim "three leads vote" on "$dead" "weft lead list; test \$(weft lead list | grep -c 'leader\|follower\|voter') = 3"
done
