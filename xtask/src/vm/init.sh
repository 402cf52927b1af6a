#!/bin/busybox sh
# The guest's init process. Mounts file systems, loads modules and renames the NICs, then runs the scenarios, a script
# or a shell.
/bin/busybox --install -s /bin
export PATH=/usr/sbin:/usr/bin:/bin:/programs HOME=/tmp TMPDIR=/tmp RUST_BACKTRACE=1 EVENTSTREAM_TEST_PROGRAMS=/programs
export EVENTSTREAM_TEST_C_READER=/programs/c-reader
mount -t proc proc /proc; mount -t sysfs sysfs /sys; mount -t devtmpfs dev /dev; mount -t tmpfs tmp /tmp; mount -t tmpfs run /run
mkdir -p /dev/shm /dev/hugepages /run/netns; mount -t tmpfs shm /dev/shm; mount -t hugetlbfs huge /dev/hugepages
mount -t bpf bpf /sys/fs/bpf; mount -t cgroup2 cgroup /sys/fs/cgroup
for module in $(cat /modules/order); do insmod "/modules/$module.ko" || echo "cannot load $module"; done
# The default, fq_codel, drops packets that a slow emulated NIC keeps waiting.
echo pfifo_fast > /proc/sys/net/core/default_qdisc
ip link set lo up
for path in /sys/class/net/*; do
    case $(cat "$path/address") in
        52:54:00:00:00:01) ip link set "${path##*/}" name nic0;;
        52:54:00:00:00:02) ip link set "${path##*/}" name nic1;;
    esac
done
echo "GUEST-READY $(uname -r)"
cd /tmp
while read -r scenario program; do
    echo "GUEST-RUNS $scenario"
    eval "$program" 2>&1
    echo "GUEST-ENDED $scenario"
done < /programs/list
echo "GUEST-DONE"
if [ -e /programs/script ]; then
    sh /programs/script
elif [ -e /programs/shell ]; then
    cat /programs/shell
    # Job control does not work on /dev/console, so use the underlying serial port.
    port=/dev/$(cat /sys/class/tty/console/active)
    setsid -c sh < "$port" > "$port" 2>&1
fi
poweroff -f
