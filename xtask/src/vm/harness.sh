# Runs shell functions as tests in a guest with systemd.

# Repeats a command until it succeeds, for up to ten minutes.
eventually() {
    local deadline=$((SECONDS + 600))
    until "$@"; do
        ((SECONDS < deadline))
        sleep 2
    done
}

is_gone() { ! compgen -G "$1"; }

# Runs the tests in order, until one fails. Their output is shown only then, unless they write to descriptor 3.
run_tests() {
    echo "weft-vm: $(uname -m), pages of $(getconf PAGESIZE) bytes, $(systemctl --version | head -1)"
    local test start passed=0 failed=0
    for test; do
        start=$SECONDS
        # Not in a condition, where bash ignores -e.
        (set -ex; $test) 3>&1 > test.log 2>&1
        if [ $? != 0 ]; then
            echo "test $test ... FAILED"
            tail -n 40 test.log
            journalctl --no-pager --unit 'weft-*' --lines 80
            failed=1
            break
        fi
        echo "test $test ... ok, $((SECONDS - start)) s"
        passed=$((passed + 1))
    done
    echo "test result: $passed passed; $failed failed; 0 ignored"
    echo "weft-vm: $failed failed"
}
