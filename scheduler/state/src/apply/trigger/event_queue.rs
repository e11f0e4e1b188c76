//! The `Emit` command: queues external events and creates the runs that they trigger.
//!
//! An event is committed to the log before it is acknowledged, and the Raft log entry that creates a run also
//! marks its events as consumed. Each event is therefore delivered to exactly one run (`docs/adr/0046`).

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Emit, Submit};
use berth_types::id::{JobHandle, RunHandle, RunId, TenantHandle};
use berth_types::job_spec::{EVENTS_PARAM, JobSpec};
use berth_types::model::{
    EventQueue, Outputs, RunCause, TRIGGER_EVENT_DATA_BYTES_MAX, TRIGGER_EVENT_ID_BYTES_MAX, Timer,
    TriggerEvent, WorkItem,
};
use berth_types::time::{Millis, Timestamp};

use crate::apply::Change;
use crate::apply::run::{RunRequest, run_id};
use crate::shares::{Memory, SharedResource, checkpoint_memory};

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

impl Change<'_> {
    pub(in crate::apply) fn emit_trigger_event(
        &mut self,
        Emit { tenant, name, id, data }: Emit,
    ) -> Result<Reply, Rejection> {
        let owner = self.state.resolve_tenant(&tenant)?;
        let data = if data.is_empty() { id.clone() } else { data };
        validate_event(&id, &data).map_err(Rejection::Invalid)?;
        let names_of = |job| self.state.events_of(job).into_iter().flat_map(|events| &events.names);
        let queues: Vec<JobHandle> = self.event_queues_of(owner).map(|(job, _)| job).collect();
        let waiting = queues.iter().copied().filter(|job| names_of(*job).any(|known| *known == name));
        let is_new = |job: &JobHandle| {
            !self.state.index.links.trigger_events.contains(&(*job, name.clone(), id.clone()))
        };
        let (new, repeated): (Vec<JobHandle>, Vec<JobHandle>) = waiting.partition(is_new);
        if new.is_empty() && repeated.is_empty() {
            let known: BTreeSet<&str> =
                queues.iter().flat_map(|job| names_of(*job)).map(String::as_str).collect();
            let hint = if known.is_empty() {
                format!("add `events: {{ names: [{name}] }}` to a job")
            } else {
                format!(
                    "the tenant's jobs subscribe to {}",
                    Vec::from_iter(known.into_iter().take(20)).join(", ")
                )
            };
            return Err(Rejection::Invalid(format!(
                "no job in tenant `{tenant}` subscribes to event `{name}`; {hint}"
            )));
        }
        if let Some(full) = new.iter().find(|job| self.queue_capacity_left(**job) == 0) {
            let what = format!("pending events for job `{}`", self.state.job(*full).name);
            return Err(Rejection::Full { what, limit: self.state.limits.trigger_events });
        }
        if new.len() as u64 > self.tenant_capacity_left(owner) {
            let what = "pending events per tenant".into();
            return Err(Rejection::Full {
                what,
                limit: FULL_QUEUES_PER_TENANT * self.state.limits.trigger_events,
            });
        }
        let bytes = new.len() as u64 * (name.len() + id.len() + data.len()) as u64;
        self.state.check_share(owner, SharedResource::Memory, bytes)?;
        for &job in &new {
            self.add_trigger_event(job, &name, &id, &data);
        }
        let names =
            |jobs: Vec<JobHandle>| jobs.into_iter().map(|job| self.state.job(job).name.clone()).collect();
        Ok(Reply::Emitted { jobs: names(new), duplicates: names(repeated) })
    }

    /// Enqueues the events that a finished run found, if it belongs to a poller. Events that do not fit in the
    /// queue are found again by the next poll.
    pub(in crate::apply) fn enqueue_polled_events(&mut self, run: RunHandle) {
        let run = self.state.run(run);
        let Some(job) = self.state.owner_of_poller(run.job) else { return };
        let Some(outputs) = self.state.outputs_of(self.state.step(run.step(0))).next().cloned() else {
            return;
        };
        let capacity =
            self.tenant_capacity_left(self.state.job(job).tenant).min(self.queue_capacity_left(job));
        let (poller, is_current) = (run.job, run.spec == self.state.job(run.job).spec);
        self.spend_on_reads(self.event_queues_of(self.state.job(job).tenant).count());
        match self.state.events_of(job).and_then(|events| events.queue.as_ref()) {
            None => self.enqueue_files(job, poller, &outputs, capacity),
            // A run of an earlier version may have polled another queue.
            Some(_) if !is_current => {}
            Some(queue) => self.enqueue_messages(job, &queue.location.to_string(), &outputs, capacity),
        }
    }

    /// Accepts all of a poll's messages together with its checkpoint, or nothing. The next poll acknowledges
    /// what the checkpoint covers, so a message leaves its queue only after its event is in the log (ADR 98).
    fn enqueue_messages(&mut self, job: JobHandle, queue: &str, outputs: &Outputs, capacity: u64) {
        let [checkpoint] = outputs.values("checkpoint") else { return };
        let messages = outputs.values("message").iter().filter_map(|line| line.split_once(' '));
        let mut new: Vec<(&str, &str)> = messages.collect();
        self.spend_on_reads(new.len());
        let known = &self.state.index.links.trigger_events;
        let mut ids = BTreeSet::new();
        new.retain(|(id, _)| ids.insert(*id) && !known.contains(&(job, queue.to_owned(), (*id).to_owned())));
        if new.len() as u64 > capacity || new.iter().any(|(id, data)| validate_event(id, data).is_err()) {
            return;
        }
        let previous = self.state.tables.poller_checkpoints.get(&job).map_or(0, |previous| previous.len());
        let events: usize = new.iter().map(|(id, data)| queue.len() + id.len() + data.len()).sum();
        let growth = (events + checkpoint.len()).saturating_sub(previous) as u64;
        if self.state.check_share(self.state.job(job).tenant, SharedResource::Memory, growth).is_err() {
            return;
        }
        for (id, data) in new {
            self.add_trigger_event(job, queue, id, data);
        }
        self.remove_poller_checkpoint(job);
        self.state.index.charge(self.state.job(job).tenant, checkpoint_memory(checkpoint));
        self.state.tables.poller_checkpoints.insert(job, Arc::new(checkpoint.clone()));
    }

    fn remove_poller_checkpoint(&mut self, job: JobHandle) {
        if let Some(bytes) = self.state.tables.poller_checkpoints.get(&job).map(|old| checkpoint_memory(old))
        {
            self.state.index.refund(self.state.job(job).tenant, bytes);
            self.state.tables.poller_checkpoints.remove(&job);
        }
    }

    fn enqueue_files(&mut self, job: JobHandle, poller: JobHandle, outputs: &Outputs, mut capacity: u64) {
        let hash = |text: &str| u64::from_str_radix(text, 16).ok();
        let mut listed: BTreeSet<u64> = self.state.known_files(poller).iter().copied().collect();
        for gone in outputs.values("gone").iter().filter_map(|text| hash(text)) {
            listed.remove(&gone);
        }
        for (id, uri) in outputs.values("file").iter().filter_map(|line| line.split_once(' ')) {
            let fits = capacity > 0 && listed.len() < KNOWN_FILES_MAX && validate_event(id, uri).is_ok();
            if fits && hash(id).is_some_and(|hash| listed.insert(hash)) {
                self.add_trigger_event(job, "", id, uri);
                capacity -= 1;
            }
        }
        self.spend_on_reads(listed.len());
        self.state.tables.known_files.insert(job, Arc::new(listed.into_iter().collect()));
    }

    pub(in crate::apply) fn recheck_event_queue(&mut self, job: JobHandle) {
        if self.state.event_queue(job).is_some_and(|queue| !queue.waiting().is_empty()) {
            self.enqueue_work(WorkItem::EventQueue(job));
        }
    }

    /// Starts at most one run for the job's pending events, and enqueues a work item for the next batch.
    pub(in crate::apply) fn start_event_run(&mut self, job: JobHandle) {
        self.spend_on_reads(self.state.event_queue(job).map_or(0, |_| self.state.busy_cost(job)));
        let Some(batch) =
            self.state.next_batch(job).filter(|_| self.state.event_queue_blocker(job).is_none())
        else {
            return;
        };
        // After a restore, wait until the attempts reported by agents show which runs already exist.
        if self.state.is_frozen() || self.state.check_room_for_run_of(job).is_err() {
            return self.set_due(job, Some(self.now + Millis::from_secs(1)));
        }
        if batch.due > self.now {
            return self.set_due(job, Some(batch.due));
        }
        self.set_due(job, None);
        let first =
            self.state.trigger_events(job, batch.numbers.clone()).next().expect("a batch is not empty");
        let request = self.dated_request(job, RunCause::TriggerEvents { at: first.at }, batch.window_end);
        let id = run_id(self.state, job, request.cause, request.logical_date);
        let events = || self.state.trigger_events(job, batch.numbers.clone());
        // A restored cluster may already have recovered this run from an agent. In that case, the run did not
        // receive the events that arrived after the backup.
        let until = self
            .state
            .restore()
            .filter(|_| self.state.has_run(id))
            .map_or(Timestamp::MAX, |restore| restore.as_of);
        let later = events().skip(1).filter(|event| event.received > until).count() as u64;
        let lines: Vec<&str> = events().map(|event| event.data.as_str()).collect();
        let params = [(EVENTS_PARAM.to_owned(), lines.join("\n"))].into();
        self.request_run(job, RunRequest { params, ..request });
        self.mark_consumed(job, batch.numbers.start..batch.numbers.end - later, id);
        self.recheck_event_queue(job);
    }

    pub(in crate::apply) fn check_not_poller(&self, spec: &JobSpec) -> Result<(), Rejection> {
        match self.resolve_job(&spec.tenant, &spec.name).ok().and_then(|job| self.state.owner_of_poller(job))
        {
            Some(owner) => Err(Rejection::Invalid(format!(
                "`{}` is the poller of job `{}`; modify that job instead",
                spec.name,
                self.state.job(owner).name
            ))),
            None => Ok(()),
        }
    }

    /// Creates or removes a job's event queue and poller to match its new spec. If the spec has
    /// `events`, this can fail after modifying the state, so the caller must roll back.
    pub(in crate::apply) fn sync_event_queue(&mut self, spec: &JobSpec) -> Result<(), Rejection> {
        let job = self.resolve_job(&spec.tenant, &spec.name)?;
        let (queue, tenant) = (self.state.event_queue(job), self.state.job(job).tenant);
        match (spec.events.as_ref().filter(|_| !spec.is_template()), queue) {
            (None, None) => return Ok(()),
            (None, Some(_)) => self.remove_event_queue(job),
            (Some(_), None) => {
                self.state.tables.event_queues.insert((tenant, job), EventQueue::default());
            }
            (Some(_), Some(_)) => self.recheck_event_queue(job),
        }
        let Some(poller) = spec.poller() else {
            self.remove_poller(job);
            return Ok(());
        };
        if self.state.poller_of(job).is_some_and(|old| self.state.job(old).name != poller.name) {
            self.remove_poller(job);
        }
        match self.state.job_named(tenant, &poller.name) {
            Some(other) if self.state.poller_of(job).is_none() => {
                let name = &self.state.job(other).name;
                return Err(Rejection::Invalid(format!(
                    "`events` requires the job name `{name}`, which is already in use"
                )));
            }
            // Stop the old poller, whose run would keep polling the previous location.
            Some(old) if self.state.spec_of(old) != poller => self.disable_job(old),
            Some(_) | None => {}
        }
        // The poller of a stopped job is registered when the job is resumed.
        if !self.state.job(job).enabled {
            return Ok(());
        }
        let (tenant, job) = (poller.tenant.clone(), poller.name.clone());
        self.register_and_start(Submit { tenant, job, spec: Some(Arc::new(poller)), ..Submit::default() })
            .map(drop)
    }

    pub(in crate::apply) fn remove_poller(&mut self, job: JobHandle) {
        if let Some(poller) = self.state.poller_of(job) {
            self.disable_job(poller);
            self.remove_job(poller);
            self.remove_poller_checkpoint(job);
        }
    }

    pub(in crate::apply) fn remove_event_queue(&mut self, job: JobHandle) {
        let Some(queue) = self.state.event_queue(job) else { return };
        self.set_due(job, None);
        self.delete_events(job, queue.first..queue.next);
        self.state.tables.known_files.remove(&job);
        self.remove_poller_checkpoint(job);
        self.state.tables.event_queues.remove(&(self.state.job(job).tenant, job));
    }

    fn event_queues_of(&self, tenant: TenantHandle) -> impl Iterator<Item = (JobHandle, &EventQueue)> {
        let from = self.state.tables.event_queues.range((tenant, JobHandle(0))..);
        from.take_while(move |(key, _)| key.0 == tenant).map(|(key, queue)| (key.1, queue))
    }

    fn queue_capacity_left(&self, job: JobHandle) -> u64 {
        self.state.event_queue(job).map_or(0, |queue| {
            self.state.limits.trigger_events.saturating_sub(queue.next - queue.first_waiting)
        })
    }

    fn tenant_capacity_left(&self, tenant: TenantHandle) -> u64 {
        (FULL_QUEUES_PER_TENANT * self.state.limits.trigger_events).saturating_sub(
            self.event_queues_of(tenant).map(|(_, queue)| queue.next - queue.first_waiting).sum(),
        )
    }

    fn update_event_queue<T>(&mut self, job: JobHandle, change: impl FnOnce(&mut EventQueue) -> T) -> T {
        self.state
            .tables
            .event_queues
            .update(&(self.state.job(job).tenant, job), change)
            .expect("the job has an event queue")
    }

    fn set_due(&mut self, job: JobHandle, due: Option<Timestamp>) {
        if let Some(before) = self.update_event_queue(job, |queue| std::mem::replace(&mut queue.due, due)) {
            self.disarm(before, Timer::EventQueue(job));
        }
        if let Some(due) = due {
            self.arm(due, Timer::EventQueue(job));
        }
    }

    fn add_trigger_event(&mut self, job: JobHandle, name: &str, id: &str, data: &str) {
        let number = self.update_event_queue(job, |queue| {
            queue.next += 1;
            queue.next - 1
        });
        let (name, id, at) = (name.to_owned(), id.to_owned(), self.unique_timestamp());
        // Do not index file events for deduplication, because a deleted file may reappear. The table of known
        // files deduplicates them instead.
        self.state
            .index
            .links
            .trigger_events
            .extend((!name.is_empty()).then(|| (job, name.clone(), id.clone())));
        let tenant = self.state.job(job).tenant;
        let event = TriggerEvent { name, id, data: data.to_owned(), at, received: self.now, run: None };
        self.state.index.charge(tenant, event.memory());
        self.state.tables.trigger_events.insert((job, number), event);
        self.recheck_event_queue(job);
    }

    fn mark_consumed(&mut self, job: JobHandle, numbers: Range<u64>, run: RunId) {
        let tenant = self.state.job(job).tenant;
        for number in numbers.clone() {
            self.try_spend();
            self.state.tables.trigger_events.update(&(job, number), |event| {
                let before = event.memory();
                (event.run, event.data) = (Some(run), event.data.chars().take(DATA_CHARS_RETAINED).collect());
                self.state.index.refund(tenant, before - event.memory());
            });
        }
        let tenant = self.state.job(job).tenant;
        self.spend_on_reads(self.event_queues_of(tenant).count());
        let all: u64 = self.event_queues_of(tenant).map(|(_, queue)| queue.next - queue.first).sum();
        let surplus = all.saturating_sub(RETAINED_PER_TENANT).min(numbers.end - numbers.start);
        let evicted = self.update_event_queue(job, |queue| {
            let first =
                (queue.first + surplus).max(numbers.end.saturating_sub(CONSUMED_RETAINED)).min(numbers.end);
            queue.first_waiting = numbers.end;
            std::mem::replace(&mut queue.first, first)..first
        });
        self.delete_events(job, evicted);
    }

    fn delete_events(&mut self, job: JobHandle, numbers: Range<u64>) {
        let tenant = self.state.job(job).tenant;
        for number in numbers {
            if let Some(event) = self.state.tables.trigger_events.remove(&(job, number)) {
                self.state.index.refund(tenant, event.memory());
                self.state.index.links.trigger_events.remove(&(job, event.name, event.id));
            }
        }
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
