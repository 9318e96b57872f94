#!/bin/bash
# A mesh that the last release has set up is upgraded, and goes through three years without a command. host-c is a site of its own.
# shellcheck source=lib.sh
. "${0%/*}/lib.sh"

# Only a member with a valid certificate hears of a new instance.
works() { ready_nodes a "$1" && on a "timeout 40 weft restart default/shop/web --wait"; }
restart() { on "$1" "for unit in lead agent worker netmanager; do systemctl try-restart weft-\$unit; done"; }
ends_after() { on "$1" "openssl x509 -in /etc/weft/node/tls.crt -noout -checkend $(($2 * 86400))"; }
signal_agent() { on a "systemctl kill --kill-who=main --signal=$1 weft-agent"; }
# The lead's clock goes first, or it would sign by the old day. libfaketime caches the day for up to 2 s in each process.
pass_to() {
    signal_agent STOP && set_day a "$1" && sleep 2 && signal_agent CONT &&
        within 90 ends_after a $(($1 + 20)) && all "b c" set_day "$1"
}
stays_out() { ! within 25 on a "weft get nodes | grep '$1' | grep ' yes '"; }

up
must "the last release installs" all "a b c" install older.deb
all "a b c" fake_clock
must "weft setup" on a weft setup
must "a worker joins" join b a
must "a site joins" on c weft join "$(on a weft cluster join-string site)"
must "the shop runs" deploy
must "the package upgrades" all "a b c" install "weft.deb --reinstall --allow-downgrades"
all "a b c" restart
must "the mesh works" within 90 works 3

pass_to 22
claim "day 22: certificates are renewed in time" within 60 all "a b c" ends_after 45

cut c
for day in 90 150 205; do
    pass_to $day
    claim "day $day, the site is off: the others renew" within 90 all "a b" ends_after $day
done
boot c
claim "the site is back after six months" within 120 works 3

for day in 366 600 850 1100; do
    pass_to $day
    claim "day $day: all renew" within 90 all "a b c" ends_after $day
    # The daemons load the files seconds later. Two leaps on one certificate exceed the grace period for renewal.
    claim "day $day: the mesh works" within 90 works 3
done
claim "the database has its data" within 60 has_data 1

cut a
set_day a 2900
boot a
claim "the first host runs five years ahead" within 60 on a "echo x | weft secret set ahead"
set_day a 1100
claim "all works once its clock is right" within 120 works 3
claim "the log's time is right again" within 60 on a "echo \$RANDOM | weft secret set now
    weft audit --limit 1 | grep $(date -d '+1100 days' +%Y-)"

all "b c" cut
must "the worker is removed" within 60 on a weft node remove main/host-b --abandon-data --wait 60s
must "the site's agent is revoked" on a weft cert revoke weft://default/agent/site
all "a b c" set_day 1160
all "b c" boot
must "the first host renews" within 90 eval "ends_after a 1160 && ready_nodes a 1"
claim "neither gets back in" stays_out 'host-[bc]'
claim "nor renews" eval '! ends_after b 1160 && ! ends_after c 1160'
claim "the removed host joins anew" join b a
