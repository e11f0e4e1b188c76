"""Prints everything that a task could inherit, except for PIDs and counters."""

import ctypes
import fcntl
import os
import signal
import socket
import subprocess
import sys

FS_IOC_GETFLAGS = 0x80086601


def describe(path):
    found = os.lstat(path)
    descriptor = os.open(path, os.O_RDONLY)
    try:
        flags = fcntl.ioctl(descriptor, FS_IOC_GETFLAGS, bytes(8))
    except OSError:
        flags = None
    content = os.read(descriptor, 100) if os.path.isfile(path) else None
    os.close(descriptor)
    print(path, oct(found.st_mode), found.st_uid, found.st_nlink, os.listxattr(path), flags, content)


for top in ("/berth/task", "/berth/files", "/berth/secrets", "/tmp", "/dev/shm"):
    for directory, _, files in sorted(os.walk(top)):
        for name in ["", *sorted(files)]:
            describe(os.path.join(directory, name))

print(sorted(os.environ.items()), os.getcwd(), os.listdir("/proc/self/fd"), sorted(os.listdir("/dev/pts")))
print(sorted(line.split()[4:6] for line in open("/proc/self/mountinfo")))
print(sum(name.isdigit() for name in os.listdir("/proc")), "processes")
print(os.nice(0), os.sched_getscheduler(0), os.sched_getaffinity(0), signal.sigpending(), hasattr(sys, "left"))
subprocess.run(["ionice"], check=True)
for name in ("self/limits", "self/oom_score_adj", "sysvipc/shm", "sysvipc/sem", "sysvipc/msg"):
    print(open(f"/proc/{name}").read())
print([line for line in open("/proc/self/status") if line.startswith(("Umask", "SigBlk", "SigIgn", "Cap", "Seccomp"))])
print("queue", ctypes.CDLL("librt.so.1").mq_open(b"/left", os.O_RDONLY))

for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
    with socket.socket(type=kind) as listener:
        listener.bind(("", 8080))
