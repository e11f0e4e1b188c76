//! The `Place` and `Reserve` commands: validates the planner's decisions, then creates attempts, reserves
//! capacity or preempts attempts. Also enforces gang timeouts.

use std::collections::BTreeMap;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::command::{Placement, Reserve};
use berth_types::id::{AttemptHandle, NodeHandle, StepHandle, TaskHandle, TenantHandle};
use berth_types::job_spec::{CONTROL_ARRAY_MAX, Control, GANG_MAX};
use berth_types::model::{
    Attempt, AttemptState, FileLocation, Node, Preemption, PreemptionCause, RequestClass, ReservationKind,
    Step, StepState, TaskState, Timer,
};
use berth_types::reason::EndReason;

use super::AttemptResult;
use crate::apply::Change;
use crate::quota::Quota;
use crate::{QuotaTree, assignment, metering};

/// The work that one log entry spends on the launch specs of one top-level tenant, in the units of
/// [`assignment::Trial::work`]. Its other placements are left to later passes.
const LAUNCH_WORK_PER_TENANT: usize = 8 << 20;

impl Change<'_> {
    /// Applies placements in order. A rejected placement affects only the other members of its gang.
    pub(in crate::apply) fn place_all(&mut self, placements: &[Placement]) -> Reply {
        let mut rejected = Vec::new();
        let mut grants: BTreeMap<TenantHandle, u64> = BTreeMap::new();
        let mut launch_work: BTreeMap<TenantHandle, usize> = BTreeMap::new();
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
            let tenant = step.map(|step| self.state.job(self.state.run(step.run).job).tenant);
            let spent =
                tenant.map(|tenant| launch_work.entry(self.state.index.quotas.top(tenant)).or_default());
            let placed = match tenant.zip(spent) {
                Some((tenant, spent)) if *spent < LAUNCH_WORK_PER_TENANT => {
                    self.place_together(together, size).map(|work| {
                        *grants.entry(tenant).or_default() += u64::from(count);
                        *spent += work;
                    })
                }
                Some(_) | None => Err(Rejection::NotReady),
            };
            if let Err(rejection) = placed {
                rejected.extend((at..at + count).map(|at| (at, rejection.clone())));
            }
            (rest, at) = (later, at + count);
        }
        // Update each tenant once, because the record is large and there may be thousands of placements.
        for (tenant, tasks) in grants {
            self.state.tables.tenants.update(&tenant, |tenant| tenant.grants += tasks);
        }
        Reply::Placed { rejected }
    }

    /// Applies a group of placements for one step atomically. `size` is the number of tasks that must be
    /// placed together. Returns the work that their launch specs took.
    fn place_together(&mut self, placements: &[Placement], size: u32) -> Result<usize, Rejection> {
        match placements {
            // A placement that fails at once can finish a whole run. The next pass places the remaining tasks.
            _ if !self.has_budget() => Err(Rejection::NotReady),
            [only] if size <= 1 => self.place(only),
            [_, ..] if placements.len() == size as usize => {
                self.atomically(|change| placements.iter().map(|placement| change.place(placement)).sum())
            }
            _ => Err(Rejection::DoesNotFit("other tasks in its gang are not placed".to_owned())),
        }
    }

    /// Creates an attempt for one placement. Returns the work that its launch spec took.
    fn place(&mut self, placement: &Placement) -> Result<usize, Rejection> {
        let handle = placement.task;
        let step_handle = self.state.step_of(handle).ok_or(Rejection::NotReady)?;
        if self.halt_ready_task(step_handle, handle) {
            return Err(Rejection::NotReady);
        }
        let step = self.state.step(step_handle);
        let run = self.state.run(step.run);
        self.check_ready(handle, step)?;
        self.state.task_spec(step).executor().ok_or(Rejection::NotReady)?;
        let (spec, position) = (self.state.spec_record(run.spec), usize::from(step.position));
        let class = self.state.class(spec.classes[position]);
        self.check_node(placement, class, step)?;
        if step.excluded_nodes().is_some_and(|nodes| nodes.contains(&placement.node)) {
            return Err(Rejection::DoesNotFit(
                "the task's binary or image is missing on the node".to_owned(),
            ));
        }
        if self.state.violates_distinct(step, placement.node) {
            return Err(Rejection::DoesNotFit("the node already runs another task of the array".to_owned()));
        }
        if self.state.pinned_node(step.run).is_some_and(|pinned| pinned != placement.node) {
            return Err(Rejection::DoesNotFit("the `per_node` instance belongs to another node".to_owned()));
        }
        let tenant = self.state.job(run.job).tenant;
        if let Some(shortage) =
            self.state.shortages(tenant, &spec.spec.tasks[position].placement.semaphores, 1).next()
        {
            return Err(Rejection::DoesNotFit(format!(
                "semaphore `{}` has too few free permits",
                shortage.name
            )));
        }
        if let Some(excess) = Quota::of(self.state, tenant).excess(class.claim(), 1) {
            let (tenant, resource) = (excess.tenant.to_owned(), excess.resource.to_owned());
            return Err(Rejection::OverLimit { tenant, resource });
        }

        let attempt = self.allocate_attempt_handle();
        let volumes = self.claim_volumes(step_handle, attempt, placement.node);
        self.create_attempt(attempt, step_handle, handle, placement.node);
        self.use_reservation(step_handle, placement.node);
        if let Err(cause) = volumes {
            let reason = EndReason::StartFailed(cause.to_string().into());
            self.attempt_ended(attempt, AttemptResult { at: self.now, ..AttemptResult::from_reason(reason) });
            return Ok(0);
        }
        Ok(self.fail_if_unresolvable(attempt))
    }

    pub(in crate::apply) fn allocate_attempt_handle(&mut self) -> AttemptHandle {
        let next = &mut self.state.tables.header.next.attempt;
        AttemptHandle(std::mem::replace(next, *next + 1))
    }

    /// Creates an attempt for a ready task on a node.
    pub(in crate::apply) fn create_attempt(
        &mut self,
        attempt: AttemptHandle,
        step: StepHandle,
        task: TaskHandle,
        node: NodeHandle,
    ) {
        let record = self.state.step(step);
        let (run_handle, run) = (record.run, self.state.run(record.run));
        let (class, tenant) = (self.state.step_class(record), self.state.job(run.job).tenant);
        let is_service = self.state.task_spec(record).service.is_some();
        if run.files.is_none() && self.state.class(class).uses_run_dir {
            let files = files_on(node, self.state.node(node));
            self.state.tables.runs.update(run_handle, |run| run.files = Some(files));
            let run = self.state.tables.runs.get(run_handle).expect("a step's run exists");
            self.state.index.bind_run(run_handle, run);
        }
        self.use_kept_capacity(step, node);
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
        if is_service {
            self.open_service_attempt(attempt);
        }
        self.emit(StateEvent::AttemptPlaced { attempt, node });
    }

    /// Fails an attempt whose launch spec is too large or lacks a value. Returns the work that this took.
    fn fail_if_unresolvable(&mut self, attempt: AttemptHandle) -> usize {
        let assignment::Trial { error, work } = assignment::try_launch(self.state, attempt);
        if let Some(cause) = error {
            let result = AttemptResult { at: self.now, ..AttemptResult::from_reason(cause.end_reason()) };
            self.attempt_ended(attempt, result);
        }
        work
    }

    pub(super) fn check_ready(&self, handle: TaskHandle, step: &Step) -> Result<(), Rejection> {
        let waits = match self.state.tables.tasks.get(handle) {
            Some(task) => task.state == TaskState::Ready,
            None => step.blocked == 0 && step.opened < step.size && step.task(step.opened) == handle,
        };
        // Tasks that were never placed have no record, so only the step and run show whether they have ended.
        let open =
            step.state == StepState::Open && self.state.may_run(step) && self.stop_reason(step).is_none();
        if open && waits && self.state.placeable(step) > 0 { Ok(()) } else { Err(Rejection::NotReady) }
    }

    fn check_node(&self, placement: &Placement, class: &RequestClass, step: &Step) -> Result<(), Rejection> {
        let unknown = || Rejection::UnknownNode(placement.node.to_string());
        let node = self.state.tables.nodes.get(placement.node).ok_or_else(unknown)?;
        if node.epoch != placement.epoch {
            return Err(Rejection::StaleEpoch);
        }
        if let Some(reason) = node.unschedulable_reason()
            && !self.state.may_restart_on(step, placement.node)
        {
            return Err(Rejection::NodeUnschedulable(reason.to_owned()));
        }
        if !self.state.may_run_on(self.state.tenant_of_step(step), node) {
            return Err(Rejection::DoesNotFit("the node is bound to other tenants".to_owned()));
        }
        if !node.facts.executors.get(&class.executor).is_some_and(|executor| executor.ready) {
            return Err(Rejection::DoesNotFit(format!(
                "the node does not have the {} executor",
                class.executor.as_str()
            )));
        }
        if let Some(constraint) = class.unmet_by(node) {
            return Err(Rejection::DoesNotFit(format!("the node does not satisfy `{constraint}`")));
        }
        if let Some(affinity) = self
            .state
            .affinities(step)
            .iter()
            .find(|affinity| !affinity.is_accessible_from(placement.node, node))
        {
            return Err(Rejection::DoesNotFit(format!(
                "another node has the task's {}",
                affinity.describe()
            )));
        }
        let used = self.state.index.used_on(placement.node);
        match used.first_over(&class.resources, &node.capacity) {
            Some(resource) => {
                Err(Rejection::DoesNotFit(format!("insufficient {}", self.state.resource_name(resource))))
            }
            None => Ok(()),
        }
    }
}

fn files_on(handle: NodeHandle, node: &Node) -> FileLocation {
    match &node.facts.shared {
        Some(name) => FileLocation::Shared(name.clone()),
        None => FileLocation::Node(handle),
    }
}

impl Change<'_> {
    /// Applies reservations and preemptions, skipping any that are outdated. The leader's next preemption
    /// pass reconsiders the skipped ones.
    pub(in crate::apply) fn reserve_all(&mut self, changes: Vec<Reserve>) -> Reply {
        let mut quotas = self.state.quotas_after_stops();
        for Reserve { step, reservation, victims } in changes {
            let Some((mut reservation, key)) = reservation.zip(self.state.queue_key(step)) else {
                self.state.tables.reservations.remove(&step);
                continue;
            };
            let Some(after) = self.quotas_without(&quotas, &victims, key.tenant) else { continue };
            quotas = after;
            let record = self.state.step(step);
            let for_run = self.state.run(record.run).id;
            reservation.nodes.truncate(self.state.placeable(record) as usize);
            self.state.tables.reservations.insert(step, reservation);
            for (victim, cause) in victims {
                self.preempt(victim, Preemption { for_tenant: key.tenant, for_run, cause, at: self.now });
            }
        }
        Reply::Done
    }

    /// Returns the quota tree as it would be after preempting `victims`, or `None` if a victim can no longer
    /// be preempted because it is within its tenant's guarantee.
    fn quotas_without(
        &self,
        quotas: &QuotaTree,
        victims: &[(AttemptHandle, PreemptionCause)],
        preemptor: TenantHandle,
    ) -> Option<QuotaTree> {
        let mut quotas = quotas.clone();
        for (victim, _) in victims.iter().filter(|(victim, _)| self.is_preemptible(*victim)) {
            let step = self.state.step_of_attempt(*victim);
            let (tenant, request) = (self.state.tenant_of_step(step), self.state.request_of(step));
            request.iter().find(|(resource, _)| quotas.borrows(tenant, preemptor, *resource))?;
            quotas.release(tenant, self.state.claim_of(step));
        }
        Some(quotas)
    }

    fn is_preemptible(&self, attempt: AttemptHandle) -> bool {
        self.state.tables.attempts.get(attempt).is_some() && self.may_stop(attempt)
    }

    fn preempt(&mut self, victim: AttemptHandle, preemption: Preemption) {
        if self.is_preemptible(victim) {
            metering::count_preemption(
                self.state,
                self.state.tenant_of_step(self.state.step_of_attempt(victim)),
            );
            self.state.tables.preemptions.insert(victim, preemption);
            self.stop_attempt(victim, EndReason::Preempted);
        }
    }

    /// Shrinks a step's reservation by one task, after a task of the step is placed.
    pub(super) fn use_reservation(&mut self, step: StepHandle, node: NodeHandle) {
        let reservations = &mut self.state.tables.reservations;
        let Some(reservation) = reservations.get(&step) else { return };
        if reservation.kind == ReservationKind::Waits || reservation.nodes.len() <= 1 {
            reservations.remove(&step);
        } else {
            let used = reservation.nodes.iter().position(|reserved| *reserved == node).unwrap_or(0);
            reservations.update(&step, |reservation| reservation.nodes.remove(used));
        }
    }

    /// Returns `size`, or an error if it exceeds the limit for a gang or for control tasks.
    pub(in crate::apply) fn check_step_size(&self, step: &Step, size: u32) -> Result<u32, EndReason> {
        if size > GANG_MAX && self.state.task_spec(step).placement.gang.is_some() {
            Err(EndReason::StartFailed(
                format!("the step has {size} tasks, but a gang is limited to {GANG_MAX}").into(),
            ))
        } else if let Some(control) = self
            .state
            .task_spec(step)
            .control()
            .filter(|control| size > CONTROL_ARRAY_MAX && !matches!(control, Control::Group(_)))
        {
            let kind = control.as_str();
            Err(EndReason::StartFailed(
                format!("the step has {size} tasks, but `{kind}` is limited to {CONTROL_ARRAY_MAX}").into(),
            ))
        } else {
            Ok(size)
        }
    }

    /// Arms the gang timeout for a step that starts waiting, if it is a gang.
    pub(in crate::apply) fn arm_gang_timeout(&mut self, step: StepHandle) {
        if let Some(timeout) = self.state.task_spec(self.state.step(step)).placement.gang {
            self.arm(self.now + timeout, self.gang_timer(step));
        }
    }

    pub(in crate::apply) fn check_gang_timeout(&mut self, handle: StepHandle, timer: Timer) {
        if self.state.queue_key(handle).is_none() || timer != self.gang_timer(handle) {
            return;
        }
        let reason = "cannot place all tasks of the gang within `gang_timeout`";
        if !self.sweep_step(handle, &EndReason::StartFailed(reason.into())) {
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
