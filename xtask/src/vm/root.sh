# Turns the current folder into a root file system with the packages in ./debs. It runs none of their scripts, which
# may be for another architecture, but registers them with dpkg, so that a later installation checks its dependencies.
for folder in bin sbin lib lib64; do
    mkdir -p usr/$folder
    ln -s usr/$folder $folder
done
mkdir -p var/lib/dpkg/info
for deb in debs/*.deb; do
    dpkg-deb --fsys-tarfile "$deb" | tar -x --keep-directory-symlink
    { dpkg-deb -f "$deb" && printf 'Status: install ok installed\n\n'; } >> var/lib/dpkg/status
    : > "var/lib/dpkg/info/$(dpkg-deb -f "$deb" Package).list"
done
rm -r debs
cp usr/share/base-passwd/passwd.master etc/passwd
cp usr/share/base-passwd/group.master etc/group
echo '127.0.0.1 localhost' > etc/hosts
echo 0123456789abcdef0123456789abcdef > etc/machine-id
mkdir -p mnt
