use std::sync::Arc;

use berth_types::blob::{BlobKey, Digest};
use berth_types::command::RecoveredAttempt;
use berth_types::encoding::canonical::Digested;
use berth_types::encoding::hash;
use berth_types::encoding::stored::{Error, Reader, Stored, Writer};
use berth_types::id::{
    AttemptHandle, ClassHandle, DatasetHandle, JobHandle, JournalId, NodeHandle, NotificationHandle,
    RequestId, ResourceHandle, RunHandle, RunId, SessionId, SpecHandle, StepHandle, TaskHandle, TenantHandle,
    TokenHash,
};
use berth_types::kv::{KeySpace, KvEntry, Session};
use berth_types::model::{
    Attempt, AttemptHealth, AuditRecord, Batch, BlobHolder, BlobRecord, ControlAttempt, Dataset,
    DatasetRevision, DoneTask, EventQueue, Header, Instance, Job, JobVersion, LatestJoin, Materialization,
    Node, NodeIdentity, Notification, Outcome, Outputs, Pool, Preemption, Progress, PublishedPort, Rebuild,
    RemovedNode, RequestClass, RequestRecord, Reservation, Run, RunSummary, STOP_AFTER_S, Secret, Semaphore,
    Service, ServiceInstance, SkippedEntry, SpecRecord, Stale, Step, Task, Tenant, TenantDay, Timer, Token,
    TriggerEvent, Usage, Volume, Window, WorkItem,
};
use berth_types::time::Timestamp;
use berth_types::time::business::BusinessCalendar;
use berth_types::time::window::Offset;

use crate::table::{ColdTable, HotTable};

/// Defines the state's tables. Each table has a permanent number, under which its records are hashed and
/// stored. Snapshots store the tables in the order listed.
macro_rules! tables {
    ($($(#[$doc:meta])* $number:literal: $name:ident: $kind:ident<$key:ty, $record:ty>,)+) => {
        /// The replicated tables: everything that is stored in a snapshot and covered by the state hash.
        #[derive(Debug, Clone)]
        pub struct Tables {
            pub header: Header,
            $($(#[$doc])* pub $name: $kind<$key, $record>,)+
        }

        impl Tables {
            /// Returns the tables of a cluster before its first entry.
            pub fn new() -> Tables {
                Tables {
                    header: Header {
                        cluster_epoch: 1,
                        feature_level: berth_types::encoding::level::BASE,
                        stop_after_s: STOP_AFTER_S,
                        ..Header::default()
                    },
                    $($name: $kind::new($number),)+
                }
            }

            pub fn hash(&self) -> u128 {
                hash::of_state([$(self.$name.hash()),+], &self.header)
            }

            /// Recomputes [`Tables::hash`] from all records.
            pub(crate) fn recompute_hash(&self) -> u128 {
                let tables = [$({
                    let mut sum = hash::TableHash::new($number);
                    self.$name.iter().for_each(|(key, record)| sum.insert(&key, record));
                    sum
                }),+];
                hash::of_state(tables, &self.header)
            }

            /// The number of records in all tables.
            pub(super) fn records(&self) -> u64 {
                0 $(+ self.$name.len() as u64)+
            }

            /// Returns a writer function for each table. Each call to a writer encodes the table number and
            /// the table's next record.
            pub(super) fn writers(&self) -> impl Iterator<Item = NextRecord<'_>> {
                let writers: Vec<NextRecord<'_>> = vec![$({
                    let mut records = self.$name.iter();
                    Box::new(move |to| match records.next() {
                        Some((key, record)) => {
                            to.number($number);
                            key.write(to);
                            record.write(to);
                            true
                        }
                        None => false,
                    })
                }),+];
                writers.into_iter()
            }

            /// Generates a few random records for each table.
            #[cfg(test)]
            pub(super) fn sample(from: &mut berth_types::encoding::stored::sampled::Random) -> Tables {
                use berth_types::encoding::stored;
                use berth_types::encoding::stored::sampled::Sampled;

                let mut tables = Tables { header: Header::sample(from), ..Tables::new() };
                $(for _ in 0..from.below(4) {
                    let record = <($key, $record)>::sample(from);
                    // Ignore the error for a random key that is a duplicate.
                    let _ = tables.read_record($number, &mut Reader::new(&stored::write(&record, u32::MAX)));
                })+
                tables
            }

            /// Reads a record of the table with this number.
            pub(super) fn read_record(&mut self, number: u64, from: &mut Reader<'_>) -> Result<(), Error> {
                match number {
                    $($number => self.$name.read_record(from),)+
                    number => Err(Error::Unknown { of: "the list of tables", number }),
                }
            }
        }
    };
}

/// A function that encodes the next record, and returns false if there are no more.
pub(super) type NextRecord<'a> = Box<dyn FnMut(&mut Writer) -> bool + 'a>;

// Numbers 0 and 1 are reserved for the snapshot's end marker and header.
tables! {
    2: resources: ColdTable<ResourceHandle, String>,
    3: classes: ColdTable<ClassHandle, RequestClass>,
    4: tenants: ColdTable<TenantHandle, Tenant>,
    /// Specs referenced by a job or run.
    5: specs: HotTable<SpecHandle, SpecRecord>,
    6: jobs: HotTable<JobHandle, Job>,
    /// Whether each logical date ran or was skipped, by job and date.
    7: outcomes: ColdTable<(JobHandle, Timestamp), Outcome>,
    /// Runs that have not been compacted.
    8: runs: HotTable<RunHandle, Run>,
    /// Summaries of compacted runs.
    9: summaries: ColdTable<RunId, RunSummary>,
    10: steps: HotTable<StepHandle, Step>,
    /// Tasks that have been placed at least once, or that become ready one by one.
    11: tasks: HotTable<TaskHandle, Task>,
    12: attempts: HotTable<AttemptHandle, Attempt>,
    /// Task outputs, for use by downstream tasks.
    13: outputs: ColdTable<TaskHandle, Arc<Outputs>>,
    /// The nodes. Wrapped in `Arc` because node records are large and every agent report modifies one.
    14: nodes: HotTable<NodeHandle, Arc<Node>>,
    15: timers: ColdTable<(Timestamp, Timer), ()>,
    /// Cached replies by idempotency key.
    16: requests: ColdTable<RequestId, RequestRecord>,
    /// Resource usage of finished attempts, if known.
    17: usages: ColdTable<AttemptHandle, Usage>,
    /// Deny list of agents that an operator has removed, by journal ID.
    18: removed: ColdTable<JournalId, RemovedNode>,
    19: joins: ColdTable<JobHandle, LatestJoin>,
    20: reservations: ColdTable<StepHandle, Reservation>,
    /// Attempts that were preempted for another tenant.
    21: preemptions: ColdTable<AttemptHandle, Preemption>,
    /// Daily usage, keyed by days since the Unix epoch.
    22: tenant_days: ColdTable<(u64, TenantHandle), TenantDay>,
    /// The outbox: pending and recently delivered notifications.
    30: notifications: ColdTable<NotificationHandle, Arc<Notification>>,
    /// Backfills and repairs, by ID.
    40: batches: ColdTable<u64, Batch>,
    /// Compact records for the array tasks of finished runs. These tasks are no longer in `tasks`.
    50: done_tasks: HotTable<TaskHandle, DoneTask>,
    /// Persistent tenant directories that outlive runs, by name.
    60: volumes: ColdTable<(TenantHandle, String), Volume>,
    170: blobs: ColdTable<BlobKey, BlobRecord>,
    /// The distinct files of each committed manifest, sorted.
    171: manifests: ColdTable<BlobKey, Arc<Vec<Digest>>>,
    172: blob_holds: ColdTable<(BlobHolder, BlobKey), ()>,
    /// Node ports that are published for running containers.
    61: published: ColdTable<AttemptHandle, Arc<Vec<PublishedPort>>>,
    /// The stopping attempts that are to be killed without a grace period.
    67: killed: ColdTable<AttemptHandle, ()>,
    /// The last progress report of each finished attempt.
    64: progress: ColdTable<AttemptHandle, Arc<Progress>>,
    70: tokens: ColdTable<TokenHash, Token>,
    71: secrets: ColdTable<(TenantHandle, String), Secret>,
    /// Audit events by log index, in one table per kind.
    72: admin_audit_log: ColdTable<u64, AuditRecord>,
    73: job_audit_log: ColdTable<u64, AuditRecord>,
    74: run_audit_log: ColdTable<u64, AuditRecord>,
    77: rejection_audit_log: ColdTable<u64, AuditRecord>,
    /// The certificate and binding of each node name.
    79: identities: ColdTable<String, NodeIdentity>,
    /// Attempts that nodes reported after a restore and that the cluster has not adopted yet, each with its
    /// node. For each task, only the latest attempt in each retry of the run is stored.
    80: recovered: ColdTable<AttemptHandle, (NodeHandle, Arc<RecoveredAttempt>)>,
    /// The latest attempt reported after a restore for each task, step and run. The key is a hash of the
    /// names that identify the task, step or run.
    81: latest_recovered: ColdTable<u128, AttemptHandle>,
    /// Volume directories that exist on a node but not in the backup. The node leaves them in place.
    82: unknown_volumes: ColdTable<NodeHandle, Arc<Vec<String>>>,
    /// The versions that each job had before its current one, by number.
    83: job_versions: ColdTable<(JobHandle, u64), JobVersion>,
    /// Log entries that an operator had the members skip, by index.
    89: skipped_entries: ColdTable<u64, SkippedEntry>,
    110: pools: ColdTable<String, Pool>,
    /// Instances requested by pools, by node name.
    111: instances: ColdTable<String, Instance>,
    /// UTC offset tables for the time zones of datasets.
    120: zones: ColdTable<String, Arc<Vec<Offset>>>,
    /// The storage location behind each connection that a job's inputs or outputs refer to, by tenant and
    /// connection name.
    121: stores: ColdTable<(TenantHandle, String), String>,
    122: datasets: ColdTable<DatasetHandle, Dataset>,
    123: dataset_revisions: ColdTable<(DatasetHandle, u16), Arc<DatasetRevision>>,
    /// Pages of materialization records, each sorted by window and then by time.
    124: materializations: ColdTable<(DatasetHandle, u32), Arc<Vec<Materialization>>>,
    125: stale: ColdTable<Window, Stale>,
    /// Each tenant's work queue.
    126: work_items: ColdTable<(TenantHandle, WorkItem), ()>,
    128: rebuilds: ColdTable<(Window, u64), Rebuild>,
    /// Time windows that are waiting until their job can start another run.
    129: queued_windows: ColdTable<Window, ()>,
    130: event_queues: ColdTable<(TenantHandle, JobHandle), EventQueue>,
    131: trigger_events: ColdTable<(JobHandle, u64), TriggerEvent>,
    /// Files that a job's poller has seen, as sorted hashes of URI and version.
    132: known_files: ColdTable<JobHandle, Arc<Vec<u64>>>,
    /// What a job's queue poller reported together with its latest events. Only the poller interprets it.
    133: poller_checkpoints: ColdTable<JobHandle, Arc<String>>,
    140: semaphores: ColdTable<(TenantHandle, String), Semaphore>,
    /// The latest attempt of each control task that has started.
    141: control_attempts: ColdTable<TaskHandle, Arc<ControlAttempt>>,
    /// The nodes on which a service's step keeps capacity for tasks that are about to start again, one per task.
    260: kept_capacity: ColdTable<StepHandle, Vec<NodeHandle>>,
    150: calendars: ColdTable<(TenantHandle, String), Digested<BusinessCalendar>>,
    240: services: ColdTable<JobHandle, Service>,
    /// The unfinished runs of each service, by index and then by age.
    241: service_instances: ColdTable<((JobHandle, u32), RunHandle), ServiceInstance>,
    /// Has a record for every live attempt of a service task.
    242: health: ColdTable<AttemptHandle, AttemptHealth>,
    /// The blocks of virtual IP addresses of each service, by its name.
    270: address_blocks: ColdTable<(TenantHandle, String), Vec<u16>>,
    300: key_spaces: ColdTable<JobHandle, KeySpace>,
    /// The keys of each service.
    301: kv: ColdTable<(JobHandle, String), KvEntry>,
    /// The sessions of each service's instances.
    302: sessions: ColdTable<(JobHandle, SessionId), Session>,
}

impl Default for Tables {
    fn default() -> Self {
        Tables::new()
    }
}
