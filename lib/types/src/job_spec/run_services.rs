//! Which tasks of a job use which of its run-scoped services (`docs/design/services.md#run-scoped-services`).
//!
//! A run-scoped service is a helper process, such as a test database, that lives only within one run. The
//! state machine stops it once no unfinished task uses it. Use is transitive: in the chain
//! `db -> migrate -> test`, both `migrate` and `test` use `db`. Tasks are in topological order, so one pass
//! over the spec computes each task's set from those of its direct dependencies.
//!
//! A `Footprint` measures the quota that tasks need. Services hold theirs while they wait for their users, so
//! a run makes progress only if there is also room for a user.

use std::ops::BitOr;

use super::{JobSpec, TaskRole, TaskSpec};
use crate::resources::NamedResources;

/// The maximum number of run-scoped services per job.
pub const RUN_SERVICES_MAX: usize = u32::BITS as usize;

/// A subset of a job's run-scoped services. Bit `n` stands for the job's `n`th service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ServiceSet(u32);

impl BitOr for ServiceSet {
    type Output = ServiceSet;

    fn bitor(self, other: ServiceSet) -> ServiceSet {
        ServiceSet(self.0 | other.0)
    }
}

/// The run-scoped services of a job, and their users. Tasks are identified by their positions in the spec.
///
/// An entry of `tasks` or `services` *uses* every service upstream of it. Tasks in `on_failure` and `finally` use none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RunServices {
    /// The position of each service in the spec. Its index in this list is its bit in a `ServiceSet`.
    positions: Vec<u16>,
    /// For each task, the services upstream of it.
    used: Vec<ServiceSet>,
    /// For each task, the services whose failure would fail it.
    required: Vec<ServiceSet>,
    /// Enough room to start any task that uses a service and is not one itself.
    pub largest_user: Footprint,
}

impl RunServices {
    /// Returns `None` if the job has no run-scoped services.
    pub fn of(spec: &JobSpec) -> Option<RunServices> {
        if !spec.has_run_services() {
            return None;
        }

        let mut services = RunServices::default();
        for (position, task) in (0u16..).zip(&spec.tasks) {
            // Unites the task's direct dependencies that are services with those dependencies' own entries in
            // `sets`.
            let inherit = |sets: &[ServiceSet]| {
                if task.role != TaskRole::Main {
                    return ServiceSet::default();
                }
                task.after.iter().fold(ServiceSet::default(), |all, &at| {
                    all | services.only(at) | sets.get(usize::from(at)).copied().unwrap_or_default()
                })
            };
            let used = inherit(&services.used);
            let required = if task.trigger.forbids_failure() {
                inherit(&services.required)
            } else {
                ServiceSet::default()
            };

            services.used.push(used);
            services.required.push(required);

            if task.service.is_some() && services.positions.len() < RUN_SERVICES_MAX {
                services.positions.push(position);
            } else if used != ServiceSet::default() {
                services.largest_user.cover(&Footprint::of(task));
            }
        }
        Some(services)
    }

    /// Returns the positions of the services, in ascending order.
    pub fn positions(&self) -> &[u16] {
        &self.positions
    }

    /// Returns the services that any of these tasks uses.
    pub fn used_by(&self, tasks: impl IntoIterator<Item = u16>) -> ServiceSet {
        tasks.into_iter().fold(ServiceSet::default(), |all, at| all | self.used[usize::from(at)])
    }

    /// Returns the services whose failure fails a task, because no trigger rule on the way to them accepts a failure.
    pub fn required_by(&self, task: u16) -> ServiceSet {
        self.required[usize::from(task)]
    }

    pub fn contains(&self, set: ServiceSet, service: u16) -> bool {
        set.0 & self.only(service).0 != 0
    }

    /// Returns the positions of the services in a set.
    pub fn members(&self, set: ServiceSet) -> impl Iterator<Item = u16> {
        self.positions.iter().copied().filter(move |at| self.contains(set, *at))
    }

    /// Returns the set that holds only this task. It is empty unless the task is a service.
    fn only(&self, task: u16) -> ServiceSet {
        ServiceSet(self.positions.binary_search(&task).map_or(0, |bit| 1 << bit))
    }
}

/// What tasks that run at the same time count against quotas.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Footprint {
    pub resources: NamedResources,
    /// See [`TaskSpec::memory_burst`].
    pub burst: u64,
    pub tasks: u64,
}

impl Footprint {
    /// Returns the least that a step needs to make progress: all tasks of a service or a gang, and otherwise one.
    pub fn of(task: &TaskSpec) -> Footprint {
        if task.control().is_some() {
            return Footprint::default();
        }

        let needs_all = task.service.is_some() || task.placement.gang;
        let tasks = if needs_all { task.count.fixed_size().unwrap_or(1) } else { 1 };
        let resources =
            task.resources.iter().map(|(name, amount)| (name.clone(), amount.saturating_mul(tasks)));
        Footprint { resources: resources.collect(), burst: task.memory_burst().saturating_mul(tasks), tasks }
    }

    /// Grows the footprint to make room for `other` as well.
    pub fn include(&mut self, other: &Footprint) {
        self.combine(other, u64::saturating_add);
    }

    /// Grows the footprint until `other` would fit in its place.
    pub fn cover(&mut self, other: &Footprint) {
        self.combine(other, u64::max);
    }

    fn combine(&mut self, other: &Footprint, combine: fn(u64, u64) -> u64) {
        for (name, amount) in &other.resources {
            let own = self.resources.entry(name.clone()).or_default();
            *own = combine(*own, *amount);
        }
        self.burst = combine(self.burst, other.burst);
        self.tasks = combine(self.tasks, other.tasks);
    }
}
