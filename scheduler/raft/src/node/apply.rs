//! The apply thread: owns the state machine, publishes its state and starts snapshots.
//!
//! It writes a last snapshot at a clean stop, so that the next process, which may be another release, replays nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::driver::{Input, Work};
use crate::entry::EntryId;
use crate::machine::applier::{Applier, SnapshotJob};
use crate::machine::{Observer, StateMachine};
use crate::metrics::Metrics;
use crate::node::applied_hash::AppliedHash;
use crate::node::input_queue::InputQueue;
use crate::node::replay_cost::{ReplayCost, thread_cpu_time};
use crate::node::{FatalError, threads};
use crate::storage::snapshots::{self, SnapshotStore};

/// Interval at which the idle apply thread checks for shutdown and snapshot requests.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The nice value of the snapshot thread. Snapshotting a large state occupies a core for seconds, and all
/// members start their snapshots at about the same time. This value gives the thread a tenth of the CPU share
/// of other busy threads, so that it does not delay requests.
const SNAPSHOT_NICENESS: i32 = 10;

/// A message to the apply thread.
pub(super) enum ApplyInput {
    Work(Work),
    /// The builder thread has finished, after writing this many bytes.
    SnapshotFinished {
        bytes: u64,
        cpu_time: Duration,
    },
}

pub(super) struct ApplyThread<M: StateMachine, W> {
    pub(super) applier: Applier<M>,
    pub(super) applied_hash: AppliedHash,
    /// The thread that was last started to write a snapshot.
    pub(super) builder: Option<JoinHandle<()>>,
    pub(super) replay_cost: ReplayCost,
    pub(super) observer: W,
    pub(super) snapshots: Arc<SnapshotStore>,
    pub(super) work: Receiver<ApplyInput>,
    /// The sender with which the snapshot thread reports completion. It keeps the `work` channel open, so
    /// shutdown is signaled through `stop` instead.
    pub(super) queue: SyncSender<ApplyInput>,
    pub(super) applied: watch::Sender<EntryId>,
    pub(super) input_queue: InputQueue<M::Outcome>,
    /// Set while a follower is fetching the last snapshot.
    pub(super) defer_snapshots: Arc<AtomicBool>,
    /// Set if a follower needs a newer snapshot. This is a flag rather than a message so that the node thread
    /// never blocks on the queue.
    pub(super) snapshot_requested: Arc<AtomicBool>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) stop: threads::StopSignal,
}

impl<M: StateMachine, W: Observer<M>> ApplyThread<M, W> {
    pub(super) fn run(mut self) {
        self.apply_until_stopped();
        if !self.stop.has_failed() {
            self.write_last_snapshot();
        }
    }

    fn apply_until_stopped(&mut self) {
        while !self.stop.is_stopped() {
            match self.work.recv_timeout(POLL_INTERVAL) {
                Ok(ApplyInput::Work(work)) => {
                    let keeps_running = self.apply(work);
                    if !keeps_running {
                        return;
                    }
                }
                Ok(ApplyInput::SnapshotFinished { bytes, cpu_time }) => self.finish_snapshot(bytes, cpu_time),
                // A snapshot can become due while there is no work.
                Err(_) => {}
            }

            let defer = self.defer_snapshots.load(Ordering::Relaxed);
            let is_replay_slow = !defer && self.replay_cost.is_snapshot_due(Instant::now());
            if self.snapshot_requested.swap(false, Ordering::Relaxed) || is_replay_slow {
                self.applier.request_snapshot();
            }
            if let Some(job) = self.applier.snapshot_due(defer) {
                self.replay_cost.on_snapshot_started();
                self.build(job);
            }
        }
    }

    /// Applies entries or installs a snapshot. Returns `false` if the thread must stop.
    fn apply(&mut self, work: Work) -> bool {
        let started = thread_cpu_time();
        let applied = match work {
            Work::Entries(entries) => match self.applier.apply(&entries) {
                Ok(applied) => {
                    self.observer.on_batch(self.applier.machine(), applied.entry, &applied.outcomes);
                    self.replay_cost.on_applied(thread_cpu_time().saturating_sub(started));
                    applied
                }
                Err(error) => {
                    self.stop.fail(FatalError::TooOld(error));
                    return false;
                }
            },
            Work::Install(manifest) => match self.applier.install(&self.snapshots, &manifest) {
                Ok(applied) => {
                    self.observer.on_restored(self.applier.machine(), applied.entry);
                    self.replay_cost.on_snapshot_installed();
                    applied
                }
                Err(error) => {
                    self.stop.fail(FatalError::Snapshots(error));
                    return false;
                }
            },
        };

        self.applied_hash.record(applied.entry, self.applier.machine().state_hash());
        Metrics::set(&self.metrics.applied, applied.entry.index);
        self.applied.send_replace(applied.entry);
        self.input_queue.report(Input::Applied(applied))
    }

    /// Writes a snapshot on a thread of its own, so that entries are applied meanwhile.
    fn build(&mut self, job: SnapshotJob<M::View>) {
        let snapshots = Arc::clone(&self.snapshots);
        let queue = self.queue.clone();
        let input_queue = self.input_queue.clone();
        let metrics = Arc::clone(&self.metrics);

        let started = threads::start("raft-snapshot", move || {
            // On Linux this affects only the calling thread. Failure is harmless.
            let _ = rustix::process::nice(SNAPSHOT_NICENESS);
            let written = job.write(&snapshots);
            let bytes = written.as_ref().map_or(0, |manifest| manifest.bytes);

            match written {
                Ok(manifest) => {
                    Metrics::add(&metrics.snapshots, 1);
                    input_queue.report(Input::SnapshotBuilt(manifest));
                }
                // A newer snapshot was fetched in the meantime.
                Err(snapshots::Error::NotFound { .. }) => {}
                // Leave the log uncompacted. A later snapshot may succeed.
                Err(error @ snapshots::Error::Unreadable { .. }) => {
                    Metrics::add(&metrics.snapshots_unreadable, 1);
                    tracing::error!(error = &error as &dyn std::error::Error, "cannot take a snapshot");
                }
                Err(error) => input_queue.fail(FatalError::Snapshots(error)),
            }

            // This fails only if the apply thread has already exited.
            let _ = queue.send(ApplyInput::SnapshotFinished { bytes, cpu_time: thread_cpu_time() });
        });

        match started {
            Ok(builder) => self.builder = Some(builder),
            Err(error) => {
                tracing::error!(error = &error as &dyn std::error::Error, "cannot start the snapshot thread");
                self.finish_snapshot(0, Duration::ZERO);
            }
        }
    }

    /// Writes a snapshot of the applied entries. A failure loses nothing, because the log still has them.
    fn write_last_snapshot(self) {
        let ApplyThread { applier, builder, snapshots, work, .. } = self;

        // Close the queue, so that the builder cannot block on it.
        drop(work);
        if let Some(builder) = builder {
            // A panic on that thread would already have aborted the process.
            let _ = builder.join();
        }

        let job = SnapshotJob { header: applier.header(), view: applier.machine().view() };
        let written = snapshots.latest().and_then(|latest| match latest {
            Some(latest) if latest.header.entry.index < job.header.entry.index => {
                job.write(&snapshots).map(drop)
            }
            // Nothing has been applied since the latest snapshot, or this member has just joined and has no state.
            Some(_) | None => Ok(()),
        });
        if let Err(error) = written {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(error, "cannot take a snapshot before stopping; the next start replays the log");
        }
    }

    /// Records that no snapshot is being built any more, so that the next one can start.
    fn finish_snapshot(&mut self, bytes: u64, cpu_time: Duration) {
        self.replay_cost.on_snapshot_finished(cpu_time, Instant::now());
        self.applier.snapshot_finished(bytes);
    }
}
