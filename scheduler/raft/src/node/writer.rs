//! The writer thread: group commit of all queued batches in one durable transaction.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use crate::driver::Input;
use crate::entry::{encode_message, entry_bytes};
use crate::metrics::Metrics;
use crate::node::input_queue::InputQueue;
use crate::node::{FatalError, threads};
use crate::storage::log::{LogStore, WriteBatch};
use crate::transport::Transport;

/// Soft size limit for a transaction, which bounds its latency.
const TRANSACTION_BYTES: u64 = 8 << 20;
/// Number of writes in the median latency.
const RECENT_WRITES: usize = 9;

pub(super) struct Writer<O> {
    pub(super) log: Arc<LogStore>,
    pub(super) writes: Receiver<WriteBatch>,
    pub(super) transport: Transport,
    pub(super) input_queue: InputQueue<O>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) stop: threads::StopSignal,
}

impl<O: Send + 'static> Writer<O> {
    pub(super) fn run(self) {
        let mut latencies = Latencies::default();
        while let Ok(first) = self.writes.recv() {
            if self.stop.is_stopped() {
                return;
            }

            let batches = self.gather(first);
            let entries = batches.iter().map(|batch| batch.entries.len()).sum::<usize>();
            let started = Instant::now();
            if let Err(error) = self.log.write(&batches) {
                // Never retry: after a failed fsync, the contents of the disk are unknown.
                self.stop.fail(FatalError::Log(error));
                return;
            }

            if batches.iter().any(WriteBatch::has_writes) {
                let latency = started.elapsed();
                self.metrics.fsync.observe(latency);
                Metrics::set(&self.metrics.write_latency_ms, latencies.median_ms_with(latency));
                Metrics::add(&self.metrics.writes, 1);
                Metrics::add(&self.metrics.entries_written, u64::try_from(entries).unwrap_or(u64::MAX));
            }

            // These messages may be sent only once their batch is durable.
            for message in batches.iter().flat_map(|batch| &batch.messages) {
                if !self.transport.send(message.to, encode_message(message)) {
                    Metrics::add(&self.metrics.messages_dropped, 1);
                }
            }

            let number = batches.last().expect("there is at least one batch").number;
            if !self.input_queue.report(Input::Persisted { number }) {
                return;
            }
        }
    }

    /// Returns `first` and the batches that are already queued behind it, until they fill a transaction.
    fn gather(&self, first: WriteBatch) -> Vec<WriteBatch> {
        let size_of_batch = |batch: &WriteBatch| batch.entries.iter().map(entry_bytes).sum::<u64>();
        let mut bytes = size_of_batch(&first);
        let mut batches = vec![first];

        while bytes < TRANSACTION_BYTES
            && let Ok(next) = self.writes.try_recv()
        {
            bytes += size_of_batch(&next);
            batches.push(next);
        }
        batches
    }
}

/// The durations of the latest writes. Their median shows a slow disk at once, and ignores a single slow write.
#[derive(Default)]
struct Latencies(VecDeque<Duration>);

impl Latencies {
    fn median_ms_with(&mut self, latest: Duration) -> u64 {
        self.0.truncate(RECENT_WRITES - 1);
        self.0.push_front(latest);

        let mut sorted = Vec::from(self.0.clone());
        sorted.sort_unstable();
        let median = sorted[(sorted.len() - 1) / 2];
        u64::try_from(median.as_millis()).unwrap_or(u64::MAX)
    }
}
