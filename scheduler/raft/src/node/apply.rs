//! The apply thread. It owns the state, publishes it, and starts the writing of snapshots.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender};
use std::time::Duration;

use tokio::sync::watch;

use crate::driver::{Input, Work};
use crate::entry::EntryId;
use crate::machine::applier::{Applier, SnapshotJob};
use crate::machine::{Observer, StateMachine};
use crate::metrics::Metrics;
use crate::node::inbox::Inbox;
use crate::node::{Fatal, threads};
use crate::storage::snapshots::{self, SnapshotStore};

/// How often the idle apply thread checks for the shutdown and for a wanted snapshot.
const LOOK_AROUND: Duration = Duration::from_millis(50);
/// A snapshot of a large state takes a core for seconds, and all members begin one at about the same time. With this
/// niceness it gets a tenth of what another busy thread gets, so that requests do not wait for it.
const SNAPSHOT_NICENESS: i32 = 10;

/// A message to the apply thread.
pub(super) enum ApplyInput {
    Work(Work),
    /// The builder thread has ended, and has written this number of bytes.
    SnapshotEnded(u64),
}

pub(super) struct Apply<M: StateMachine, W> {
    pub(super) applier: Applier<M>,
    pub(super) observer: W,
    pub(super) snapshots: Arc<SnapshotStore>,
    pub(super) work: Receiver<ApplyInput>,
    /// Lets the builder report its end. Because this sender keeps `work` open, the thread learns of the
    /// shutdown from `end`.
    pub(super) queue: SyncSender<ApplyInput>,
    pub(super) applied: watch::Sender<EntryId>,
    pub(super) inbox: Inbox<M::Outcome>,
    /// Whether a follower still fetches the last snapshot.
    pub(super) hold_snapshots: Arc<AtomicBool>,
    /// Whether a follower needs a newer snapshot. A flag and not a message, so that the node thread never
    /// waits for the queue.
    pub(super) snapshot_wanted: Arc<AtomicBool>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) end: threads::End,
}

impl<M: StateMachine, W: Observer<M>> Apply<M, W> {
    pub(super) fn run(mut self) {
        while !self.end.has_come() {
            let going_on = match self.work.recv_timeout(LOOK_AROUND) {
                Ok(ApplyInput::Work(work)) => self.apply(work),
                Ok(ApplyInput::SnapshotEnded(bytes)) => {
                    self.applier.snapshot_ended(bytes);
                    true
                }
                Err(_) => true,
            };
            if !going_on {
                return;
            }
            if self.snapshot_wanted.swap(false, Ordering::Relaxed) {
                self.applier.ask_for_snapshot();
            }
            if let Some(job) = self.applier.snapshot_due(self.hold_snapshots.load(Ordering::Relaxed)) {
                self.build(job);
            }
        }
    }

    fn apply(&mut self, work: Work) -> bool {
        let applied = match work {
            Work::Entries(entries) => match self.applier.apply(&entries) {
                Ok(applied) => {
                    self.observer.on_batch(self.applier.machine(), applied.entry, &applied.outcomes);
                    applied
                }
                Err(error) => {
                    self.end.with(Fatal::TooOld(error));
                    return false;
                }
            },
            Work::Install(manifest) => match self.applier.install(&self.snapshots, &manifest) {
                Ok(applied) => {
                    self.observer.on_restored(self.applier.machine(), applied.entry);
                    applied
                }
                Err(error) => {
                    self.end.with(Fatal::Snapshots(error));
                    return false;
                }
            },
        };
        Metrics::set(&self.metrics.applied, applied.entry.index);
        self.applied.send_replace(applied.entry);
        self.inbox.report(Input::Applied(applied))
    }

    fn build(&self, job: SnapshotJob<M::View>) {
        let snapshots = Arc::clone(&self.snapshots);
        let (queue, inbox, metrics) = (self.queue.clone(), self.inbox.clone(), Arc::clone(&self.metrics));
        let started = threads::start("raft-snapshot", move || {
            // On Linux this concerns only the calling thread. If it fails, the snapshot is written all the same.
            let _ = rustix::process::nice(SNAPSHOT_NICENESS);
            let written = job.write(&snapshots);
            let bytes = written.as_ref().map_or(0, |manifest| manifest.bytes);
            match written {
                Ok(manifest) => {
                    Metrics::add(&metrics.snapshots, 1);
                    inbox.report(Input::SnapshotBuilt(manifest));
                }
                // A newer snapshot was fetched meanwhile.
                Err(snapshots::Error::Absent { .. }) => {}
                // The log stays as it is. A later snapshot may succeed.
                Err(error @ snapshots::Error::Unreadable { .. }) => {
                    Metrics::add(&metrics.snapshots_unreadable, 1);
                    tracing::error!(error = &error as &dyn std::error::Error, "no snapshot could be taken");
                }
                Err(error) => inbox.fail(Fatal::Snapshots(error)),
            }
            // If the apply thread has ended, nobody needs this message.
            let _ = queue.send(ApplyInput::SnapshotEnded(bytes));
        });
        if let Err(error) = started {
            tracing::error!(error = &error as &dyn std::error::Error, "no thread for a snapshot");
            let _ = self.queue.try_send(ApplyInput::SnapshotEnded(0));
        }
    }
}
