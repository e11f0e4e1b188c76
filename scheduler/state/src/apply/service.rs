//! Reconciles services: carries out the replacement rule, and maintains the records of instances. The submodules
//! handle commands, the health and restarts of attempts, and the progress of updates.
//!
//! Every event that concerns a service queues one [`WorkItem::Reconcile`], whose cost is linear in its instances.

mod control;
mod health;
mod rollout;

use std::collections::BTreeMap;

use berth_types::command::event::StateEvent;
use berth_types::command::reply::Rejection;
use berth_types::id::{JobHandle, NodeHandle, RunHandle, StepHandle};
use berth_types::job_spec::REPLICAS_MAX;
use berth_types::model::{
    FileLocation, NotificationEvent, ReplaceCause, RolloutFailure, RolloutState, RunCause, RunState, Service,
    ServiceInstance, Timer, WorkItem,
};
use berth_types::time::{Millis, Timestamp};

use super::Change;
use super::run::{RunRequest, run_id};
use crate::services::replacement::{self, Action};
use crate::services::{CRASH_LOOP, Slot, Survey, is_per_node, slot_of};
use crate::shares::INSTANCE_BYTES;
use crate::state::{DETAILS_RETENTION_MIN, RunEnd};

/// The number of finished instances per service that keep their details.
const FINISHED_RUNS_MAX: usize = 20;
/// The interval at which a service tries again to create instances while its tenant has no room for them.
const ROOM_RETRY: Millis = Millis::from_secs(5);
/// Changes to nodes within this many milliseconds share one pass over the `per_node` services.
const NODE_CHANGES_MS: u64 = 250;
/// Creating or cancelling a run costs about this many state transitions.
const TRANSITIONS_PER_ACTION: usize = 4;

impl Change<'_> {
    /// Queues the services that an event concerns.
    pub(super) fn wake_services(&mut self, event: StateEvent) {
        match event {
            StateEvent::JobStopped(job)
            | StateEvent::ServiceChanged(job)
            | StateEvent::LeaderChanged { job, .. } => self.reconcile_later(job),
            StateEvent::TaskReady(task) => self.wake_service_of(self.state.task(task).step),
            StateEvent::AttemptPlaced { attempt, node }
            | StateEvent::AttemptStopping { attempt, node }
            | StateEvent::AttemptEnded { attempt, node }
            | StateEvent::HealthChanged { attempt, node } => {
                self.wake_service_of(self.state.task(self.state.attempt(attempt).task).step);
                if self.state.tables.nodes.get(node).is_some_and(|node| node.is_draining()) {
                    self.wake_per_node_services_later();
                }
            }
            StateEvent::NodeRegistered { node, .. }
            | StateEvent::NodeLost(node)
            | StateEvent::NodeDrainChanged(node)
            | StateEvent::NodeHealthChanged(node) => {
                let state = &*self.state;
                let live = state.index.attempts_on(node).map(|attempt| state.step_of_attempt(attempt).run);
                let jobs: Vec<JobHandle> = live.map(|run| state.run(run).job).collect();
                jobs.into_iter().for_each(|job| self.reconcile_later(job));
                self.wake_per_node_services_later();
            }
            StateEvent::NodeRemoved(_) | StateEvent::TenantApplied(_) => self.wake_per_node_services_later(),
            // Whatever else happens to an instance either accompanies one of these events or ends its run.
            _ => {}
        }
    }

    fn wake_service_of(&mut self, step: StepHandle) {
        if let Some((job, _)) = slot_of(self.state.run(self.state.step(step).run)) {
            self.reconcile_later(job);
        }
    }

    pub(super) fn reconcile_later(&mut self, job: JobHandle) {
        if self.state.service(job).is_some() {
            self.enqueue_work(WorkItem::Reconcile(job));
        }
    }

    fn wake_per_node_services_later(&mut self) {
        self.arm(
            Timestamp(self.now.0.next_multiple_of(NODE_CHANGES_MS)),
            Timer::PerNodeServices(JobHandle(0)),
        );
    }

    /// Queues the services that any node can concern: those that are `per_node`, or that have an instance to place.
    pub(super) fn wake_per_node_services(&mut self, from: JobHandle) {
        let services = self.state.tables.services.clone();
        for (&job, _) in services.range(from..) {
            if job != from && !self.has_budget() {
                return self.arm(self.now, Timer::PerNodeServices(job));
            }
            let state = &*self.state;
            let mut reads = 3;
            let mut steps = state
                .instances_of(job)
                .inspect(|_| reads += 1)
                .map(|(_, run, _)| state.step(state.run(run).first_step));
            let follows_nodes =
                is_per_node(state.spec(state.job(job).spec)) || steps.any(|step| step.live == 0);
            drop(steps);
            self.spend_on_reads(reads);
            if follows_nodes {
                self.reconcile_later(job);
            }
        }
    }

    /// Takes a service one step toward its desired state. Each step that changes something queues another.
    pub(super) fn reconcile(&mut self, job: JobHandle) {
        let Some(survey) = Survey::of(self.state, job, self.now) else { return };
        let is_outdated = self.record_progress(job, &survey) || self.advance_rollout(job, &survey);
        if is_outdated {
            self.reconcile_later(job);
        } else {
            self.report_crash_loop(job, &survey);
            let retry = self.replace_instances(job, &survey).err().map(|_| self.now + ROOM_RETRY);
            let compaction = self.compact_finished_instances(job);
            self.set_service_timer(job, [survey.expires, retry, compaction].into_iter().flatten().min());
        }
        // Charge afterwards, so that a large service cannot use up the budget without making progress.
        self.spend_on_reads(survey.reads);
    }

    /// Marks healthy instances as proven, and gives up on the lost instances that are no longer needed. Returns true if
    /// anything changed.
    fn record_progress(&mut self, job: JobHandle, survey: &Survey) -> bool {
        let mut changed = false;
        for instance in &survey.instances {
            if !self.has_budget() {
                return true;
            }
            if let Some((attempt, node)) = instance.attempt.zip(instance.node)
                && instance.is_draining()
                && instance.may_abandon
            {
                self.lose_attempt(attempt);
                // A replaced node is removed with its last attempt.
                self.arm(self.now, Timer::Evacuate(node));
            } else if instance.healthy && !instance.proven {
                self.update_instance_record(instance.run, |record| record.proven = true);
            } else {
                continue;
            }
            changed = true;
        }
        if changed {
            self.emit(StateEvent::ServiceChanged(job));
        }
        changed
    }

    /// Applies the replacement rule. Fails if the tenant has no room for some of the new instances.
    fn replace_instances(&mut self, job: JobHandle, survey: &Survey) -> Result<(), Rejection> {
        let mut result = Ok(());
        for action in replacement::plan(survey).actions {
            if !self.has_budget() {
                self.reconcile_later(job);
                break;
            }
            result = result.and(self.carry_out(job, survey, action));
        }
        result
    }

    fn carry_out(&mut self, job: JobHandle, survey: &Survey, action: Action) -> Result<(), Rejection> {
        let tenant = self.state.job(job).tenant;
        match action {
            Action::Create { index } => {
                self.state.check_room_for_run_of(job)?;
                if let Some(new) = self.create_instance(job, index, survey.slots[&index], None) {
                    self.admit(new);
                    // Queued tasks must not fill a new node first.
                    if let Some(node) =
                        survey.slots[&index].node.filter(|_| self.state.predecessor(new).is_none())
                    {
                        self.keep_capacity(self.state.run(new).first_step, node);
                    }
                }
            }
            Action::Replace { index, old, cause, overlap, replaces_ready_on } => {
                // A replacement needs room only for a while, and a full share must not block a drain.
                self.state.check_overdraft(tenant)?;
                self.state.check_finished_runs(tenant)?;
                if let Some(new) = self.create_instance(job, index, survey.slots[&index], replaces_ready_on) {
                    if !overlap {
                        self.cancel_run(old, cause.as_str());
                    }
                    self.admit_instance(new);
                }
            }
            Action::Stop { run, cause } => self.cancel_run(run, cause.as_str()),
        }
        self.spend_saturating(TRANSITIONS_PER_ACTION);
        self.reconcile_later(job);
        Ok(())
    }

    /// Creates a waiting instance, which the caller must admit. Returns `None` if its run ID is taken.
    fn create_instance(
        &mut self,
        job: JobHandle,
        index: u32,
        slot: Slot,
        replaces_ready_on: Option<NodeHandle>,
    ) -> Option<RunHandle> {
        let serial = self.state.service(job)?.next_serial;
        self.state.tables.services.update(&job, |service| service.next_serial = serial.wrapping_add(1));
        let cause = RunCause::Instance { index, serial };
        let request = RunRequest {
            ad_hoc: true,
            pinned: true,
            no_downstream: true,
            ..RunRequest::new(cause, self.now)
        };
        let id = run_id(self.state, job, cause, self.now);
        let run = self.create_run(id, job, slot.release.spec, slot.release.version, request)?;
        self.insert_instance_record(
            job,
            index,
            run,
            ServiceInstance { node: slot.node, replaces_ready_on, ..ServiceInstance::default() },
        );
        Some(run)
    }

    fn insert_instance_record(
        &mut self,
        job: JobHandle,
        index: u32,
        run: RunHandle,
        record: ServiceInstance,
    ) {
        let tenant = self.state.job(job).tenant;
        self.state.index.charge(tenant, INSTANCE_BYTES);
        self.state.tables.service_instances.insert(((job, index), run), record);
    }

    fn update_instance_record(&mut self, run: RunHandle, change: impl FnOnce(&mut ServiceInstance)) {
        if let Some(slot) = slot_of(self.state.run(run)) {
            self.state.tables.service_instances.update(&(slot, run), change);
            self.spend_saturating(1);
        }
    }

    fn admit_instance(&mut self, run: RunHandle) {
        if let RunState::Waiting(_) = self.state.run(run).state {
            self.admit(run);
        }
    }

    /// Deletes the record of an instance whose run has finished, and admits a successor that waits for it.
    pub(super) fn end_instance(&mut self, handle: RunHandle) {
        let run = self.state.run(handle);
        let Some((job, index)) = slot_of(run) else { return };
        let tenant = self.state.job(job).tenant;
        self.state.tables.service_instances.remove(&((job, index), handle));
        self.state.index.refund(tenant, INSTANCE_BYTES);
        self.reconcile_later(job);
        if let Some(successor) = self.state.successor(handle) {
            self.admit_instance(successor);
        }
    }

    /// Sends one notification when the first instance enters a crash loop, and one when all have recovered.
    fn report_crash_loop(&mut self, job: JobHandle, survey: &Survey) {
        let Some(service) = self.state.service(job) else { return };
        let looping = survey.instances.iter().find(|instance| instance.crashes >= CRASH_LOOP);
        let event = match looping {
            Some(instance) if !service.crash_looping => {
                // The notification about the failed update has covered these crashes.
                let is_reported = service.rollout.state == RolloutState::Paused && !instance.outdated;
                let (run, index) = (self.state.run(instance.run).id, instance.index);
                let reason = self.state.last_exit(instance.run).filter(|_| !is_reported);
                reason.map(|reason| NotificationEvent::CrashLoop { run, index, reason: reason.clone() })
            }
            None if service.crash_looping && survey.instances.iter().all(|instance| instance.healthy) => {
                Some(NotificationEvent::CrashLoopEnded)
            }
            Some(_) | None => return,
        };
        self.update_service(job, |service| service.crash_looping = looping.is_some());
        if let Some(event) = event {
            self.notify(job, &event);
        }
    }

    /// Compacts the finished instances beyond [`FINISHED_RUNS_MAX`], oldest first. Returns when to continue.
    fn compact_finished_instances(&mut self, job: JobHandle) -> Option<Timestamp> {
        let state = &*self.state;
        let finished = state.index.runs_of(job).filter_map(|run| Some((RunEnd::of(state.run(run))?.at, run)));
        let mut finished: Vec<_> = finished.take(FINISHED_RUNS_MAX + REPLICAS_MAX as usize).collect();
        finished.sort_unstable();
        finished.truncate(finished.len().saturating_sub(FINISHED_RUNS_MAX));
        let mut next = None;
        for &(ended, run) in &finished {
            let due = ended + DETAILS_RETENTION_MIN;
            next = Some(due.max(self.now));
            if due > self.now || !self.try_spend() {
                break;
            }
            self.compact_run(run);
        }
        self.spend_on_reads(finished.len());
        next
    }

    fn set_service_timer(&mut self, job: JobHandle, due: Option<Timestamp>) {
        let before =
            self.state.tables.services.update(&job, |service| std::mem::replace(&mut service.due, due));
        if let Some(at) = before.flatten() {
            self.disarm(at, Timer::Service(job));
        }
        if let Some(at) = due {
            self.arm(at, Timer::Service(job));
        }
    }

    /// Changes a service's record, and queues the service.
    fn update_service(&mut self, job: JobHandle, change: impl FnOnce(&mut Service)) {
        self.state.index.refund_service(&self.state.tables, job);
        self.state.tables.services.update(&job, change);
        self.state.index.charge_service(&self.state.tables, job);
        self.emit(StateEvent::ServiceChanged(job));
    }

    /// Records a service's leader. Call this after any change to its locks or to its spec.
    pub(super) fn update_leader(&mut self, job: JobHandle) {
        let (state, now) = (&*self.state, self.now);
        let Some(service) = state.service(job) else { return };
        let holder = state.leader_lock_holder(job);
        if holder == service.leadership.holder {
            return;
        }
        let index =
            holder.and_then(|attempt| state.run(state.step_of_attempt(attempt).run).cause.instance_index());
        self.state.tables.services.update(&job, |Service { leadership, .. }| {
            leadership.holder = holder;
            leadership.since = now.max(leadership.since + Millis(1));
            leadership.elections = leadership.elections.saturating_add(holder.is_some().into());
        });
        if index.is_some() {
            self.update_service(job, |service| service.sort_indexes(|other| Some(*other) != index));
        }
        self.emit(StateEvent::LeaderChanged { job, index });
    }

    /// Returns the order of indexes that a deleted service has left with its volumes, so that a new one starts on the current ones.
    fn recover_index_order(&mut self, job: JobHandle) -> Vec<u32> {
        let ranks: BTreeMap<u32, u32> = (0..REPLICAS_MAX)
            .filter_map(|index| Some((index, self.swap_volume_rank(job, index, None)?)))
            .collect();
        let count = ranks.last_key_value().map_or(0, |(last, _)| last + 1);
        // If the tenant has run out of addresses, the instances still start on their volumes, but lack names of their own.
        let _ = self.state.reserve_addresses(job, count);
        let mut order = Vec::from_iter(0..count);
        order.sort_by_key(|index| ranks.get(index).copied().unwrap_or(u32::MAX));
        order
    }

    /// Deletes the service record of a job, if it has one.
    pub(super) fn remove_service(&mut self, job: JobHandle) {
        if let Some(service) = self.state.service(job) {
            for (rank, index) in (0..REPLICAS_MAX).zip(service.index_order.clone()) {
                self.swap_volume_rank(job, index, Some(rank));
            }
            self.release_service_data(job);
        }
        self.set_service_timer(job, None);
        self.state.release_addresses(job);
        self.state.index.refund_service(&self.state.tables, job);
        if let Some(stable) = self.state.tables.services.remove(&job).and_then(|service| service.stable) {
            self.state.release_spec(stable.spec);
        }
    }

    /// Deletes the volumes that instances write to on a dead node, so that they start elsewhere with empty ones.
    pub(super) fn discard_instance_volumes(&mut self, node: NodeHandle) {
        for (&((job, index), run), _) in self.state.tables.service_instances.clone().iter() {
            let mounts = &self.state.spec(self.state.run(run).spec).tasks[0].volumes;
            let names: Vec<String> =
                mounts.iter().filter(|mount| !mount.read_only).map(|mount| mount.name_for(index)).collect();
            let tenant = self.state.job(job).tenant;
            for name in names {
                if self
                    .state
                    .volume(tenant, &name)
                    .is_some_and(|volume| volume.files == FileLocation::Node(node))
                {
                    self.remove_volume(&(tenant, name), node);
                }
            }
        }
    }

    /// Returns true if a run that a node reports after a restore may be recreated. Of a service, only the newest
    /// live instance of each index is.
    pub(super) fn may_adopt_run(&self, job: JobHandle, cause: RunCause, is_live: bool) -> bool {
        let RunCause::Instance { index, serial } = cause else { return self.state.service(job).is_none() };
        let is_older = |run| matches!(self.state.run(run).cause, RunCause::Instance { serial: other, .. } if other < serial);
        is_live
            && index < REPLICAS_MAX
            && self.state.service(job).is_some()
            && self.state.runs_of_index(job, index).all(is_older)
    }

    /// Makes a recreated run, which `node` has run with `version`, the instance of its index.
    pub(super) fn adopt_instance(&mut self, handle: RunHandle, node: NodeHandle, version: u64) {
        let run = self.state.run(handle);
        let RunCause::Instance { index, serial } = run.cause else { return };
        let (job, id, unknown_spec) = (run.job, run.id, run.version != version);
        let spec = self.state.spec(self.state.job(job).spec);
        let node = is_per_node(spec).then_some(node);
        let indexes = self.state.service(job).into_iter().flat_map(Service::all_indexes);
        let count =
            (1..=REPLICAS_MAX).zip(indexes).find(|(_, other)| *other == index).map_or(0, |(count, _)| count);
        let may_grow = node.is_none() && spec.tasks[0].replicas_error(count).is_none();
        let may_grow = may_grow && self.state.reserve_addresses(job, index + 1).is_ok();
        let older: Vec<RunHandle> = self.state.runs_of_index(job, index).collect();
        older.into_iter().for_each(|run| self.cancel_run(run, ReplaceCause::Update.as_str()));
        self.insert_instance_record(
            job,
            index,
            handle,
            ServiceInstance { node, unknown_spec, ..ServiceInstance::default() },
        );
        self.update_service(job, |service| {
            service.next_serial = service.next_serial.max(serial.wrapping_add(1));
            if may_grow {
                service.replicas = service.replicas.max(count);
            }
            if unknown_spec {
                let reason = format!(
                    "instances run version {version}, which the restored backup lacks; apply that spec again, or \
                     promote the service to replace them with the spec from the backup; until then, those that \
                     write to volumes do not restart"
                );
                service.rollout.state = RolloutState::Paused;
                service.rollout.failure = Some(RolloutFailure { run: id, reason });
            }
        });
    }
}
