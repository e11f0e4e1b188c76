//! `Place` and `Reserve`: validates the planner's decisions, then creates attempts, reserves capacity or preempts. Also
//! enforces gang timeouts.

use std::collections::BTreeMap;

use berth_types::command::event::Event;
use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{Placement, Reserve};
use berth_types::id::{AttemptHandle, NodeHandle, StepHandle, TaskHandle, TenantHandle};
use berth_types::job_spec::GANG_MAX;
use berth_types::model::{
    Attempt, AttemptState, Files, Node, Preemption, PreemptionCause, RequestClass, ReservationKind, Run,
    RunState, Step, StepState, TaskState, Timer,
};
use berth_types::reason::EndReason;

use super::End;
use crate::apply::Change;
use crate::quota::Quota;
use crate::{Ledger, assignment, metering};

impl Change<'_> {
    /// Applies the placements one by one. A refused placement does not affect the others, except those of its gang.
    pub(in crate::apply) fn place_all(&mut self, placements: &[Placement]) -> Reply {
        let mut refused = Vec::new();
        let mut grants: BTreeMap<TenantHandle, u64> = BTreeMap::new();
        let mut rest = placements;
        let mut at = 0;
        while let Some(first) = rest.first() {
            let step = self.state.step_of(first.task).map(|step| self.state.step(step));
            let size = step.map_or(1, |step| self.state.placed_together(step));
            let tasks = step.map(|step| step.task(0)..step.task(step.size));
            let is_of_step =
                |other: &&Placement| tasks.as_ref().is_some_and(|tasks| tasks.contains(&other.task));
            let count =
                (1..=size).zip(rest.iter().take_while(is_of_step)).last().map_or(1, |(count, _)| count);
            let (together, later) = rest.split_at(count as usize);
            match self.place_together(together, size) {
                Ok(tenant) => *grants.entry(tenant).or_default() += u64::from(count),
                Err(refusal) => refused.extend((at..at + count).map(|at| (at, refusal.clone()))),
            }
            (rest, at) = (later, at + count);
        }
        // One update for each tenant: the record is large, and there may be thousands of placements.
        for (tenant, granted) in grants {
            self.state.tables.tenants.update(&tenant, |tenant| tenant.grants += granted);
        }
        Reply::Placed { refused }
    }

    /// Applies placements of one step, of which `size` tasks must be placed at once. Returns their tenant.
    fn place_together(&mut self, placements: &[Placement], size: u32) -> Result<TenantHandle, Refusal> {
        match placements {
            [only] if size <= 1 => self.place(only),
            [first, others @ ..] if placements.len() == size as usize => self.all_or_nothing(|change| {
                others.iter().try_fold(change.place(first)?, |_, other| change.place(other))
            }),
            _ => Err(Refusal::DoesNotFit("other tasks of its gang have no place".to_owned())),
        }
    }

    /// Makes an attempt for one placement. Returns the tenant of the task.
    fn place(&mut self, placement: &Placement) -> Result<TenantHandle, Refusal> {
        let handle = placement.task;
        let step_handle = self.state.step_of(handle).ok_or(Refusal::NotReady)?;
        let step = self.state.step(step_handle);
        let run = self.state.run(step.run);
        self.check_ready(placement, step, run)?;
        let (spec, place) = (self.state.spec_record(run.spec), usize::from(step.position));
        let class = self.state.class(spec.classes[place]);
        let may_lack_values = spec.spec.tasks[place].uses_outputs()
            || !spec.spec.params.is_empty()
            || spec.spec.upload.is_some();
        self.check_node(placement, class, step)?;
        if step.avoids().is_some_and(|nodes| nodes.contains(&placement.node)) {
            return Err(Refusal::DoesNotFit("it lacks the program or the image".to_owned()));
        }
        let is_of_step = |attempt| self.state.task(self.state.attempt(attempt).task).step == step_handle;
        if spec.spec.tasks[place].one_per_node && self.state.index.attempts_on(placement.node).any(is_of_step)
        {
            return Err(Refusal::DoesNotFit("it runs another task of the array".to_owned()));
        }
        let tenant = self.state.job(run.job).tenant;
        if let Some(excess) = Quota::of(self.state, tenant).excess(&class.resources, 1) {
            let (tenant, resource) = (excess.tenant.to_owned(), excess.resource.to_owned());
            return Err(Refusal::OverLimit { tenant, resource });
        }

        let volumes = spec.spec.tasks[place].volumes.iter().map(|volume| volume.name.clone());
        let new_volumes: Vec<String> =
            volumes.filter(|name| self.state.volume(tenant, name).is_none()).collect();
        let attempt = self.take_attempt_handle();
        self.make_volumes(tenant, new_volumes, attempt, placement.node);
        self.make_attempt(attempt, step_handle, handle, placement.node);
        self.use_reservation(step_handle, placement.node);
        if may_lack_values {
            self.end_if_not_orderable(attempt);
        }
        Ok(tenant)
    }

    pub(in crate::apply) fn take_attempt_handle(&mut self) -> AttemptHandle {
        let next = &mut self.state.tables.header.next.attempt;
        AttemptHandle(std::mem::replace(next, *next + 1))
    }

    /// Gives a task that is ready an attempt on a node.
    pub(in crate::apply) fn make_attempt(
        &mut self,
        attempt: AttemptHandle,
        step: StepHandle,
        task: TaskHandle,
        node: NodeHandle,
    ) {
        let record = self.state.step(step);
        let (run_handle, run) = (record.run, self.state.run(record.run));
        let (class, tenant) = (self.state.step_class(record), self.state.job(run.job).tenant);
        if run.files.is_none() && self.state.class(class).uses_run_dir {
            let files = files_on(node, self.state.node(node));
            self.state.tables.runs.update(run_handle, |run| run.files = Some(files));
            let run = self.state.tables.runs.get(run_handle).expect("a step's run exists");
            self.state.index.bind_run(run_handle, run);
        }
        let (number, previous) = self.enter_attempt(step, task, attempt);
        let record = Attempt {
            task,
            number,
            node,
            class,
            stop_after_s: self.state.tables.header.stop_after_s,
            previous: previous.into(),
            placed: self.now,
            started: None,
            state: AttemptState::Starting,
        };
        self.state.index.reserve(&self.state.tables, attempt, &record, tenant);
        self.state.tables.attempts.insert(attempt, record);
        self.emit(Event::AttemptPlaced { attempt, node });
    }

    /// Ends an attempt if its spec names outputs that earlier tasks did not write, or parameters without a value, or if its folder is gone. No launch can be made for it.
    fn end_if_not_orderable(&mut self, attempt: AttemptHandle) {
        if let Err(cause) = assignment::resolve(self.state, attempt, assignment::day_in_utc) {
            let reason = EndReason::StartFailed(cause.to_string().into());
            self.attempt_ended(attempt, End { at: self.now, ..End::of(reason) });
        }
    }

    fn check_ready(&self, placement: &Placement, step: &Step, run: &Run) -> Result<(), Refusal> {
        let waits = match self.state.tables.tasks.get(placement.task) {
            Some(task) => task.state == TaskState::Ready,
            None => step.opened < step.size && step.task(step.opened) == placement.task,
        };
        // Tasks that were never placed have no record that could tell that they are over.
        let open = step.state == StepState::Open && run.state == RunState::Active && !self.is_over_time(step);
        if open && waits { Ok(()) } else { Err(Refusal::NotReady) }
    }

    fn check_node(&self, placement: &Placement, class: &RequestClass, step: &Step) -> Result<(), Refusal> {
        let unknown = || Refusal::UnknownNode(placement.node.to_string());
        let node = self.state.tables.nodes.get(placement.node).ok_or_else(unknown)?;
        if node.epoch != placement.epoch {
            return Err(Refusal::StaleEpoch);
        }
        if let Some(why) = node.closed() {
            return Err(Refusal::NodeClosed(why.to_owned()));
        }
        if !node.facts.executors.get(&class.executor).is_some_and(|offer| offer.ready) {
            return Err(Refusal::DoesNotFit(format!("it lacks the executor {}", class.executor.word())));
        }
        if let Some(constraint) = class.unmet_by(node) {
            return Err(Refusal::DoesNotFit(format!("it does not meet `{constraint}`")));
        }
        if let Some(tie) = self.state.ties(step).iter().find(|tie| !tie.reaches(placement.node, node)) {
            return Err(Refusal::DoesNotFit(format!("another node has its {}", tie.words())));
        }
        let used = self.state.index.used_on(placement.node);
        match used.first_over(&class.resources, &node.capacity) {
            Some(resource) => {
                Err(Refusal::DoesNotFit(format!("not enough {}", self.state.resource_name(resource))))
            }
            None => Ok(()),
        }
    }
}

fn files_on(handle: NodeHandle, node: &Node) -> Files {
    match &node.facts.shared {
        Some(name) => Files::Shared(name.clone()),
        None => Files::Node(handle),
    }
}

impl Change<'_> {
    /// Leaves out each change that the state has overtaken. The leader's next review decides about its step again.
    pub(in crate::apply) fn reserve_all(&mut self, changes: Vec<Reserve>) -> Reply {
        let mut ledger = self.state.ledger_after_stops();
        for Reserve { step, reservation, victims } in changes {
            let Some((mut reservation, key)) = reservation.zip(self.state.queue_key(step)) else {
                self.state.tables.reservations.remove(&step);
                continue;
            };
            let Some(after) = self.ledger_without(&ledger, &victims, key.tenant) else { continue };
            ledger = after;
            let record = self.state.step(step);
            let for_run = self.state.run(record.run).id;
            reservation.nodes.truncate(record.ready() as usize);
            self.state.tables.reservations.insert(step, reservation);
            for (victim, cause) in victims {
                self.preempt(victim, Preemption { for_tenant: key.tenant, for_run, cause, at: self.now });
            }
        }
        Reply::Done
    }

    /// The ledger without the victims. `None` if a guarantee protects one of them by now.
    fn ledger_without(
        &self,
        ledger: &Ledger,
        victims: &[(AttemptHandle, PreemptionCause)],
        rival: TenantHandle,
    ) -> Option<Ledger> {
        let mut ledger = ledger.clone();
        for (victim, _) in victims.iter().filter(|(victim, _)| self.still_runs(*victim)) {
            let step = self.state.step_of_attempt(*victim);
            let (tenant, request) = (self.state.tenant_of_step(step), self.state.request_of(step));
            request.iter().find(|(resource, _)| ledger.borrows(tenant, rival, *resource))?;
            ledger.give_back(tenant, request, 1);
        }
        Some(ledger)
    }

    fn still_runs(&self, attempt: AttemptHandle) -> bool {
        self.state.tables.attempts.get(attempt).is_some() && self.may_stop(attempt)
    }

    fn preempt(&mut self, victim: AttemptHandle, preemption: Preemption) {
        if self.still_runs(victim) {
            metering::count_preemption(
                self.state,
                self.state.tenant_of_step(self.state.step_of_attempt(victim)),
            );
            self.state.tables.preemptions.insert(victim, preemption);
            self.stop_attempt(victim, EndReason::Preempted);
        }
    }

    /// Gives up the room for one task, because a task of the step is placed.
    pub(super) fn use_reservation(&mut self, step: StepHandle, node: NodeHandle) {
        let reservations = &mut self.state.tables.reservations;
        let Some(reservation) = reservations.get(&step) else { return };
        if reservation.kind == ReservationKind::Waits || reservation.nodes.len() <= 1 {
            reservations.remove(&step);
        } else {
            let used = reservation.nodes.iter().position(|kept| *kept == node).unwrap_or(0);
            reservations.update(&step, |reservation| reservation.nodes.remove(used));
        }
    }

    /// Returns the size that a step is about to get, or why a gang cannot have it.
    pub(in crate::apply) fn check_gang_size(&self, step: &Step, size: u32) -> Result<u32, EndReason> {
        match size > GANG_MAX && self.state.task_spec(step).placing.gang.is_some() {
            true => Err(EndReason::StartFailed(
                format!("it has {size} tasks, and a gang has at most {GANG_MAX}").into(),
            )),
            false => Ok(size),
        }
    }

    /// Arms the timer of a step that begins to wait, if it is a gang.
    pub(in crate::apply) fn limit_gang(&mut self, step: StepHandle) {
        if let Some(timeout) = self.state.task_spec(self.state.step(step)).placing.gang {
            self.arm(self.now + timeout, self.gang_timer(step));
        }
    }

    pub(in crate::apply) fn check_gang_timeout(&mut self, handle: StepHandle, timer: Timer) {
        if self.state.queue_key(handle).is_none() || timer != self.gang_timer(handle) {
            return;
        }
        let why = "the gang found no room for all its tasks within its `gang_timeout`";
        if !self.sweep_step(handle, &EndReason::StartFailed(why.into())) {
            self.arm(self.now, timer);
        }
    }

    fn gang_timer(&self, handle: StepHandle) -> Timer {
        let step = self.state.step(handle);
        Timer::GangTimeout {
            step: handle,
            attempts: step.attempts,
            retried: self.state.run(step.run).times_retried(),
        }
    }
}
