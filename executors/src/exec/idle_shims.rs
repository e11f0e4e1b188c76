//! Shims that have finished a task of an array and wait for the next one.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_shim::process::Pidfd;
use berth_shim::supervisor::fork_server::ShimChannel;

use crate::executor::Array;

/// How long a shim waits. The servers need far less to place the next task.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The most shims that wait. Each takes two descriptors.
const SHIMS_MAX: usize = 256;

/// The line to a shim that may take further tasks of an array. The shim ends when the line is dropped.
#[derive(Debug)]
pub(super) struct Stay {
    pub(super) array: Array,
    pub(super) line: ShimChannel,
}

/// The one that has waited longest comes first.
#[derive(Debug, Default)]
pub(super) struct IdleShims(Mutex<VecDeque<(Instant, Pidfd, Stay)>>);

impl IdleShims {
    pub(super) fn add(&self, shim: Pidfd, stay: Stay) {
        let mut shims = self.shims();
        if shims.len() == SHIMS_MAX {
            shims.pop_front();
        }
        shims.push_back((Instant::now(), shim, stay));
    }

    /// Takes the newest shim of an array, so that those end that it does not need.
    pub(super) fn take(&self, array: &Array) -> Option<(Pidfd, Stay)> {
        let mut shims = self.shims();
        let at = shims.iter().rposition(|(.., stay)| stay.array == *array)?;
        shims.remove(at).map(|(_, shim, stay)| (shim, stay))
    }

    /// Ends the shims that have waited long enough.
    pub(super) fn end_old(&self, now: Instant) {
        self.shims().retain(|(since, ..)| now < *since + WAIT_MAX);
    }

    /// Ends all shims, and waits a little until they have left their control group.
    pub(super) fn end_all(&self) {
        let shims: Vec<Pidfd> = self.shims().drain(..).map(|(_, shim, _)| shim).collect();
        let deadline = Instant::now() + WAIT_MAX;
        for shim in shims {
            shim.ends_within(deadline.saturating_duration_since(Instant::now()));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.shims().is_empty()
    }

    fn shims(&self) -> MutexGuard<'_, VecDeque<(Instant, Pidfd, Stay)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
