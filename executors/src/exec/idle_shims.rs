//! A pool of shims that have finished one task of an array, or one with `preload`, and are waiting for the next.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_shim::process::Pidfd;
use berth_shim::supervisor::fork_server::ShimChannel;
use berth_types::id::RunId;

use crate::executor::{Array, Launch, Program};

/// How long an idle shim waits for another task before it exits. Scheduling the next task takes far less
/// time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for a shim with a preloader, which is expensive to replace.
const PRELOADER_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of idle shims. Each uses two file descriptors.
const MAX_IDLE_SHIMS: usize = 256;
/// A new preloader evicts its tenant's oldest idle one if at least this many are idle. Interleaved runs need several.
const SPARE_PRELOADERS: usize = 3;

/// Identifies the tasks that can follow each other in one shim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ReuseKey {
    Array(Array),
    Preload { tenant: String, run: RunId, modules: Vec<String> },
}

impl ReuseKey {
    /// A reusable shim is slower to start its first task, so most tasks have no key.
    pub(super) fn of(launch: &Launch) -> Option<ReuseKey> {
        let labels = &launch.params.labels;
        match &launch.params.program {
            Program::Python { python, .. } if !python.preload.is_empty() => Some(ReuseKey::Preload {
                tenant: labels.tenant.clone(),
                run: labels.run,
                modules: python.preload.clone(),
            }),
            Program::Container { .. } => None,
            _ => launch.array().map(ReuseKey::Array),
        }
    }

    fn idle_timeout(&self) -> Duration {
        match self {
            ReuseKey::Array(_) => IDLE_TIMEOUT,
            ReuseKey::Preload { .. } => PRELOADER_IDLE_TIMEOUT,
        }
    }
}

/// The channel to a shim that can run further tasks. Dropping it makes the shim exit.
#[derive(Debug)]
pub(super) struct ReusableShim {
    pub(super) key: ReuseKey,
    /// The network namespace of the shim's preloader, which can fork only tasks that get the same one.
    pub(super) network: Option<PathBuf>,
    /// The idle cgroup in which the shim ran its last task, if that had `share_sandbox`.
    pub(super) slot: Option<String>,
    pub(super) channel: ShimChannel,
}

/// Idle shims, oldest first.
#[derive(Debug, Default)]
pub(super) struct IdleShims(Mutex<VecDeque<(Instant, Pidfd, ReusableShim)>>);

impl IdleShims {
    pub(super) fn add(&self, shim: Pidfd, reusable: ReusableShim) {
        let mut shims = self.shims();
        if shims.len() == MAX_IDLE_SHIMS {
            shims.pop_front();
        }
        shims.push_back((Instant::now(), shim, reusable));
    }

    /// Takes an idle shim. The most recently used one is chosen, so that surplus shims time out.
    ///
    /// If a new preloader is needed, it may replace the tenant's oldest idle one. Their memory counts toward no task, so
    /// they must not accumulate.
    pub(super) fn take(&self, key: &ReuseKey) -> Option<(Pidfd, ReusableShim)> {
        let mut shims = self.shims();
        let at = shims.iter().rposition(|(.., reusable)| reusable.key == *key);
        if let (None, ReuseKey::Preload { tenant: own, .. }) = (at, key) {
            let is_own =
                |at: &usize| matches!(&shims[*at].2.key, ReuseKey::Preload { tenant, .. } if tenant == own);
            let preloaders: Vec<usize> = (0..shims.len()).filter(is_own).collect();
            if preloaders.len() >= SPARE_PRELOADERS {
                shims.remove(preloaders[0]);
            }
        }
        shims.remove(at?).map(|(_, shim, reusable)| (shim, reusable))
    }

    /// Shuts down shims that have been idle for too long.
    pub(super) fn expire(&self, now: Instant) {
        self.shims().retain(|(since, _, idle)| now < *since + idle.key.idle_timeout());
    }

    /// Shuts down all shims and waits briefly for them to leave their cgroup.
    pub(super) fn shut_down(&self) {
        let shims: Vec<Pidfd> = self.shims().drain(..).map(|(_, shim, _)| shim).collect();
        let deadline = Instant::now() + IDLE_TIMEOUT;
        for shim in shims {
            shim.exits_within(deadline.saturating_duration_since(Instant::now()));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.shims().is_empty()
    }

    fn shims(&self) -> MutexGuard<'_, VecDeque<(Instant, Pidfd, ReusableShim)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
