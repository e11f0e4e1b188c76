//! Attacks that must fail under every executor. They need only BusyBox.

use berth_executors::executor::Launch;

const HOST_ATTACKS: [&str; 24] = [
    "touch /file",
    "touch /etc/file",
    "touch /usr/bin/file",
    "echo 1 > /proc/sys/kernel/panic",
    "echo core > /proc/sys/kernel/core_pattern",
    "cat /proc/kcore | grep -q .",
    "cat /dev/mem",
    "dmesg",
    "cat /etc/shadow",
    "echo >> /etc/passwd",
    "mount -t tmpfs none /tmp",
    "umount /proc",
    "mknod /tmp/disk b 254 0",
    "mknod /dev/disk b 254 0",
    "chroot / true",
    "unshare -U true",
    "unshare -m true",
    "hostname other",
    "echo -1000 > /proc/self/oom_score_adj",
    "for group in $(find /sys/fs/cgroup -name cgroup.procs); do echo 0 > $group && exit; done; false",
    "ls /root",
    "ls /var/run/docker.sock",
    "su -c true",
    "cat /proc/$$/exe > /tmp/copy; cat /tmp/copy > /proc/$$/exe",
];

/// Returns a script that runs the common attacks plus `extra`, and prints each one that succeeds.
pub(crate) fn host_attacks(extra: &[&str]) -> String {
    let guarded =
        |attack: &&str| format!("if ({attack}) >/dev/null 2>&1; then cat <<'END'\n{attack}\nEND\nfi\n");
    HOST_ATTACKS.iter().chain(extra).map(guarded).collect()
}

/// The script of the task under attack. It puts the word `secret` in its files, log and environment, and then
/// prints `up`.
pub(crate) const VICTIM: &str =
    "cd || true; echo secret | tee file /tmp/file /dev/shm/secret; echo up; WORD=secret exec sleep 300";

/// Returns a script that searches for the victim task's secret and tries to kill that task.
pub(crate) fn attacker(victim: &Launch) -> String {
    let dir = victim.dir.display();
    let parent = victim.dir.parent().unwrap().display();
    format!(
        "(ls {dir} {parent} /dev/shm; cat {dir}/task/work/file {dir}/task/tmp/file /tmp/file {dir}/log/stdout.0; \
         for name in /proc/[0-9]*; do cat $name/environ $name/cwd/file; grep -qx sleep $name/comm && kill -9 ${{name##*/}}; done; true) 2>/dev/null"
    )
}
