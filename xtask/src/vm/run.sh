# Runs the tests of $TESTS, one "FOLDER<tab>PROGRAM<tab>NAME" a line, and switches the guest off. Each has a process and a time
# limit of its own, so a failure is printed at once and hides no other.
exec > "$OUTPUT" 2>&1
mkdir -p /dev/shm /dev/pts /run/netns /run/weft "$TMPDIR"
mount -t tmpfs tmpfs /dev/shm
mount -t devpts -o ptmxmode=666 devpts /dev/pts
# udev would make these.
mkdir -p /dev/net && mknod -m 666 /dev/net/tun c 10 200
ln -s /proc/self/fd /dev/fd
ln -s fd/0 /dev/stdin && ln -s fd/1 /dev/stdout && ln -s fd/2 /dev/stderr
mount -t bpf bpf /sys/fs/bpf
mount -t cgroup2 cgroup /sys/fs/cgroup
mkdir -p "/lib/modules/$(uname -r)"
mount --bind "$MODULES" "/lib/modules/$(uname -r)"
# An overlay cannot hold the upper layer of a container's overlay.
modprobe -a virtio_blk ext4
mount /dev/vda "$TMPDIR" && chmod 1777 "$TMPDIR"
ip link set lo up
echo "weft-vm: Linux $(uname -r)"
passed=0 failed=0
printf '%s' "$TESTS" > /run/weft/tests
while IFS="$(printf '\t')" read -r folder program name; do
    start=$(date +%s)
    if (cd "$HOST_ROOT$folder" && timeout 5m "$HOST_ROOT$program" --ignored --exact "$name") < /dev/null > /run/weft/output 2>&1; then
        passed=$((passed + 1)) verdict='ok     '
    else
        failed=$((failed + 1)) verdict='FAILED '
        grep -v '^test result: ' /run/weft/output
    fi
    echo "$verdict $name: $(($(date +%s) - start)) s"
done < /run/weft/tests
echo "test result: $passed passed; $failed failed; 0 ignored"
echo "weft-vm: $failed failed"
sync
echo o > /proc/sysrq-trigger
sleep 60
