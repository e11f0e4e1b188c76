//! Decides the replica counts of autoscaled services, and when `recycle.cron` is due (`docs/design/services.md`).
//!
//! Load reports and the history of recommendations live only in the leader's memory. A new leader starts its timers
//! from zero, so a failover can only delay scaling down.
//!
//! Nodes report the load of the service instances that they run (`record`), and the leader evaluates every
//! service once per second (`decide`). Load is normalized so that 1,000 is one instance exactly at its
//! target, summed over the instances, and averaged over ten evaluations.
//!
//! For example, three instances at 80% CPU with a target of 50% have a load of 3 × 1,600 = 4,800, which calls
//! for five replicas. A service grows once its load is more than 10% above the target, but shrinks only to
//! the largest count that it needed in the last five minutes. With a minimum of 0, an idle service stops
//! entirely, and the first waiting request *wakes it up* with one replica.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use berth_state::State;
use berth_types::command::{ServiceDecision, TRANSITIONS_MAX};
use berth_types::id::{AttemptHandle, JobHandle, NodeHandle};
use berth_types::job_spec::{Autoscaling, Calendar, Cron, ScaleTarget, ScheduleOwner, ServiceSpec};
use berth_types::model::RolloutState;
use berth_types::resources::CPU;
use berth_types::time::{Millis, Timestamp};

/// The time between two evaluations of all services.
const INTERVAL: Millis = Millis::from_secs(1);
/// A node's report is ignored once it is this old.
const REPORT_AGE_MAX: Millis = Millis::from_secs(15);
/// The number of evaluations over which the load is averaged.
const AVERAGED: usize = 10;
/// A service shrinks only to the largest count that it needed during this period.
const STABILIZATION: Millis = Millis::from_secs(300);
/// The load of one instance that is exactly at its target. All loads are in this unit.
const AT_TARGET: u64 = 1_000;
/// A service grows only if the load per instance exceeds this, so that noise around the target changes nothing.
const TOLERATED: u64 = 1_100;

/// One node's latest measurements.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LoadReport {
    /// Every instance that is running on the node.
    pub instances: Vec<InstanceLoad>,
    pub traffic: Vec<Traffic>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct InstanceLoad {
    pub attempt: AttemptHandle,
    /// The mean CPU usage since the previous report, in millicores.
    pub cpu_millis: Option<u64>,
    /// The value of the metric that the service's target names.
    pub metric: Option<f64>,
}

/// The connections and requests to one service at a node's proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Traffic {
    pub job: JobHandle,
    /// Those in progress, including the waiting ones.
    pub active: u64,
    /// Those that wait for a ready instance.
    pub waiting: u64,
    /// Those that began since the previous report.
    pub new: u64,
}

/// The leader's memory for scaling services. Every [`Millis`] that stands for a point in time is monotonic.
#[derive(Debug, Default)]
pub struct ReplicaScaler {
    reports: BTreeMap<NodeHandle, (Millis, LoadReport)>,
    histories: BTreeMap<JobHandle, History>,
    next_evaluation: Millis,
    /// Decisions for the next command, at most one per service.
    wake_ups: BTreeMap<JobHandle, ServiceDecision>,
}

/// The recent past of one autoscaled service.
#[derive(Debug)]
struct History {
    /// The replica count after the last decision. Any other count was set by a user or by a wake-up.
    replicas: u32,
    /// The last time at which the service was not known to be idle.
    busy: Millis,
    /// The last [`AVERAGED`] loads.
    loads: VecDeque<u64>,
    /// When each replica count was last needed, within [`STABILIZATION`].
    needed: BTreeMap<u32, Millis>,
}

/// The current reports of all nodes.
#[derive(Default)]
struct Samples {
    instances: BTreeMap<AttemptHandle, InstanceLoad>,
    /// The active connections of each service that has any traffic.
    connections: BTreeMap<JobHandle, u64>,
}

/// What the samples say about one service.
#[derive(Default)]
struct Measurement {
    load: u64,
    /// The number of instances that have been ready, and whose load is known.
    measured: u32,
    /// The number of live instances whose load is unknown, or too low because they get no traffic.
    uncertain: u32,
    is_busy: bool,
}

impl ReplicaScaler {
    /// Replaces a node's report. A node can speak only for its own attempts, and for tenants that may use it.
    pub fn record(&mut self, state: &State, node: NodeHandle, mut report: LoadReport, now: Millis) {
        let tables = state.tables();
        let Some(host) = state.tables().nodes().get(node) else { return };

        report.instances.retain(|load| {
            state.is_service_attempt(load.attempt) && state.attempt(load.attempt).node == node
        });
        report.instances.sort_by_key(|load| load.attempt);
        report.instances.dedup_by_key(|load| load.attempt);

        report.traffic.retain(|traffic| {
            (traffic.active > 0 || traffic.waiting > 0 || traffic.new > 0)
                && autoscaling(state, traffic.job).is_some()
                && state.may_run_on(state.job(traffic.job).tenant, host)
        });
        report.traffic.sort_by_key(|traffic| traffic.job);
        report.traffic.dedup_by_key(|traffic| traffic.job);

        for &Traffic { job, waiting, .. } in &report.traffic {
            if let Some(history) = self.histories.get_mut(&job) {
                history.busy = now;
            }
            if waiting > 0 && tables.services().get(&job).is_some_and(|service| service.replicas == 0) {
                self.wake_ups.insert(job, ServiceDecision::Scale { job, from: 0, to: 1 });
            }
        }

        self.reports.insert(node, (now, report));
    }

    /// Returns the decisions to propose. `time` is the wall-clock time, or `None` while it cannot be trusted. A decision
    /// that is not applied is made again.
    pub fn decide(
        &mut self,
        state: &State,
        calendar: &mut dyn Calendar,
        time: Option<Timestamp>,
        now: Millis,
    ) -> Vec<ServiceDecision> {
        let mut decisions: Vec<_> = std::mem::take(&mut self.wake_ups).into_values().collect();
        if now >= self.next_evaluation {
            self.next_evaluation = now + INTERVAL;
            self.evaluate(state, calendar, time, now, &mut decisions);
        }
        decisions.truncate(TRANSITIONS_MAX);
        decisions
    }

    fn evaluate(
        &mut self,
        state: &State,
        calendar: &mut dyn Calendar,
        time: Option<Timestamp>,
        now: Millis,
        decisions: &mut Vec<ServiceDecision>,
    ) {
        self.reports.retain(|_, (received, _)| now < *received + REPORT_AGE_MAX);
        self.histories.retain(|job, _| autoscaling(state, *job).is_some());
        let samples = Samples::of(self.reports.values().map(|(_, report)| report));

        for (&job, service) in state.tables().services().iter() {
            let Some(spec) = running_spec(state, job) else { continue };
            let owner = schedule_owner(state, job);
            let mut schedules = Schedules { calendar: &mut *calendar, owner, time };
            if let Some(cron) = &spec.recycle.cron
                && let Some(at) = schedules.due(cron, service.recycled)
            {
                decisions.push(ServiceDecision::Recycle { job, at });
            }

            let from = service.replicas;
            let Some(scaling) = spec.replicas.autoscaling() else { continue };
            let history = self.histories.entry(job).or_insert_with(|| History::new(from, now));
            if history.replicas != from {
                *history = History::new(from, now);
            }

            let measurement = samples.measure(state, job, scaling.target.as_ref());
            let needed = history.recommend(scaling, &measurement, now);
            // A service does not shrink while its schedule cannot be evaluated.
            let minimum = schedules.minimum(scaling).unwrap_or(from);

            let to = needed.max(minimum).min(scaling.max);
            if to != from {
                history.replicas = to;
                decisions.push(ServiceDecision::Scale { job, from, to });
            }
        }
    }
}

/// Describes the stored schedules of a service that this release cannot evaluate, and that therefore have no effect.
pub fn rejected_schedules(state: &State, calendar: &mut dyn Calendar, job: JobHandle) -> Vec<String> {
    let Some(spec) = running_spec(state, job) else { return Vec::new() };
    let owner = schedule_owner(state, job);

    let describe = |(field, cron): (&str, &Cron)| {
        let reason = calendar.rejection(&cron.recurrence(), owner)?;
        Some(format!(
            "the schedule in `{field}` cannot be evaluated: {reason}; correct the spec and apply it"
        ))
    };
    spec.crons().filter_map(describe).collect()
}

/// Returns a service's minimum replica count at `time`, if its schedule raises it then.
pub fn scheduled_minimum(
    state: &State,
    calendar: &mut dyn Calendar,
    job: JobHandle,
    time: Timestamp,
) -> Option<u32> {
    let scaling = autoscaling(state, job)?;
    let mut schedules = Schedules { calendar, owner: schedule_owner(state, job), time: Some(time) };
    schedules.minimum(scaling).filter(|minimum| *minimum > scaling.min)
}

fn schedule_owner(state: &State, job: JobHandle) -> ScheduleOwner<'_> {
    let job = state.job(job);
    ScheduleOwner { tenant: &state.tenant(job.tenant).name, job: &job.name, calendar: None }
}

/// Returns the spec of a service, unless it is stopped or does not exist.
fn running_spec(state: &State, job: JobHandle) -> Option<&ServiceSpec> {
    let job = state.tables().jobs().get(job).filter(|job| job.enabled && !job.deleted)?;
    state.spec(job.spec).service.as_deref()
}

fn autoscaling(state: &State, job: JobHandle) -> Option<&Autoscaling> {
    running_spec(state, job)?.replicas.autoscaling()
}

impl History {
    fn new(replicas: u32, now: Millis) -> History {
        History { replicas, busy: now, loads: [0; AVERAGED].into(), needed: [(replicas, now)].into() }
    }

    /// Records a measurement, and returns the replica count that the load calls for.
    fn recommend(&mut self, scaling: &Autoscaling, measurement: &Measurement, now: Millis) -> u32 {
        self.loads.pop_front();
        self.loads.push_back(measurement.load);

        // Load never starts a service that is at zero. A wake-up or a raised minimum does.
        if self.replicas == 0 {
            return 0;
        }

        let load = self.loads.iter().copied().fold(0, u64::saturating_add) / AVERAGED as u64;
        let for_load = u32::try_from(load.div_ceil(AT_TARGET)).unwrap_or(u32::MAX).min(scaling.max);

        // Scale to zero only after the service has been known to be idle for the whole `idle` period.
        if measurement.is_busy || measurement.uncertain > 0 || for_load > 1 {
            self.busy = now;
        } else if scaling.min == 0 && now >= self.busy + scaling.idle {
            self.needed.clear();
            return 0;
        }

        // Without a target, one replica suffices, and without measurements, the count stays. Otherwise grow
        // if the load exceeds the tolerance, or else shrink, keeping one replica for each instance whose load
        // is uncertain.
        let needed = if scaling.target.is_none() {
            1
        } else if measurement.measured == 0 {
            self.replicas
        } else if load > u64::from(self.replicas) * TOLERATED {
            for_load
        } else {
            (for_load + measurement.uncertain).clamp(1, self.replicas)
        };

        // Recommend the largest recent count, so that a brief dip in load does not stop instances.
        self.needed.insert(needed, now);
        self.needed.retain(|_, at| now < *at + STABILIZATION);
        self.needed.last_key_value().map_or(needed, |(largest, _)| *largest)
    }
}

impl Samples {
    fn of<'a>(reports: impl Iterator<Item = &'a LoadReport>) -> Samples {
        let mut samples = Samples::default();
        for report in reports {
            samples.instances.extend(report.instances.iter().map(|load| (load.attempt, *load)));
            for traffic in &report.traffic {
                let active = samples.connections.entry(traffic.job).or_default();
                // Requests pile up while an instance starts, so the waiting ones would overstate the load.
                *active = active.saturating_add(traffic.active.saturating_sub(traffic.waiting));
            }
        }
        samples
    }

    fn measure(&self, state: &State, job: JobHandle, target: Option<&ScaleTarget>) -> Measurement {
        let connections = self.connections.get(&job).copied();
        // A service counts as busy during a rolling update, which needs an instance to show that the new version
        // works.
        let is_updating =
            state.service(job).is_some_and(|service| service.rollout.state == RolloutState::Rolling);
        let mut measurement =
            Measurement { is_busy: connections.is_some() || is_updating, ..Measurement::default() };

        let steps = state.index().active_runs_of(job).map(|run| state.step(state.run(run).step(0)));
        for attempt in steps.filter(|step| step.live > 0).filter_map(|step| state.latest_attempt(step, 0)) {
            if state.index().stopping().contains(&attempt) {
                continue;
            }

            // Ignore an instance's load until it has been ready once, since the load of starting up says
            // nothing about demand. From then on include it, even if overload makes the instance fail its
            // health check.
            let was_ready = state.tables().health().get(&attempt).is_some_and(|health| health.was_ready);
            let load = match self.instances.get(&attempt) {
                Some(sample) if was_ready => load_of(state, sample, target),
                _ => None,
            };

            measurement.load = measurement.load.saturating_add(load.unwrap_or(0));
            measurement.measured += u32::from(load.is_some());
            measurement.uncertain += u32::from(load.is_none() || !state.is_ready(attempt));
        }

        match target {
            Some(ScaleTarget::Connections(target)) => {
                measurement.load = ratio(connections.unwrap_or(0), (*target).into())
            }
            // A queue worker has work without having connections.
            Some(ScaleTarget::Metric { .. }) => measurement.is_busy |= measurement.load > 0,
            Some(ScaleTarget::Cpu(_)) | None => {}
        }
        measurement
    }
}

/// Returns an instance's contribution to the load, or `None` if the sample lacks it.
fn load_of(state: &State, sample: &InstanceLoad, target: Option<&ScaleTarget>) -> Option<u64> {
    match target {
        Some(ScaleTarget::Cpu(percent)) => {
            let request = state.task_spec(state.step_of_attempt(sample.attempt)).resources.get(CPU)?;
            Some(ratio(sample.cpu_millis?.saturating_mul(100), request.saturating_mul((*percent).into())))
        }
        Some(ScaleTarget::Metric { value_milli, .. }) => {
            let value = sample.metric.filter(|value| value.is_finite() && *value >= 0.0)?;
            #[allow(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "the cast saturates, and the value is not replicated"
            )]
            let milli = (value * 1_000.0).ceil() as u64;
            Some(ratio(milli, *value_milli))
        }
        Some(ScaleTarget::Connections(_)) | None => Some(0),
    }
}

/// Converts a measured value to load units, in which `target` corresponds to `AT_TARGET`.
fn ratio(value: u64, target: u64) -> u64 {
    value.saturating_mul(AT_TARGET).div_ceil(target.max(1))
}

/// Evaluates the cron expressions of one service.
struct Schedules<'a> {
    calendar: &'a mut dyn Calendar,
    owner: ScheduleOwner<'a>,
    time: Option<Timestamp>,
}

impl Schedules<'_> {
    /// Returns the current minimum replica count, or `None` if the schedule cannot be evaluated now.
    fn minimum(&mut self, scaling: &Autoscaling) -> Option<u32> {
        let mut minimum = scaling.min;
        for window in scaling.schedule.iter() {
            let when = window.cron.recurrence();
            let time = self.time?;
            if !self.calendar.supports(&when, self.owner) {
                return None;
            }

            // The window is open if its cron expression has fired within the last `duration`.
            let start = self.calendar.next_after(&when, self.owner, time - window.duration);
            let is_open = start.is_some_and(|start| start <= time);
            if is_open {
                minimum = minimum.max(window.min);
            }
        }
        Some(minimum)
    }

    /// Returns the scheduled time after `after`, if it has come. Several missed times count as one, which is now.
    fn due(&mut self, cron: &Cron, after: Timestamp) -> Option<Timestamp> {
        let when = cron.recurrence();
        let time = self.time?;
        if !self.calendar.supports(&when, self.owner) {
            return None;
        }

        let mut next = |after| self.calendar.next_after(&when, self.owner, after).filter(|at| *at <= time);
        let first = next(after)?;
        let missed_several = next(first).is_some();
        Some(if missed_several { time } else { first })
    }
}
