use std::sync::Arc;

use berth_types::command::Trace;
use berth_types::encoding::hash;
use berth_types::encoding::stored::{Error, Reader, Stored, Writer};
use berth_types::id::{
    AttemptHandle, ClassHandle, JobHandle, JournalId, NodeHandle, NoticeHandle, RequestId, ResourceHandle,
    RunHandle, RunId, SpecHandle, StageHandle, StepHandle, TaskHandle, TenantHandle, TokenHash,
};
use berth_types::job_spec::JobSpec;
use berth_types::job_spec::upload::Bytes;
use berth_types::model::{
    Arrival, Attempt, Backfill, Chore, DeedRecord, DoneTask, Header, Inbox, Job, Machine, Made, Node, Notice,
    Outcome, Outputs, Pool, Preemption, Progress, Published, Rebuild, Recipe, Removed, Repair, RequestClass,
    RequestRecord, Reservation, Run, RunSummary, STOP_AFTER_S, Secret, SpecRecord, Stage, Stale, Step, Task,
    Tenant, TenantDay, Timer, Token, Upload, Usage, Volume, Window,
};
use berth_types::time::Timestamp;
use berth_types::time::window::Offset;

use crate::table::{ColdTable, HotTable};

/// Makes the state's tables from one list. Each table has a number that never changes. Its records are hashed
/// and stored under this number. A snapshot holds the tables in the order of the list.
macro_rules! tables {
    ($($(#[$doc:meta])* $number:literal: $name:ident: $kind:ident<$key:ty, $record:ty>,)+) => {
        /// The replicated tables: everything that a snapshot holds and the state's hash covers.
        #[derive(Debug, Clone)]
        pub struct Tables {
            pub header: Header,
            $($(#[$doc])* pub $name: $kind<$key, $record>,)+
        }

        impl Tables {
            /// The tables of a cluster before its first entry.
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
                let sum = 0u128 $(.wrapping_add(self.$name.hash().sum()))+;
                sum.wrapping_add(hash::of(&self.header))
            }

            /// Computes what [`Tables::hash`] must be, from all records.
            pub(crate) fn hash_anew(&self) -> u128 {
                let sum = 0u128 $(.wrapping_add({
                    let mut sum = hash::TableHash::new($number);
                    self.$name.iter().for_each(|(key, record)| sum.put(&key, record));
                    sum.sum()
                }))+;
                sum.wrapping_add(hash::of(&self.header))
            }

            /// The number of records in all tables.
            pub(super) fn records(&self) -> u64 {
                0 $(+ self.$name.len() as u64)+
            }

            /// Returns a writer for each table. It writes the table's number and the next record, until no
            /// record is left.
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

            /// Some random records in each table.
            #[cfg(test)]
            pub(super) fn sample(from: &mut berth_types::encoding::stored::sampled::Random) -> Tables {
                use berth_types::encoding::stored;
                use berth_types::encoding::stored::sampled::Sampled;

                let mut tables = Tables { header: Header::sample(from), ..Tables::new() };
                $(for _ in 0..from.below(4) {
                    let record = <($key, $record)>::sample(from);
                    // A key that occurs twice is refused.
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

/// Writes a record. Returns false if none is left.
pub(super) type NextRecord<'a> = Box<dyn FnMut(&mut Writer) -> bool + 'a>;

// In a snapshot, 0 is the number of the end and 1 that of the header.
tables! {
    2: resources: ColdTable<ResourceHandle, String>,
    3: classes: ColdTable<ClassHandle, RequestClass>,
    4: tenants: ColdTable<TenantHandle, Tenant>,
    /// Specs that a job or run refers to.
    5: specs: HotTable<SpecHandle, SpecRecord>,
    6: jobs: HotTable<JobHandle, Job>,
    /// Decisions about due instants.
    7: outcomes: ColdTable<(JobHandle, Timestamp), Outcome>,
    /// Runs that have their steps and tasks.
    8: runs: HotTable<RunHandle, Run>,
    /// What remains of older runs.
    9: summaries: ColdTable<RunId, RunSummary>,
    10: steps: HotTable<StepHandle, Step>,
    /// Tasks that were placed at least once.
    11: tasks: HotTable<TaskHandle, Task>,
    12: attempts: HotTable<AttemptHandle, Attempt>,
    /// What tasks have left for later tasks.
    13: outputs: ColdTable<TaskHandle, Arc<Outputs>>,
    /// Nodes are shared, because they are large and each report changes one.
    14: nodes: HotTable<NodeHandle, Arc<Node>>,
    15: timers: ColdTable<(Timestamp, Timer), ()>,
    /// The replies to requests with a key.
    16: requests: ColdTable<RequestId, RequestRecord>,
    /// What attempts that are over have used, if it is known.
    17: usages: ColdTable<AttemptHandle, Usage>,
    /// The data directories of agents that an operator has removed.
    18: removed: ColdTable<JournalId, Removed>,
    /// Which of the jobs that a job follows have succeeded for an instant, with one bit for each.
    19: joins: ColdTable<(JobHandle, Timestamp), u64>,
    20: reservations: ColdTable<StepHandle, Reservation>,
    /// Attempts that were stopped for other tenants.
    21: preemptions: ColdTable<AttemptHandle, Preemption>,
    /// By the number of the day since 1970.
    22: tenant_days: ColdTable<(u64, TenantHandle), TenantDay>,
    /// What people are to be told, and what they were told last.
    30: notices: ColdTable<NoticeHandle, Arc<Notice>>,
    40: backfills: ColdTable<u64, Backfill>,
    /// Finished tasks of arrays, after the end of their runs. They are not in `tasks`.
    50: done_tasks: HotTable<TaskHandle, DoneTask>,
    /// Directories of tenants that outlive runs, by their names.
    60: volumes: ColdTable<(TenantHandle, String), Volume>,
    /// Folders that came along with specs, by name.
    62: uploads: ColdTable<String, Upload>,
    63: upload_parts: ColdTable<(String, u32), Arc<Bytes>>,
    /// Ports of nodes that lead to containers that run.
    61: published: ColdTable<AttemptHandle, Arc<Vec<Published>>>,
    /// What attempts that are over said last of their progress.
    64: progress: ColdTable<AttemptHandle, Arc<Progress>>,
    70: tokens: ColdTable<TokenHash, Token>,
    71: secrets: ColdTable<(TenantHandle, String), Secret>,
    /// What people have done, by the index of its entry.
    72: deeds_of_rule: ColdTable<u64, DeedRecord>,
    73: deeds_of_work: ColdTable<u64, DeedRecord>,
    74: deeds_of_runs: ColdTable<u64, DeedRecord>,
    /// Traces that are not adopted yet, with their nodes. Only the latest attempt of each task has one, for each retry of its run.
    80: traces: ColdTable<AttemptHandle, (NodeHandle, Arc<Trace>)>,
    /// The latest trace of each task, step and run, by a hash of its names.
    81: latest_traces: ColdTable<u128, AttemptHandle>,
    /// Directories of volumes that a node has and the backup does not know. The node keeps them.
    82: unknown_volumes: ColdTable<NodeHandle, Arc<Vec<String>>>,
    /// Versions of jobs that were replaced before the resume. Traces may be of them.
    83: earlier_specs: ColdTable<(JobHandle, u64), Arc<JobSpec>>,
    110: pools: ColdTable<String, Pool>,
    /// The machines that pools have asked for, by the names of their nodes.
    111: machines: ColdTable<String, Machine>,
    /// The time zones of stages.
    120: zones: ColdTable<String, Arc<Vec<Offset>>>,
    /// Where the connections lead that declared data names.
    121: stores: ColdTable<(TenantHandle, String), String>,
    122: stages: ColdTable<StageHandle, Stage>,
    123: recipes: ColdTable<(StageHandle, u16), Arc<Recipe>>,
    /// Pages of windows, each ordered by window and then by time.
    124: made: ColdTable<(StageHandle, u32), Arc<Vec<Made>>>,
    125: stale: ColdTable<Window, Stale>,
    126: chores: ColdTable<Chore, ()>,
    127: repairs: ColdTable<u64, Repair>,
    128: rebuilds: ColdTable<(Window, u64), Rebuild>,
    /// Windows that get a run as soon as their job may start one.
    129: deferred: ColdTable<Window, ()>,
    130: inboxes: ColdTable<(TenantHandle, JobHandle), Inbox>,
    131: arrivals: ColdTable<(JobHandle, u64), Arrival>,
    /// The files that a job has had, as sorted hashes of their URIs and versions.
    132: listed: ColdTable<JobHandle, Arc<Vec<u64>>>,
}

impl Default for Tables {
    fn default() -> Self {
        Tables::new()
    }
}
