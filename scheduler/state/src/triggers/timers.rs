//! Queries over the armed timers: which are due, and whose they are.

use std::collections::{BTreeMap, VecDeque};

use berth_types::command::TRANSITIONS_MAX;
use berth_types::id::TenantHandle;
use berth_types::model::{PostponedWork, Timer};
use berth_types::time::Timestamp;

use crate::State;

/// Maximum number of due timers or runs that are divided among their tenants for one command.
pub const SCANNED_MAX: usize = 16 * TRANSITIONS_MAX;

/// Returns the due timers other than schedule timers, by tenant and oldest first. Those that belong to the cluster
/// have no tenant.
pub fn timers_by_tenant(
    state: &State,
    now: Timestamp,
) -> BTreeMap<Option<TenantHandle>, VecDeque<(Timestamp, Timer)>> {
    let due = state.tables().timers().iter().map(|(key, ())| *key).take_while(|(at, _)| *at <= now);
    let mut groups: BTreeMap<_, VecDeque<_>> = BTreeMap::new();
    for (at, timer) in due.filter(|(_, timer)| !timer.needs_calendar()).take(SCANNED_MAX) {
        groups.entry(owner_of(state, timer)).or_default().push_back((at, timer));
    }
    groups
}

fn owner_of(state: &State, timer: Timer) -> Option<TenantHandle> {
    let tables = state.tables();
    let owner_of_step = |step| state.owner_of_run(tables.steps().get(step)?.run);
    match timer {
        Timer::Fire(job)
        | Timer::Ledger(job)
        | Timer::StopJob(job)
        | Timer::Service(job)
        | Timer::Resume(job)
        | Timer::Postponed(PostponedWork::Dispatch(job))
        | Timer::EventQueue(job)
        | Timer::Missing { job, .. } => state.owner_of_job(job),
        Timer::Cancel(run)
        | Timer::Kill(run)
        | Timer::CompactRun(run)
        | Timer::Start(run)
        | Timer::Postponed(PostponedWork::Admit(run))
        | Timer::Timeout(run)
        | Timer::QueueTimeout(run)
        | Timer::ServiceStall { run, .. }
        | Timer::Deadline(run) => state.owner_of_run(run),
        Timer::RetryStep(step)
        | Timer::Postponed(PostponedWork::CheckNodes(step))
        | Timer::StopGang(step)
        | Timer::GangTimeout { step, .. }
        | Timer::CompactArray { step, .. } => owner_of_step(step),
        Timer::Retry(task) | Timer::ControlTimeout(task) => owner_of_step(tables.tasks().get(task)?.step),
        Timer::Health(attempt) => {
            let task = tables.attempts().get(attempt)?.task;
            owner_of_step(tables.tasks().get(task)?.step)
        }
        Timer::ExpireRun(id) => state.owner_of_job(tables.summaries().get(&id)?.job),
        Timer::RetryInstances(tenant) | Timer::StopTenant { tenant, .. } | Timer::EraseTenant(tenant) => {
            Some(tenant)
        }
        Timer::Postponed(PostponedWork::Batch(id)) => Some(tables.batches().get(&id)?.tenant),
        Timer::Postponed(PostponedWork::StartQueued(dataset)) => Some(state.dataset(dataset).tenant),
        Timer::Evacuate(_)
        | Timer::DrainDeadline(_)
        | Timer::PerNodeServices(_)
        | Timer::ExpireRequest(_)
        | Timer::ExpireDetails
        | Timer::WorkItems => None,
    }
}

/// Returns the time of the earliest timer of any kind, including schedule timers.
pub fn next_timer(state: &State) -> Option<Timestamp> {
    state.tables().timers().iter().next().map(|((at, _), ())| *at)
}

/// Returns true if any timer other than a schedule timer is due, meaning that
/// [`berth_types::command::Command::Advance`] has work to do.
pub fn advance_needed(state: &State, now: Timestamp) -> bool {
    timers_due(state, now).any(|timer| !timer.needs_calendar())
}

/// Returns the timers that are due, oldest first.
pub fn timers_due(state: &State, now: Timestamp) -> impl Iterator<Item = Timer> + '_ {
    let timers = state.tables().timers();
    // The leader asks after every message, and usually nothing is due.
    let is_any_due = timers.first_key().is_some_and(|(at, _)| *at <= now);
    let all = is_any_due.then(|| timers.iter());
    all.into_iter().flatten().take_while(move |((at, _), ())| *at <= now).map(|((_, timer), ())| *timer)
}
