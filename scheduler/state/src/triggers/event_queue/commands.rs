//! The `Emit` command: queues external events and creates the runs that they trigger.
//!
//! An event is committed to the log before it is acknowledged, and the Raft log entry that creates a run also
//! marks its events as consumed. Each event is therefore delivered to exactly one run (`docs/design/schedules.md#file-triggers`).
//!
//! Events come from `Emit` or from a poller, a companion job that lists files or reads a message queue and
//! reports its findings as outputs. Each subscribing job has a queue of consecutively numbered events:
//!
//! ```text
//!   first .. first_waiting   consumed, but retained so that a repeated ID is recognized
//!   first_waiting .. next    pending; `start_event_run` passes a batch of them to one run
//! ```

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Emit, Submit};
use berth_types::id::{JobHandle, RunHandle, RunId, TenantHandle};
use berth_types::job_spec::{EVENTS_PARAM, JobSpec, POLLER_SUFFIXES};
use berth_types::model::{
    EventQueue, Outputs, RunCause, TRIGGER_EVENT_DATA_BYTES_MAX, TRIGGER_EVENT_ID_BYTES_MAX, Timer,
    TriggerEvent, WorkItem,
};
use berth_types::time::{Millis, Timestamp};

use super::{events_of, known_files, owner_of_poller, poller_of};
use crate::runs::{RunRequest, run_id};
use crate::store::{Change, SharedResource};
use crate::triggers::tables;
use crate::{hooks, runs, store};

/// Limit on a tenant's pending events, as a multiple of the per-job limit, so that one stopped job cannot
/// block the others.
const FULL_QUEUES_PER_TENANT: u64 = 3;
/// Number of consumed events retained per job for deduplication. Fewer are retained if the tenant exceeds
/// [`RETAINED_PER_TENANT`].
const CONSUMED_RETAINED: u64 = 10_000;
const RETAINED_PER_TENANT: u64 = 200_000;
/// Number of characters of a consumed event's data that are retained.
const DATA_CHARS_RETAINED: usize = 200;
/// Maximum number of already-seen files that are remembered per job. The file poller reports deleted files,
/// so that they can be forgotten, long before this limit is reached.
const KNOWN_FILES_MAX: usize = 20_000;
/// How long pending events wait while the cluster is frozen, or their tenant has no room for a run.
const START_RETRY_DELAY: Millis = Millis::from_secs(1);

pub(crate) fn emit_trigger_event(
    cx: &mut Change<'_>,
    Emit { tenant, name, id, data }: Emit,
) -> Result<Reply, Rejection> {
    let owner = cx.state.resolve_tenant(&tenant)?;
    let data = if data.is_empty() { id.clone() } else { data };
    validate_event(&id, &data).map_err(Rejection::Invalid)?;

    let names_of = |job| events_of(cx.state, job).into_iter().flat_map(|events| &events.names);
    let queues: Vec<JobHandle> = event_queues_of(cx, owner).map(|(job, _)| job).collect();
    let waiting = queues.iter().copied().filter(|job| names_of(*job).any(|known| *known == name));
    let is_new = |job: &JobHandle| !cx.state.index.event_ids().contains(&(*job, name.clone(), id.clone()));
    let (new, repeated): (Vec<JobHandle>, Vec<JobHandle>) = waiting.partition(is_new);
    if new.is_empty() && repeated.is_empty() {
        let known = queues.iter().flat_map(|job| names_of(*job)).map(String::as_str).collect();
        return Err(no_subscriber(&tenant, &name, known));
    }

    if let Some(full) = new.iter().find(|job| queue_capacity_left(cx, **job) == 0) {
        let what = format!("pending events for job `{}`", cx.state.job(*full).name);
        return Err(Rejection::Full { what, limit: cx.state.limits.trigger_events });
    }
    if new.len() as u64 > tenant_capacity_left(cx, owner) {
        let what = "pending events per tenant".into();
        return Err(Rejection::Full { what, limit: FULL_QUEUES_PER_TENANT * cx.state.limits.trigger_events });
    }
    let bytes = new.len() as u64 * (name.len() + id.len() + data.len()) as u64;
    store::check_share(cx.state, owner, SharedResource::Memory, bytes)?;

    for &job in &new {
        add_trigger_event(cx, job, &name, &id, &data);
    }

    let names = |jobs: Vec<JobHandle>| jobs.into_iter().map(|job| cx.state.job(job).name.clone()).collect();
    Ok(Reply::Emitted { jobs: names(new), duplicates: names(repeated) })
}

/// Returns the rejection of an event that no job subscribes to. `known` holds the names that have subscribers.
fn no_subscriber(tenant: &str, name: &str, known: BTreeSet<&str>) -> Rejection {
    const LISTED_NAMES_MAX: usize = 20;

    let hint = if known.is_empty() {
        format!("add `events: {{ names: [{name}] }}` to a job, and apply it")
    } else {
        let listed = Vec::from_iter(known.into_iter().take(LISTED_NAMES_MAX));
        format!("the tenant's jobs subscribe to {}", listed.join(", "))
    };
    Rejection::Invalid(format!("no job in tenant `{tenant}` subscribes to event `{name}`; {hint}"))
}

/// Enqueues the events that a finished run found, if it belongs to a poller. Events that do not fit in the
/// queue are found again by the next poll.
pub(crate) fn enqueue_polled_events(cx: &mut Change<'_>, run: RunHandle) {
    let run = cx.state.run(run);
    let Some(job) = owner_of_poller(cx.state, run.job) else { return };
    let Some(outputs) = cx.state.outputs_of(cx.state.step(run.step(0))).next().cloned() else {
        return;
    };

    let capacity = tenant_capacity_left(cx, cx.state.job(job).tenant).min(queue_capacity_left(cx, job));
    let poller = run.job;
    let is_current = run.spec == cx.state.job(run.job).spec;
    cx.spend_on_reads(event_queues_of(cx, cx.state.job(job).tenant).count());

    match events_of(cx.state, job).and_then(|events| events.queue.as_ref()) {
        None => enqueue_files(cx, job, poller, &outputs, capacity),
        // A run of an earlier version may have polled another queue.
        Some(_) if !is_current => {}
        Some(queue) => enqueue_messages(cx, job, &queue.location.to_string(), &outputs, capacity),
    }
}

/// Accepts all of a poll's messages together with its checkpoint, or nothing. The next poll acknowledges
/// what the checkpoint covers, so a message leaves its queue only after its event is in the log (`docs/design/schedules.md`).
fn enqueue_messages(cx: &mut Change<'_>, job: JobHandle, queue: &str, outputs: &Outputs, capacity: u64) {
    let [checkpoint] = outputs.values("checkpoint") else { return };
    let messages = outputs.values("message").iter().filter_map(|line| line.split_once(' '));
    let mut new: Vec<(&str, &str)> = messages.collect();
    cx.spend_on_reads(new.len());

    let known = cx.state.index.event_ids();
    let mut ids = BTreeSet::new();
    new.retain(|(id, _)| ids.insert(*id) && !known.contains(&(job, queue.to_owned(), (*id).to_owned())));
    if new.len() as u64 > capacity || new.iter().any(|(id, data)| validate_event(id, data).is_err()) {
        return;
    }

    let previous = cx.state.tables.poller_checkpoints().get(&job).map_or(0, |previous| previous.len());
    let events: usize = new.iter().map(|(id, data)| queue.len() + id.len() + data.len()).sum();
    let growth = (events + checkpoint.len()).saturating_sub(previous) as u64;
    if store::check_share(cx.state, cx.state.job(job).tenant, SharedResource::Memory, growth).is_err() {
        return;
    }

    for (id, data) in new {
        add_trigger_event(cx, job, queue, id, data);
    }
    tables::poller_checkpoints::insert(cx.state, job, Arc::new(checkpoint.clone()));
}

/// Adds an event for each new file that a poll has found, up to `capacity`, and forgets the files that are
/// gone.
///
/// The output `file` has lines of the form `HASH URI`, and `gone` has hashes. A file that does not fit is not
/// remembered as known, so the next poll reports it again.
fn enqueue_files(
    cx: &mut Change<'_>,
    job: JobHandle,
    poller: JobHandle,
    outputs: &Outputs,
    mut capacity: u64,
) {
    let hash = |text: &str| u64::from_str_radix(text, 16).ok();
    let mut listed: BTreeSet<u64> = known_files(cx.state, poller).iter().copied().collect();
    for gone in outputs.values("gone").iter().filter_map(|text| hash(text)) {
        listed.remove(&gone);
    }

    for (id, uri) in outputs.values("file").iter().filter_map(|line| line.split_once(' ')) {
        let fits = capacity > 0 && listed.len() < KNOWN_FILES_MAX && validate_event(id, uri).is_ok();
        if fits
            && let Some(file_hash) = hash(id)
            && listed.insert(file_hash)
        {
            add_trigger_event(cx, job, "", id, uri);
            capacity -= 1;
        }
    }

    cx.spend_on_reads(listed.len());
    tables::known_files::insert(cx.state, job, Arc::new(listed.into_iter().collect()));
}

pub(crate) fn recheck_event_queue(cx: &mut Change<'_>, job: JobHandle) {
    if cx.state.event_queue(job).is_some_and(|queue| !queue.waiting().is_empty()) {
        cx.enqueue_work(WorkItem::EventQueue(job));
    }
}

/// Starts at most one run for the job's pending events, and enqueues a work item for the next batch.
pub(crate) fn start_event_run(cx: &mut Change<'_>, job: JobHandle) {
    cx.spend_on_reads(cx.state.event_queue(job).map_or(0, |_| runs::busy_cost(cx.state, job)));
    let Some(batch) = cx.state.next_batch(job) else { return };
    if cx.state.event_queue_blocker(job).is_some() {
        return;
    }

    // After a restore, wait until the attempts reported by agents show which runs already exist.
    if cx.state.is_frozen() || runs::check_room_for_run_of(cx.state, job).is_err() {
        return set_due(cx, job, Some(cx.now + START_RETRY_DELAY));
    }
    if batch.due > cx.now {
        return set_due(cx, job, Some(batch.due));
    }

    set_due(cx, job, None);
    let first = cx.state.trigger_events(job, batch.numbers.clone()).next().expect("a batch is not empty");
    let request = runs::dated_request(cx, job, RunCause::TriggerEvents { at: first.at }, batch.window_end);
    let id = run_id(cx.state, job, request.cause, request.logical_date);

    let events = || cx.state.trigger_events(job, batch.numbers.clone());

    // After a restore, this run may exist already, recovered from an agent. It is not known to have received
    // the events that arrived after the backup, so those (`later`) stay pending. The first event determines
    // the run's ID, and is always consumed.
    let until = match cx.state.restore() {
        Some(restore) if cx.state.has_run(id) => restore.as_of,
        Some(_) | None => Timestamp::MAX,
    };
    let later = events().skip(1).filter(|event| event.received > until).count() as u64;

    let lines: Vec<&str> = events().map(|event| event.data.as_str()).collect();
    let params = [(EVENTS_PARAM.to_owned(), lines.join("\n"))].into();
    let files = Vec::from_iter(events().map(|event| (event.data.clone(), event.at)));
    runs::request_run(cx, job, RunRequest { params, ..request });
    hooks::files_arrived(cx, job, &files);

    mark_consumed(cx, job, batch.numbers.start..batch.numbers.end - later, id);
    recheck_event_queue(cx, job);
}

pub(crate) fn check_not_poller(cx: &Change<'_>, spec: &JobSpec) -> Result<(), Rejection> {
    if !POLLER_SUFFIXES.iter().any(|suffix| spec.name.ends_with(suffix)) {
        return Ok(());
    }

    let job = cx.state.tenant_named(&spec.tenant).and_then(|tenant| cx.state.job_named(tenant, &spec.name));
    match job.and_then(|job| owner_of_poller(cx.state, job)) {
        Some(owner) => Err(Rejection::Invalid(format!(
            "`{}` is the poller of job `{}`; modify that job instead",
            spec.name,
            cx.state.job(owner).name
        ))),
        None => Ok(()),
    }
}

/// Creates a job's event queue, and creates or removes its poller, to match its new spec. If the spec has
/// `events`, this can fail after modifying the state, so the caller must roll back.
pub(crate) fn sync_event_queue(cx: &mut Change<'_>, spec: &JobSpec) -> Result<(), Rejection> {
    let job = runs::resolve_job(cx, &spec.tenant, &spec.name)?;
    // A draft subscribes to nothing. Its poller would take messages from their queue.
    if cx.state.job(job).draft {
        return Ok(());
    }

    let queue = cx.state.event_queue(job);
    let tenant = cx.state.job(job).tenant;
    let events = if spec.is_template() { None } else { spec.events.as_ref() };
    match (events, queue) {
        (None, None) => return Ok(()),
        (None, Some(_)) if cx.state.is_at_level_1() => remove_event_queue(cx, job),
        // The job remembers what it has received, in case it gets `events` back.
        (None, Some(_)) => {}
        (Some(_), None) => {
            tables::event_queues::insert(cx.state, (tenant, job), EventQueue::default());
        }
        (Some(_), Some(_)) => recheck_event_queue(cx, job),
    }

    let Some(poller) = spec.poller() else {
        remove_poller(cx, job);
        return Ok(());
    };
    if poller_of(cx.state, job).is_some_and(|old| cx.state.job(old).name != poller.name) {
        remove_poller(cx, job);
    }

    match cx.state.job_named(tenant, &poller.name) {
        Some(other) if poller_of(cx.state, job).is_none() => {
            let name = &cx.state.job(other).name;
            return Err(Rejection::Invalid(format!(
                "`events` requires the job name `{name}`, which is already in use"
            )));
        }
        // Stop the old poller, whose run would keep polling the previous location.
        Some(old) if cx.state.spec_of(old) != poller => runs::disable_job(cx, old),
        Some(_) | None => {}
    }

    // The poller of a stopped job is registered when the job is resumed.
    if !cx.state.job(job).enabled {
        return Ok(());
    }

    let tenant = poller.tenant.clone();
    let job = poller.name.clone();
    let submit = Submit { tenant, job, spec: Some(Arc::new(poller)), ..Submit::default() };
    runs::register_and_start(cx, submit)?;
    Ok(())
}

pub(crate) fn remove_poller(cx: &mut Change<'_>, job: JobHandle) {
    if let Some(poller) = poller_of(cx.state, job) {
        runs::disable_job(cx, poller);
        runs::remove_job(cx, poller);
        if cx.state.is_at_level_1() {
            tables::poller_checkpoints::remove(cx.state, &job);
        }
    }
}

pub(crate) fn remove_event_queue(cx: &mut Change<'_>, job: JobHandle) {
    let Some(queue) = cx.state.event_queue(job) else { return };
    set_due(cx, job, None);
    delete_events(cx, job, queue.first..queue.next);
    tables::known_files::remove(cx.state, &job);
    tables::poller_checkpoints::remove(cx.state, &job);
    tables::event_queues::remove(cx.state, &(cx.state.job(job).tenant, job));
}

fn event_queues_of<'a>(
    cx: &'a Change<'_>,
    tenant: TenantHandle,
) -> impl Iterator<Item = (JobHandle, &'a EventQueue)> {
    let from = cx.state.tables.event_queues().range((tenant, JobHandle(0))..);
    from.take_while(move |(key, _)| key.0 == tenant).map(|(key, queue)| (key.1, queue))
}

fn queue_capacity_left(cx: &Change<'_>, job: JobHandle) -> u64 {
    let Some(queue) = cx.state.event_queue(job) else { return 0 };
    let pending = queue.next - queue.first_waiting;
    cx.state.limits.trigger_events.saturating_sub(pending)
}

fn tenant_capacity_left(cx: &Change<'_>, tenant: TenantHandle) -> u64 {
    let limit = FULL_QUEUES_PER_TENANT * cx.state.limits.trigger_events;
    let pending: u64 = event_queues_of(cx, tenant).map(|(_, queue)| queue.next - queue.first_waiting).sum();
    limit.saturating_sub(pending)
}

fn update_event_queue<T>(
    cx: &mut Change<'_>,
    job: JobHandle,
    change: impl FnOnce(&mut EventQueue) -> T,
) -> T {
    tables::event_queues::update(cx.state, &(cx.state.job(job).tenant, job), change)
        .expect("the job has an event queue")
}

fn set_due(cx: &mut Change<'_>, job: JobHandle, due: Option<Timestamp>) {
    if let Some(before) = update_event_queue(cx, job, |queue| std::mem::replace(&mut queue.due, due)) {
        cx.disarm(before, Timer::EventQueue(job));
    }
    if let Some(due) = due {
        cx.arm(due, Timer::EventQueue(job));
    }
}

fn add_trigger_event(cx: &mut Change<'_>, job: JobHandle, name: &str, id: &str, data: &str) {
    let number = update_event_queue(cx, job, |queue| {
        queue.next += 1;
        queue.next - 1
    });

    let name = name.to_owned();
    let id = id.to_owned();
    let at = store::unique_timestamp(cx);
    let event = TriggerEvent { name, id, data: data.to_owned(), at, received: cx.now, run: None };
    tables::trigger_events::insert(cx.state, (job, number), event);
    recheck_event_queue(cx, job);
}

fn mark_consumed(cx: &mut Change<'_>, job: JobHandle, numbers: Range<u64>, run: RunId) {
    for number in numbers.clone() {
        cx.try_spend();
        tables::trigger_events::update(cx.state, &(job, number), |event| {
            event.run = Some(run);
            event.data = event.data.chars().take(DATA_CHARS_RETAINED).collect();
        });
    }

    // Evict the oldest consumed events that exceed the limit of the job or of its tenant.
    let tenant = cx.state.job(job).tenant;
    cx.spend_on_reads(event_queues_of(cx, tenant).count());
    let all: u64 = event_queues_of(cx, tenant).map(|(_, queue)| queue.next - queue.first).sum();
    let surplus = all.saturating_sub(RETAINED_PER_TENANT).min(numbers.end - numbers.start);

    let evicted = update_event_queue(cx, job, |queue| {
        let first =
            (queue.first + surplus).max(numbers.end.saturating_sub(CONSUMED_RETAINED)).min(numbers.end);
        queue.first_waiting = numbers.end;
        std::mem::replace(&mut queue.first, first)..first
    });
    delete_events(cx, job, evicted);
}

fn delete_events(cx: &mut Change<'_>, job: JobHandle, numbers: Range<u64>) {
    for number in numbers {
        tables::trigger_events::remove(cx.state, &(job, number));
    }
}

fn validate_event(id: &str, data: &str) -> Result<(), String> {
    for (what, text, max) in
        [("id", id, TRIGGER_EVENT_ID_BYTES_MAX), ("data", data, TRIGGER_EVENT_DATA_BYTES_MAX)]
    {
        if text.is_empty() || text.len() > max || text.contains(char::is_control) {
            return Err(format!("event {what} must be a single line of 1 to {max} bytes"));
        }
    }
    Ok(())
}
