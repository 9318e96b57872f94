#!/bin/sh
# The program of every drawn service. It serves its $ID on port 80, and runs the lines that the test writes to a FIFO.
# With $ENDS it is a job: it describes itself, writes to $WRITES, and exits with that code.
#
# It prints "= PROBE<tab>ANSWER" when asked, "! PROBE<tab>ANSWER" unasked, and "." after each line that it has run.
home=/dev/shm/.puppet
arguments=$*
sign==
timeout_s=3

say() {
    probe=$1
    shift
    printf '%s %s\t%s\n' "$sign" "$probe" "$*"
}

# Prints the ID of the service at a name or an address.
call() {
    printf 'GET / HTTP/1.0\r\n\r\n' | nc -w $timeout_s "$1" 80 | grep '^/'
}

stream() {
    case $(readlink /proc/$$/fd/$1) in
    /dev/null) echo null ;;
    /dev/pts/* | /dev/console) echo terminal ;;
    *) echo open ;;
    esac
}

process() {
    say arguments "$arguments"
    say directory "$PWD"
    say umask $(umask)
    say environment $(tr '\0' '\n' </proc/$$/environ | grep -v '^\(WEFT_.*\|HOSTNAME\|ID\|SIDE\|ENDS\|WRITES\|NEEDS\)=' | sort)
    say stdin $(stream 0)
    say stdout $(stream 1)
    [ $$ = 1 ] && say init no || say init yes
    while read -r field value; do
        case $field in
        Uid: | Gid: | CapEff: | CapBnd: | NoNewPrivs:) say ${field%:} $value ;;
        esac
    done </proc/$$/status
    say groups $(id -G | tr ' ' '\n' | sort -u)
}

# The mode of a path, the entries below it, and the words in its files.
place() {
    [ -e $1 ] || { say "mode $1" missing; return; }
    say "mode $1" $(stat -Lc '%F %a %u:%g' $1 | sed 's/regular.*file/file/')
    say "entries $1" $(cd $1 && find . -name ".puppet*" -prune -o ! -name . -print | sort | xargs -r stat -c %n:%a:%u:%g)
    say "words $1" $(find $1 -name ".puppet*" -prune -o -type f ! -name '*.bin' -print | xargs -r cat | sort -u)
}

memory() {
    set -- $1 $(stat -fc '%T %b %S' $1)
    say "type $1" $2
    [ $(($3 * $4)) -gt 100000000 ] && say "size $1" large || say "size $1" $(($3 * $4))
    grep -q " $1 .*noexec" /proc/mounts && say "exec $1" no || say "exec $1" yes
}

hosts() {
    say "words /etc/hosts" $(sed -n 's/^# mark //p' /etc/hosts | sort -u)
}

# Whether the C library finds a name, and who answers at its addresses in DNS, each called $2 times.
name() {
    say "call $1" $([ -n "$(call $1)" ] && echo answers)
    say "dns $1" $(
        for address in $(nslookup -type=a $1 127.0.0.11 | sed -n '3,$s/^Address: //p'); do
            for _ in $(seq $2); do call $address || break; done
        done | sort -u
    )
}

write() {
    mark=$1
    shift
    for path; do
        if [ $path = /etc/hosts ]; then
            echo "# mark $mark" >>$path
        elif [ -d $path ]; then
            echo $mark >$path/$mark
            [ -e $path/notes.txt ] && echo $mark >>$path/notes.txt
        elif [ -e $path ]; then
            echo $mark >>$path
        fi
    done
}

attach() {
    echo -n puppet >/proc/self/comm
    : >$home/healthy
    [ -n "$ENDS" ] || return
    sign=!
    process
    write job-${ID##*/} $WRITES
    say exit $ENDS
    exit $ENDS
}

# Like a server that flushes its work before it ends.
stop() {
    sign=!
    say "stop signal" $1
    [ -z "$NEEDS" ] || usleep 300000
    for needed in $NEEDS; do
        say "stop call $needed" $([ -n "$(call $needed)" ] && echo answers)
    done
    exit 0
}

for signal in TERM USR1 HUP; do
    trap "stop $signal >&4 2>/dev/null" $signal
done
rm -rf $home
mkdir -m 777 $home
mkfifo -m 666 $home/in $home/out
echo /$ID >$home/index.html
[ -n "$ENDS" ] || httpd -h $home
exec 3<>$home/in 4<>$home/out
(
    # The test looks for processes of this name.
    echo -n puppet-waiting >/proc/self/comm
    while read -r line <&3; do
        eval "$line"
        echo .
    done
) >&4 2>/dev/null &
wait $!
