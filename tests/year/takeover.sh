#!/bin/bash
# The first of three hosts loses its power. Another takes over as the agent, and the first returns as a worker.
# shellcheck source=lib.sh
. "${0%/*}/lib.sh"

three_leads
must "the shop runs" deploy
claim "diagnose finds no single point of failure" on a "! weft diagnose 2>&1 | grep -i 'single point'"

cut a
claim "a worker takes over" within 60 on b "weft get nodes -o json | grep '\"is_successor\": *true'"
claim "the replica of host-a starts elsewhere" within 60 web_is_ready c
claim "the database has its data" within 60 has_data 3
claim "both hosts serve" within 30 serves b c

boot a
claim "host-a returns as a worker" within 60 ready_nodes a 3
claim "it takes instances" on a "sed 's/name: shop/name: back/; /name: db/,\$d; s/, publish: 8080//' shop.yaml >back.yaml
    weft apply --wait -f back.yaml; weft get bindings | grep back/web | grep host-a"
claim "it serves" within 30 serves a
