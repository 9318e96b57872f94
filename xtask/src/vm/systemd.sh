# The first process of a guest with systemd: makes a unit of $CHECKS, and boots into it.
mount -t 9p -o trans=virtio,version=9p2000.L,ro,msize=524288 host /mnt
cp "/mnt$PACKAGE" /root/weft.deb
mkdir -p "/lib/modules/$(uname -r)"
mount --bind "/mnt$MODULES" "/lib/modules/$(uname -r)"
mkdir -p /boot
cp "/mnt$MODULES/../../../boot/config-$(uname -r)" /boot
modprobe -a virtio_blk ext4
mkdir /var/lib/weft /var/lib/weft-lab
mount /dev/vda /var/lib/weft
mkdir /var/lib/weft/lab
mount --bind /var/lib/weft/lab /var/lib/weft-lab
printf '%s' "$CHECKS" > /root/checks.sh
cat > /etc/systemd/system/checks.service << END
[Unit]
SuccessAction=poweroff-immediate
FailureAction=poweroff-immediate
[Service]
User=root
WorkingDirectory=/root
ExecStart=/bin/sh -c 'bash checks.sh > $OUTPUT 2>&1'
END
exec env -i /lib/systemd/systemd --unit=checks.service
