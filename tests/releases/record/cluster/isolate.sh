#!/bin/sh
# Prepares new mount, network and UTS namespaces, in which a recorded cluster has the same paths and ports on any host.
#
# Usage: isolate.sh DIRECTORY PROGRAMS UV_DIRECTORY
#
# /srv shows DIRECTORY, /opt/berth the programs and /opt/uv uv. Only loopback is reachable. clock.c sets the time.
set -eu
directory=$1 programs=$2 uv=$3

mount --make-rprivate /
mount -t tmpfs -o mode=755 run /run
mount -t tmpfs shm /dev/shm
mkdir -p /run/etc/upper/berth-clock /run/etc/work /run/opt/berth /run/opt/uv
cc -shared -fPIC -o /run/etc/upper/berth-clock/clock.so "$(dirname "$0")/clock.c"
echo /etc/berth-clock/clock.so > /run/etc/upper/ld.so.preload
echo 127.0.0.1 localhost corpus > /run/etc/upper/hosts

# The arguments may themselves be below /opt or /srv.
mount --bind "$programs" /run/opt/berth
mount --bind "$uv" /run/opt/uv
mount --bind "$directory" /srv
mount --rbind /run/opt /opt
mount -t overlay -o lowerdir=/etc,upperdir=/run/etc/upper,workdir=/run/etc/work etc /etc

echo corpus > /proc/sys/kernel/hostname
ip link set lo up
