# Runs the test programs of $PROGRAMS, one "FOLDER<tab>PROGRAM" a line, and switches the guest off. The last line of the
# output is the number of programs that failed.
exec > "$OUTPUT" 2>&1
mkdir -p /dev/shm /dev/pts /run/netns /run/weft "$TMPDIR"
mount -t tmpfs tmpfs /dev/shm
mount -t devpts -o ptmxmode=666 devpts /dev/pts
# udev would make these.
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
failed=0
printf '%s' "$PROGRAMS" > /run/weft/tests
while IFS="$(printf '\t')" read -r folder program; do
    echo "weft-vm: $program"
    (cd "$folder" && "$program" --ignored --test-threads=1 --color=never $FILTER) < /dev/null || failed=$((failed + 1))
done < /run/weft/tests
echo "weft-vm: $failed failed"
sync
echo o > /proc/sysrq-trigger
sleep 60
