//! Decides whether a sandbox can be reused, by finding what a finished task has left in it. See proc(5).
//!
//! The tasks of one run can follow each other in one sandbox, called a slot, but none may notice its
//! predecessor. After each task, the sandbox's init (PID 1) therefore looks for processes, IPC objects,
//! sockets and traces of network traffic. It also checks that the task has not altered the processes from
//! which the next one would inherit: the init, and the preloader, which forks Python tasks.
//!
//! Nothing is cleaned up for the next task. After any leftover or error, it gets a new sandbox.

use std::fs::{self, Permissions};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use nix::sched::{CpuSet, sched_getaffinity};
use nix::sys::statvfs::statvfs;
use nix::unistd::{Pid, geteuid, getpid};

use super::preloader::Preloader;
use super::{Settings, has_children};
use crate::sandbox::rootfs::SHARED_MEMORY;
use crate::sys;

const NET_DIR: &str = "/proc/self/net";
/// The counters in `snmp` that any traffic with a lasting effect raises. That of TCP includes IPv6.
const PACKET_COUNTERS: [&str; 3] = ["InReceives", "OutRequests", "OutSegs"];
/// The positions of `nice`, `rt_priority` and `policy` in `stat`, after the program's name.
const SCHEDULING_FIELDS: [usize; 3] = [16, 37, 38];

#[derive(Debug)]
pub(super) struct Leftovers {
    /// The root directory of the namespace's POSIX message queues.
    message_queues: Option<OwnedFd>,
    has_own_network: bool,
    /// The init's original attributes, if it has the same user as its tasks.
    attributes: Option<Attributes>,
    /// The original modes of `/dev/pts` and `/dev/pts/ptmx`, which tasks can change if they have the init's
    /// user.
    terminal_modes: [Option<Permissions>; 2],
}

impl Leftovers {
    pub(super) fn new(message_queues: Option<OwnedFd>, settings: Settings<'_>) -> Leftovers {
        let attributes = if geteuid().is_root() { None } else { Attributes::of(getpid()) };
        Leftovers {
            message_queues,
            has_own_network: settings.has_own_network,
            attributes,
            terminal_modes: terminal_modes(),
        }
    }

    /// Deletes the POSIX message queues of a sandbox that is about to end.
    ///
    /// The kernel frees a namespace in the background, and until then its queues would count against their
    /// user's limit.
    pub(super) fn remove_message_queues(&self) {
        let Some(queues) = self.list_message_queues() else { return };
        for queue in queues.flatten() {
            let _ = fs::remove_file(queue.path());
        }
    }

    fn list_message_queues(&self) -> Option<fs::ReadDir> {
        fs::read_dir(format!("/proc/self/fd/{}", self.message_queues.as_ref()?.as_raw_fd())).ok()
    }

    fn has_no_ipc_objects(&self) -> bool {
        // The next task gets another `/dev/shm`, but an idle slot would keep this one's memory.
        statvfs(SHARED_MEMORY).is_ok_and(|found| found.blocks_free() == found.blocks())
            && self.list_message_queues().is_some_and(|mut queues| queues.next().is_none())
            && sys::has_no_system_v_objects()
    }

    /// Returns true if the task has left no process, IPC object, socket or connection, and has changed nothing that it shares
    /// with the next.
    pub(super) fn are_absent(&self, preloader: Option<&Preloader>) -> bool {
        let is_init_unchanged = self.is_init_unchanged();
        let is_alone = match preloader {
            // The two processes are the init and the preloader.
            Some(preloader) => count_processes() == Some(2) && preloader.is_unchanged(),
            None => !has_children(),
        };
        if !is_init_unchanged || !is_alone || !self.has_no_ipc_objects() {
            return false;
        }
        if !self.has_own_network {
            return true;
        }

        // The init talks to its preloader through a pair of sockets.
        let own_sockets = if preloader.is_some() { 2 } else { 0 };
        count_sockets().is_some_and(|count| count <= own_sockets) && !has_carried_packets(Path::new(NET_DIR))
    }

    fn is_init_unchanged(&self) -> bool {
        // A task can change the init only if both have the same user.
        if geteuid().is_root() {
            return true;
        }

        self.attributes.is_some()
            && self.attributes == Attributes::of(getpid())
            && self.terminal_modes == terminal_modes()
    }
}

/// What a process passes on to its children, and another process of the same user can change.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Attributes {
    limits: String,
    oom_score: String,
    scheduling: Vec<String>,
    processors: Option<CpuSet>,
    io_priority: i64,
}

impl Attributes {
    pub(super) fn of(pid: Pid) -> Option<Attributes> {
        let read = |name| fs::read_to_string(format!("/proc/{pid}/{name}")).ok();
        let stat = read("stat")?;
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();

        Some(Attributes {
            limits: read("limits")?,
            oom_score: read("oom_score_adj")?,
            scheduling: SCHEDULING_FIELDS
                .iter()
                .filter_map(|at| fields.get(*at))
                .map(ToString::to_string)
                .collect(),
            processors: sched_getaffinity(pid).ok(),
            io_priority: sys::io_priority(pid.as_raw()),
        })
    }
}

fn terminal_modes() -> [Option<Permissions>; 2] {
    ["/dev/pts", "/dev/pts/ptmx"].map(|path| Some(fs::metadata(path).ok()?.permissions()))
}

fn count_processes() -> Option<usize> {
    let is_process =
        |entry: &fs::DirEntry| entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit);
    let entries: Vec<fs::DirEntry> = fs::read_dir("/proc").ok()?.collect::<Result<_, _>>().ok()?;
    Some(entries.into_iter().filter(is_process).count())
}

/// Counts the sockets of all protocols except netlink, in which the kernel has some of its own.
fn count_sockets() -> Option<i64> {
    let table = fs::read_to_string(Path::new(NET_DIR).join("protocols")).ok()?;

    // After a header, each row starts with `PROTOCOL SIZE SOCKETS`.
    let rows = table.lines().skip(1).filter(|row| !row.starts_with("NETLINK"));
    rows.map(|row| row.split_whitespace().nth(2)?.parse::<i64>().ok()).sum()
}

/// Returns false if a network namespace has certainly never sent or received a packet that could leave state behind, such as a
/// port in `TIME_WAIT` or an entry in the host's connection tracking. `net_dir` is its `/proc/PID/net`.
pub fn has_carried_packets(net_dir: &Path) -> bool {
    let Ok(text) = fs::read_to_string(net_dir.join("snmp")) else { return true };

    // These files are missing without IPv6. A flow label outlives its socket.
    let read_v6 = |name| {
        berth_durable::if_exists(fs::read_to_string(net_dir.join(name))).map(Option::unwrap_or_default)
    };
    let (Ok(counters_v6), Ok(flow_labels)) = (read_v6("snmp6"), read_v6("ip6_flowlabel")) else {
        return true;
    };
    let has_datagrams =
        |line: &str| line.strip_prefix("Udp6OutDatagrams").is_some_and(|count| count.trim() != "0");
    if counters_v6.lines().any(has_datagrams) || flow_labels.lines().count() > 1 {
        return true;
    }

    // Each line of names is followed by one of values.
    let pairs = text.lines().step_by(2).zip(text.lines().skip(1).step_by(2));
    let mut counters = pairs.flat_map(|(names, values)| names.split(' ').zip(values.split(' ')));
    counters.any(|(name, value)| value != "0" && PACKET_COUNTERS.contains(&name))
}
