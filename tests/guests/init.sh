#!/bin/busybox sh
# The first process of a guest. It hands over to systemd if the drive holds a root file system.
# Otherwise it mounts the drive on /data, and starts the agent.

set -e
/bin/busybox --install -s /bin
export PATH=/opt:/bin HOME=/tmp
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs dev /dev
for module in /modules/*; do
    [ ! -e "$module" ] || insmod "$module"
done
until [ -b /dev/nvme0n1 ]; do
    sleep 0.1
done
# The kernel passes this variable from its command line.
mount -t "$file_system" /dev/nvme0n1 /data

if [ -e /data/usr/lib/systemd/systemd ]; then
    exec switch_root /data /usr/lib/systemd/systemd
fi
mount -t cgroup2 cgroup2 /sys/fs/cgroup
chmod 1777 /tmp /data
ip link set lo up
exec sh /opt/agent.sh
