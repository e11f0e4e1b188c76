//! The server's part in surviving a poison entry: it describes the entry for an operator, and confirms that it has
//! skipped it (`docs/design/replication.md#poison-entries`).
//!
//! A *poison entry* is a committed log entry that crashes the servers that apply it, again after every
//! restart. The description helps the operator find the cause, who then runs `berth operator skip-entry` on
//! the servers. Skipping happens outside Raft, so one server may have applied an entry that the others
//! skipped. The confirmation goes through the log, and makes the servers compare their states to detect that.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_state::{State, timers};
use berth_types::command::reply::Reply;
use berth_types::command::{Command, Emit, Envelope, IntervalSubject, Origin, Submit};
use berth_types::encoding::canonical::VariantName as _;
use berth_types::id::{JobHandle, TaskHandle, TenantHandle};

use super::{Deadlines, Log, Request};

/// Maximum number of tenants or jobs in a description.
const LISTED_MAX: usize = 10;
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Names an entry's command, its sender, and the tenants and jobs that it concerns, as far as `state` knows them.
pub(super) fn describe(state: &State, envelope: &Envelope) -> String {
    let mut text = format!("{} from {}", envelope.command.variant_name(), envelope.actor);

    let subjects = subjects(state, envelope);
    for subject in subjects.iter().take(LISTED_MAX) {
        text += &format!("; {subject}");
    }
    if subjects.len() > LISTED_MAX {
        text += &format!("; and {} more", subjects.len() - LISTED_MAX);
    }

    berth_spec::escape(&text)
}

/// Returns a text such as `tenant acme, job orders` for each tenant or job that an entry concerns.
fn subjects(state: &State, envelope: &Envelope) -> BTreeSet<String> {
    let tables = state.tables();
    let named = |tenant: &str, job: &str| format!("tenant {tenant}, job {job}");
    let of_tenant = |tenant: TenantHandle| format!("tenant {}", state.tenant(tenant).name);
    let of_job =
        |job: JobHandle| tables.jobs().get(job).map(|job| named(&state.tenant(job.tenant).name, &job.name));
    let of_task = |task: TaskHandle| of_job(state.run(state.step(state.step_of(task)?).run).job);

    match &envelope.command {
        Command::Submit(Submit { tenant, job, .. }) => [named(tenant, job)].into(),
        Command::Emit(Emit { tenant, .. }) | Command::ReserveBlobs { tenant, .. } => {
            [format!("tenant {tenant}")].into()
        }
        Command::CommitBlobs(commit) => [format!("tenant {}", commit.tenant)].into(),
        Command::Place(placements) => {
            placements.iter().filter_map(|placement| of_task(placement.task)).collect()
        }
        Command::Report(report) => {
            let attempts = report.reports.iter().filter_map(|report| tables.attempts().get(report.attempt));
            attempts.filter_map(|attempt| of_task(attempt.task)).collect()
        }
        Command::Fire(fires) => fires.iter().filter_map(|fire| of_job(fire.job)).collect(),
        Command::SetIntervals(intervals) => {
            let subjects = intervals.iter().filter_map(|interval| match interval.subject {
                IntervalSubject::Run { run, .. } => of_job(tables.runs().get(run)?.job),
                IntervalSubject::Task(task) => of_task(task),
                IntervalSubject::Join { join, .. } => of_job(join.job),
            });
            subjects.collect()
        }
        Command::RecordStalls(reports) => reports.iter().filter_map(|report| of_job(report.job)).collect(),
        Command::ResolveConditions(results) => {
            let steps = results.iter().filter_map(|result| tables.steps().get(result.step));
            steps.filter_map(|step| of_job(tables.runs().get(step.run)?.job)).collect()
        }
        Command::Advance => {
            // `Advance` names nothing: it fires due timers and continues queued work, so list the tenants
            // that have either. An entry's timestamp includes the total of all clock resets (`rewound`),
            // which the timers do not.
            let now = state.time().max(envelope.time - tables.header.clock.rewound);
            let with_timers = timers::timers_by_tenant(state, now).into_keys().flatten();
            with_timers.chain(state.tenants_with_work()).map(of_tenant).collect()
        }
        // The audit event names the subject of any other command that concerns a tenant.
        _ => {
            let event = envelope.audit_event.iter().filter(|event| !event.tenant.is_empty());
            event.map(|event| format!("tenant {}, {} {}", event.tenant, event.action, event.object)).collect()
        }
    }
}

impl Log {
    /// Proposes `ConfirmSkip` for each recently skipped entry in this member's state, until the server stops. Every
    /// member does so, because each confirmation makes all of them compare their states again.
    pub(crate) async fn confirm_skipped_entries(self) {
        let mut views = self.views();
        let mut confirmed = BTreeSet::new();
        loop {
            if let Some(index) = self.next_unconfirmed(&confirmed) {
                if self.confirm_skip(index).await {
                    confirmed.insert(index);
                }
            } else if views.changed().await.is_none() {
                return;
            }

            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the index of a skipped entry that this process has not confirmed yet. Only entries that are
    /// still held, which means that repetitions of their command are rejected, need a confirmation.
    fn next_unconfirmed(&self, confirmed: &BTreeSet<u64>) -> Option<u64> {
        let view = self.latest();
        let mut entries = view.state.tables().skipped_entries().iter();
        let next =
            entries.find(|(index, skipped)| skipped.is_held(view.state.time()) && !confirmed.contains(index));
        next.map(|(index, _)| *index)
    }

    async fn confirm_skip(&self, index: u64) -> bool {
        let request = Request {
            key: None,
            actor: format!("server {}", self.node.identity().member),
            // An operator asked for this, so it belongs in the audit log.
            origin: Origin::Operator,
            command: Command::ConfirmSkip { index },
            from: String::new(),
        };
        matches!(self.write_at_leader(request, Deadlines::from_now()).await, Ok((_, Reply::Done)))
    }
}
