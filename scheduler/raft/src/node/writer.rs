//! The writer thread. It writes all waiting batches in one durable transaction.

use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::Instant;

use crate::driver::Input;
use crate::entry::{encode_message, entry_bytes};
use crate::metrics::Metrics;
use crate::node::inbox::Inbox;
use crate::node::{Fatal, threads};
use crate::storage::log::{LogStore, WriteBatch};
use crate::transport::Transport;

/// With this many bytes of entries a transaction takes no more batches, so that no transaction gets too slow.
const TRANSACTION_BYTES: u64 = 8 << 20;

pub(super) struct Writer<O> {
    pub(super) log: Arc<LogStore>,
    pub(super) writes: Receiver<WriteBatch>,
    pub(super) transport: Transport,
    pub(super) inbox: Inbox<O>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) end: threads::End,
}

impl<O: Send + 'static> Writer<O> {
    pub(super) fn run(self) {
        while let Ok(first) = self.writes.recv() {
            if self.end.has_come() {
                return;
            }
            let batches = self.gather(first);
            let entries = batches.iter().map(|batch| batch.entries.len()).sum::<usize>();
            let began = Instant::now();
            if let Err(error) = self.log.write(&batches) {
                // Never retry: after a failed sync, the content of the disk is unknown.
                self.end.with(Fatal::Log(error));
                return;
            }
            if batches.iter().any(WriteBatch::writes) {
                self.metrics.fsync.observe(began.elapsed());
                Metrics::add(&self.metrics.writes, 1);
                Metrics::add(&self.metrics.entries_written, u64::try_from(entries).unwrap_or(u64::MAX));
            }
            let number = batches.last().expect("there is at least the first").number;
            for message in batches.iter().flat_map(|batch| &batch.messages) {
                if !self.transport.send(message.to, encode_message(message)) {
                    Metrics::add(&self.metrics.messages_dropped, 1);
                }
            }
            if !self.inbox.report(Input::Persisted { number }) {
                return;
            }
        }
    }

    fn gather(&self, first: WriteBatch) -> Vec<WriteBatch> {
        let weigh = |batch: &WriteBatch| batch.entries.iter().map(entry_bytes).sum::<u64>();
        let mut bytes = weigh(&first);
        let mut batches = vec![first];
        while bytes < TRANSACTION_BYTES
            && let Ok(next) = self.writes.try_recv()
        {
            bytes += weigh(&next);
            batches.push(next);
        }
        batches
    }
}
