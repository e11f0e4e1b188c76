//! `Emit`: queues external events and creates the runs that they trigger.
//!
//! An arrival is in the log before it is answered, and the entry that makes a run marks its arrivals as taken. So each
//! one is in exactly one run (`docs/adr/0046`).

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{Emit, Submit};
use berth_types::id::{JobHandle, RunHandle, RunId, TenantHandle};
use berth_types::job_spec::{EVENTS_PARAM, JobSpec, LISTER_ENDING};
use berth_types::model::{
    ARRIVAL_DATA_BYTES_MAX, ARRIVAL_ID_BYTES_MAX, Arrival, Chore, Inbox, RunCause, RunState, Timer,
};
use berth_types::time::{Millis, Timestamp};

use crate::apply::Change;
use crate::apply::run::{NewRun, run_id};

/// The jobs of a tenant may have as many waiting arrivals as this number of full inboxes. So one stopped job shuts out no other.
const FULL_INBOXES_MAX: u64 = 3;
/// So many arrivals that runs have taken are remembered for a job, unless its tenant has too many.
const TAKEN_KEPT: u64 = 10_000;
const OF_TENANT_KEPT: u64 = 200_000;
/// So many characters of their data are kept.
const DATA_KEPT: usize = 200;
/// The most files that are remembered for a job. A lister reports those that are gone long before.
const LISTED_MAX: usize = 20_000;

impl Change<'_> {
    pub(in crate::apply) fn emit_arrival(
        &mut self,
        Emit { tenant, name, id, data }: Emit,
    ) -> Result<Reply, Refusal> {
        let owner = self.state.known_tenant(&tenant)?;
        let data = if data.is_empty() { id.clone() } else { data };
        check_texts(&id, &data).map_err(Refusal::Invalid)?;
        let names_of = |job| self.state.events_of(job).into_iter().flat_map(|events| &events.names);
        let inboxes: Vec<JobHandle> = self.inboxes_of(owner).map(|(job, _)| job).collect();
        let waiting = inboxes.iter().copied().filter(|job| names_of(*job).any(|known| *known == name));
        let is_new =
            |job: &JobHandle| !self.state.index.links.arrivals.contains(&(*job, name.clone(), id.clone()));
        let (new, repeated): (Vec<JobHandle>, Vec<JobHandle>) = waiting.partition(is_new);
        if new.is_empty() && repeated.is_empty() {
            let known: BTreeSet<&str> =
                inboxes.iter().flat_map(|job| names_of(*job)).map(String::as_str).collect();
            let way_out = match known.is_empty() {
                true => format!("give a job `events: {{ names: [{name}] }}`"),
                false => {
                    format!("its jobs wait for {}", Vec::from_iter(known.into_iter().take(20)).join(", "))
                }
            };
            return Err(Refusal::Invalid(format!(
                "no job of tenant `{tenant}` waits for the event `{name}`; {way_out}"
            )));
        }
        if let Some(full) = new.iter().find(|job| self.room_in_inbox(**job) == 0) {
            let what = format!("events that wait for job `{}`", self.state.job(*full).name);
            return Err(Refusal::Full { what, limit: self.state.ceilings.arrivals });
        }
        if new.len() as u64 > self.room_for_arrivals(owner) {
            let what = "events that wait for the jobs of a tenant".into();
            return Err(Refusal::Full { what, limit: FULL_INBOXES_MAX * self.state.ceilings.arrivals });
        }
        for &job in &new {
            self.add_arrival(job, &name, &id, &data);
        }
        let names =
            |jobs: Vec<JobHandle>| jobs.into_iter().map(|job| self.state.job(job).name.clone()).collect();
        Ok(Reply::Emitted { jobs: names(new), repeated: names(repeated) })
    }

    /// Makes arrivals of what a lister has found. It finds those again for which there is no room.
    pub(in crate::apply) fn take_listing(&mut self, run: RunHandle) {
        let run = self.state.run(run);
        let Some(job) = self.state.owner_of_lister(run.job) else { return };
        let Some(outputs) = self.state.outputs_of(self.state.step(run.step(0))).next().cloned() else {
            return;
        };
        let hash = |text: &str| u64::from_str_radix(text, 16).ok();
        let mut listed: BTreeSet<u64> = self.state.files_known_to(run.job).iter().copied().collect();
        for gone in outputs.values("gone").iter().filter_map(|text| hash(text)) {
            listed.remove(&gone);
        }
        let mut room = self.room_for_arrivals(self.state.job(job).tenant).min(self.room_in_inbox(job));
        for (id, uri) in outputs.values("file").iter().filter_map(|line| line.split_once(' ')) {
            let fits = room > 0 && listed.len() < LISTED_MAX && check_texts(id, uri).is_ok();
            if fits && hash(id).is_some_and(|hash| listed.insert(hash)) {
                self.add_arrival(job, "", id, uri);
                room -= 1;
            }
        }
        self.state.tables.listed.insert(job, Arc::new(listed.into_iter().collect()));
    }

    pub(in crate::apply) fn look_at_inbox(&mut self, job: JobHandle) {
        if self.state.inbox(job).is_some_and(|inbox| !inbox.waiting().is_empty()) {
            self.add_chore(Chore::Inbox(job));
        }
    }

    /// Makes one run, and comes back for the next.
    pub(in crate::apply) fn start_for_arrivals(&mut self, job: JobHandle) {
        let Some(batch) = self.state.next_batch(job).filter(|_| self.state.hold_of_inbox(job).is_none())
        else {
            return;
        };
        // After a restore, the traces say first which runs there have been.
        if self.state.stands_still() || self.check_room_for_run().is_err() {
            return self.set_due(job, Some(self.now + Millis::from_secs(1)));
        }
        // The instants of arrivals all differ, so they can be a little ahead.
        if batch.due > self.now.max(self.state.tables.header.data_time) {
            return self.set_due(job, Some(batch.due));
        }
        self.set_due(job, None);
        let arrivals = || self.state.arrivals(job, batch.numbers.clone());
        let cause = RunCause::Arrivals { at: arrivals().next().expect("a batch is not empty").at };
        let nominal = batch.window_end.unwrap_or(self.now);
        let id = run_id(self.state, job, cause, nominal);
        // A restored cluster may have adopted this run. It has not had what came after the backup.
        let until = self
            .state
            .restore()
            .filter(|_| self.state.knows_run(id))
            .map_or(Timestamp::FAR, |restore| restore.as_of);
        let later = arrivals().skip(1).filter(|arrival| arrival.at > until).count() as u64;
        let lines: Vec<&str> = arrivals().map(|arrival| arrival.data.as_str()).collect();
        let params = [(EVENTS_PARAM.to_owned(), lines.join("\n"))].into();
        self.make_run(job, NewRun { params, ..NewRun::by_itself(cause, nominal) }, RunState::Active);
        self.mark_taken(job, batch.numbers.start..batch.numbers.end - later, id);
        self.look_at_inbox(job);
    }

    pub(in crate::apply) fn check_is_no_lister(&self, spec: &JobSpec) -> Result<(), Refusal> {
        let Some(owner) = spec.name.strip_suffix(LISTER_ENDING) else { return Ok(()) };
        match self
            .job_to_change(&spec.tenant, &spec.name)
            .ok()
            .and_then(|job| self.state.owner_of_lister(job))
        {
            Some(_) => Err(Refusal::Invalid(format!(
                "`{}` lists the files of job `{owner}`; change that job",
                spec.name
            ))),
            None => Ok(()),
        }
    }

    /// Gives a job the inbox and the lister that its new spec needs. A refusal comes late, and only for a spec with `events`.
    pub(in crate::apply) fn keep_inbox(&mut self, spec: &JobSpec) -> Result<(), Refusal> {
        let job = self.job_to_change(&spec.tenant, &spec.name)?;
        let (inbox, tenant) = (self.state.inbox(job), self.state.job(job).tenant);
        match (&spec.events, inbox) {
            (None, None) => return Ok(()),
            (None, Some(_)) => self.remove_inbox(job),
            (Some(_), None) => drop(self.state.tables.inboxes.insert((tenant, job), Inbox::default())),
            (Some(_), Some(_)) => self.look_at_inbox(job),
        }
        let Some(lister) = spec.lister() else {
            self.remove_lister(job);
            return Ok(());
        };
        match self.state.job_named(tenant, &lister.name) {
            Some(other) if self.state.lister_of(job).is_none() => {
                let name = &self.state.job(other).name;
                return Err(Refusal::Invalid(format!(
                    "`events.files` needs the name `{name}`, and another job has it"
                )));
            }
            // Its run would go on looking at the old place.
            Some(old) if self.state.spec_of(old) != lister => self.disable_job(old),
            Some(_) | None => {}
        }
        let (tenant, job) = (lister.tenant.clone(), lister.name.clone());
        self.register_and_start(Submit { tenant, job, spec: Some(Arc::new(lister)), ..Submit::default() })
            .map(drop)
    }

    pub(in crate::apply) fn remove_lister(&mut self, job: JobHandle) {
        if let Some(lister) = self.state.lister_of(job) {
            self.disable_job(lister);
            self.remove_job(lister);
        }
    }

    pub(in crate::apply) fn remove_inbox(&mut self, job: JobHandle) {
        let Some(inbox) = self.state.inbox(job) else { return };
        self.set_due(job, None);
        self.forget_arrivals(job, inbox.first..inbox.next);
        self.state.tables.listed.remove(&job);
        self.state.tables.inboxes.remove(&(self.state.job(job).tenant, job));
    }

    fn inboxes_of(&self, tenant: TenantHandle) -> impl Iterator<Item = (JobHandle, &Inbox)> {
        let from = self.state.tables.inboxes.range((tenant, JobHandle(0))..);
        from.take_while(move |(key, _)| key.0 == tenant).map(|(key, inbox)| (key.1, inbox))
    }

    fn room_in_inbox(&self, job: JobHandle) -> u64 {
        self.state
            .inbox(job)
            .map_or(0, |inbox| self.state.ceilings.arrivals.saturating_sub(inbox.next - inbox.first_waiting))
    }

    fn room_for_arrivals(&self, tenant: TenantHandle) -> u64 {
        (FULL_INBOXES_MAX * self.state.ceilings.arrivals)
            .saturating_sub(self.inboxes_of(tenant).map(|(_, inbox)| inbox.next - inbox.first_waiting).sum())
    }

    fn change_inbox<T>(&mut self, job: JobHandle, change: impl FnOnce(&mut Inbox) -> T) -> T {
        self.state
            .tables
            .inboxes
            .update(&(self.state.job(job).tenant, job), change)
            .expect("the job has an inbox")
    }

    fn set_due(&mut self, job: JobHandle, due: Option<Timestamp>) {
        if let Some(before) = self.change_inbox(job, |inbox| std::mem::replace(&mut inbox.due, due)) {
            self.disarm(before, Timer::Inbox(job));
        }
        if let Some(due) = due {
            self.arm(due, Timer::Inbox(job));
        }
    }

    fn add_arrival(&mut self, job: JobHandle, name: &str, id: &str, data: &str) {
        let number = self.change_inbox(job, |inbox| {
            inbox.next += 1;
            inbox.next - 1
        });
        let (name, id, at) = (name.to_owned(), id.to_owned(), self.unique_instant());
        // `listed` knows the files, and one that was gone can come again.
        self.state.index.links.arrivals.extend((!name.is_empty()).then(|| (job, name.clone(), id.clone())));
        self.state
            .tables
            .arrivals
            .insert((job, number), Arrival { name, id, data: data.to_owned(), at, run: None });
        self.look_at_inbox(job);
    }

    fn mark_taken(&mut self, job: JobHandle, numbers: Range<u64>, run: RunId) {
        for number in numbers.clone() {
            self.spend();
            self.state.tables.arrivals.update(&(job, number), |arrival| {
                (arrival.run, arrival.data) = (Some(run), arrival.data.chars().take(DATA_KEPT).collect());
            });
        }
        let all: u64 =
            self.inboxes_of(self.state.job(job).tenant).map(|(_, inbox)| inbox.next - inbox.first).sum();
        let surplus = all.saturating_sub(OF_TENANT_KEPT).min(numbers.end - numbers.start);
        let forgotten = self.change_inbox(job, |inbox| {
            let first = (inbox.first + surplus).max(numbers.end.saturating_sub(TAKEN_KEPT)).min(numbers.end);
            inbox.first_waiting = numbers.end;
            std::mem::replace(&mut inbox.first, first)..first
        });
        self.forget_arrivals(job, forgotten);
    }

    fn forget_arrivals(&mut self, job: JobHandle, numbers: Range<u64>) {
        for number in numbers {
            if let Some(Arrival { name, id, .. }) = self.state.tables.arrivals.remove(&(job, number)) {
                self.state.index.links.arrivals.remove(&(job, name, id));
            }
        }
    }
}

fn check_texts(id: &str, data: &str) -> Result<(), String> {
    for (what, text, most) in [("id", id, ARRIVAL_ID_BYTES_MAX), ("data", data, ARRIVAL_DATA_BYTES_MAX)] {
        if text.is_empty() || text.len() > most || text.contains(char::is_control) {
            return Err(format!("the {what} of an event is one line of 1 to {most} bytes"));
        }
    }
    Ok(())
}
