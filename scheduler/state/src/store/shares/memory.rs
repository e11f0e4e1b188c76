//! Estimates of the memory that records use, including table and index overhead.
//!
//! The constants must never change, because members that run different releases must agree on what fits.

use berth_types::command::RecoveredAttempt;
use berth_types::encoding::stored::footprint;
use berth_types::model::{
    AuditRecord, ControlAttempt, ControlSubject, Dataset, DatasetRevision, DueDate, ImagePins, Interval, Job,
    JobVersion, KeptSuccess, LatestJoin, Ledger, Materialization, NodeFacts, OpenDate, Outcome, OutcomeSpan,
    PendingJoin, RetiredValues, Secret, Semaphore, SpecRecord, Tenant, TriggerEvent, UsageCut,
};
use berth_types::model::{RunValues, StepNodes, Success, TenantVariable};
use berth_types::time::business::BusinessCalendar;

/// The size of a service's record, with the longest reason for a failed update.
pub(crate) const SERVICE_BYTES: u64 = 2048;
/// The size of an instance's record, apart from its run.
pub(crate) const INSTANCE_BYTES: u64 = 96;
/// The size of an attempt's health record, with the longest message.
pub(crate) const HEALTH_BYTES: u64 = 384;
/// The size of a tenant's usage of one resource in one week.
pub(crate) const USAGE_WEEK_BYTES: u64 = 208;

/// A record that counts toward a share by its size.
pub(crate) trait Memory {
    /// Returns the estimated size in bytes.
    fn memory(&self) -> u64;
}

/// Excludes the job's spec, which is charged once for all jobs and runs of a tenant that have it.
impl Memory for Job {
    fn memory(&self) -> u64 {
        1024 + self.stalls.as_ref().map_or(0, footprint)
            + footprint(&self.past_schedules)
            + footprint(&self.author)
            + footprint(&self.source)
    }
}

impl Memory for Tenant {
    fn memory(&self) -> u64 {
        1024 + footprint(&self.limit) + footprint(&self.policy) + footprint(&self.notify)
    }
}

impl Memory for LatestJoin {
    fn memory(&self) -> u64 {
        256
    }
}

impl Memory for OpenDate {
    fn memory(&self) -> u64 {
        96 + self.values.as_ref().map_or(0, footprint) + self.held.as_ref().map_or(0, footprint)
    }
}

/// Includes the job's [`berth_types::model::OwedRange`].
impl Memory for Ledger {
    fn memory(&self) -> u64 {
        384
    }
}

impl Memory for DueDate {
    fn memory(&self) -> u64 {
        96
    }
}

impl Memory for OutcomeSpan {
    fn memory(&self) -> u64 {
        16 + self.outcome.memory()
    }
}

impl Memory for PendingJoin {
    fn memory(&self) -> u64 {
        96
    }
}

impl Memory for JobVersion {
    fn memory(&self) -> u64 {
        SpecRecord::memory_of(&self.spec) + footprint(&self.author)
    }
}

impl Memory for BusinessCalendar {
    fn memory(&self) -> u64 {
        512 + 16 * self.holidays().len() as u64
    }
}

impl Memory for ImagePins {
    fn memory(&self) -> u64 {
        let texts = self.iter().map(|(name, pin)| name.len() + pin.warning.as_ref().map_or(0, String::len));
        1536 + texts.map(|bytes| 320 + bytes as u64).sum::<u64>()
    }
}

impl Memory for Interval {
    fn memory(&self) -> u64 {
        8 * self.count() as u64 + 24 * self.times.len() as u64
    }
}

impl Memory for Outcome {
    fn memory(&self) -> u64 {
        let tasks = self.succeeded_tasks.as_deref();
        let values = self.params.iter().flat_map(|values| values.iter());
        let params: u64 = values.map(|(name, value)| 256 + (name.len() + value.len()) as u64).sum();
        112 + params
            + tasks.map_or(0, |tasks| 48 + tasks.iter().map(|name| 32 + name.len() as u64).sum::<u64>())
    }
}

impl Memory for Secret {
    fn memory(&self) -> u64 {
        let values = self.previous.iter().chain([&self.ciphertext]);
        512 + values.map(|value| value.0.len() as u64).sum::<u64>()
            + self.source.as_ref().map_or(0, String::len) as u64
    }
}

impl Memory for RetiredValues {
    fn memory(&self) -> u64 {
        512 + self.ciphertexts.iter().map(|value| value.0.len() as u64).sum::<u64>()
    }
}

impl Memory for UsageCut {
    fn memory(&self) -> u64 {
        256 + footprint(self)
    }
}

impl Memory for Semaphore {
    fn memory(&self) -> u64 {
        2048
    }
}

impl Memory for ControlAttempt {
    fn memory(&self) -> u64 {
        let subject = match &self.subject {
            ControlSubject::Approval { message, decision } => {
                message.len()
                    + decision.as_ref().map_or(0, |decision| decision.by.len() + decision.comment.len())
            }
            ControlSubject::Date { awaited, .. } => 8 * awaited.times.len(),
            ControlSubject::Message { subject, text, .. } => subject.len() + text.len(),
            ControlSubject::None | ControlSubject::Child { .. } => 0,
        };
        384 + (subject + self.ended.as_ref().map_or(0, |(reason, _)| reason.text().len())) as u64
    }
}

impl Memory for TenantVariable {
    fn memory(&self) -> u64 {
        384 + (self.value.len() + self.by.len()) as u64
    }
}

impl Memory for Success {
    fn memory(&self) -> u64 {
        384 + if self.outputs.is_empty() { 0 } else { 896 + footprint(&self.outputs) }
    }
}

impl Memory for KeptSuccess {
    fn memory(&self) -> u64 {
        self.success.memory()
            + if self.defaults.is_empty() { 0 } else { 512 + 160 * self.defaults.len() as u64 }
    }
}

impl Memory for RunValues {
    fn memory(&self) -> u64 {
        768 + footprint(&self.variables) + self.previous.as_ref().map_or(0, |success| success.memory())
    }
}

impl Memory for StepNodes {
    fn memory(&self) -> u64 {
        128 + footprint(self)
    }
}

impl Memory for TriggerEvent {
    fn memory(&self) -> u64 {
        // The name and the ID are also in the index that detects duplicates.
        256 + (2 * (self.name.len() + self.id.len()) + self.data.len()) as u64
    }
}

impl Memory for Dataset {
    fn memory(&self) -> u64 {
        1024
    }
}

impl Memory for DatasetRevision {
    fn memory(&self) -> u64 {
        256 + 2 * footprint(self)
    }
}

/// Returns the size of the record that holds the address of a connection's store.
pub(crate) fn store_memory(address: &str) -> u64 {
    256 + address.len() as u64
}

/// Returns the size of the record that holds a queue poller's checkpoint.
pub(crate) fn checkpoint_memory(checkpoint: &str) -> u64 {
    128 + checkpoint.len() as u64
}

impl Memory for AuditRecord {
    fn memory(&self) -> u64 {
        256 + footprint(self)
    }
}

/// A page of materialization records.
impl Memory for [Materialization] {
    fn memory(&self) -> u64 {
        256 + 64 * self.len() as u64
    }
}

/// A node with these facts. The minimum lets ordinary facts change even while the capacity for nodes is used up.
impl Memory for NodeFacts {
    fn memory(&self) -> u64 {
        (1024 + footprint(self)).max(8 << 10)
    }
}

impl Memory for RecoveredAttempt {
    fn memory(&self) -> u64 {
        256 + footprint(self)
    }
}

/// Returns the size of a node's list of volume directories that the state does not know.
pub(crate) fn unknown_volumes_memory(dirs: &[String]) -> u64 {
    dirs.iter().map(|dir| 48 + dir.len() as u64).sum()
}
