//! The ipc namespace of a base: shared memory, semaphores and message queues. Most tasks use none of them, and to make and
//! free a namespace takes a fiftieth of what a short task costs. So it goes to the next task if it is empty.

use std::fs::{self, File};
use std::os::fd::AsRawFd;

use nix::sched::{CloneFlags, unshare};

use crate::sys;

/// The namespace in which this process is, and with it the tasks that it starts.
#[derive(Debug)]
pub(crate) struct Ipc {
    /// The directory of its POSIX message queues.
    queues: File,
    /// The size that this directory had without a queue.
    empty_size: u64,
}

impl Ipc {
    /// Moves this process into a new namespace. `None` if that fails, or if the kernel cannot say what is in it.
    pub(crate) fn enter_new() -> Option<Ipc> {
        unshare(CloneFlags::CLONE_NEWIPC).ok()?;
        let queues = File::from(sys::new_detached_mount(c"mqueue").ok()?);
        Some(Ipc { empty_size: queues.metadata().ok()?.len(), queues }).filter(Ipc::is_empty)
    }

    pub(crate) fn is_empty(&self) -> bool {
        sys::has_no_system_v_objects() && self.queues.metadata().is_ok_and(|now| now.len() == self.empty_size)
    }
}

impl Drop for Ipc {
    /// The kernel frees a namespace a while after its end. Until then its queues would count for the limit of their user.
    fn drop(&mut self) {
        let queues = fs::read_dir(format!("/proc/self/fd/{}", self.queues.as_raw_fd()));
        queues.into_iter().flatten().flatten().for_each(|queue| drop(fs::remove_file(queue.path())));
    }
}
