//! Data affinity: run directories and volumes that restrict a step's tasks to certain nodes.
//!
//! A step is one entry of a job's `tasks` within a run. The run directory holds the files that the tasks of
//! one run share, and a volume is a directory that outlives runs. Each is created on the node of the first
//! task that uses it, and later tasks must go to that "home" node. A run directory on a shared file system is
//! the exception, and is accessible from every node that has that file system. A node that cannot start the first task
//! does not become the home.
//!
//! Such a run cannot move when its home is drained. The draining node therefore keeps accepting the run's
//! tasks until the drain's deadline, and the drain waits for the run. A cordoned node makes no such
//! exception.
//!
//! Likewise, the check of a task's postconditions goes to that task's node if it reads the host (`docs/design/jobs.md`).

use berth_types::id::{JobHandle, NodeHandle, RunHandle, StepHandle, TaskHandle, TenantHandle};
use berth_types::job_spec::{Condition, ProgramSpec, VolumeMount};
use berth_types::model::{Attempt, AttemptState, FileLocation, Node, Run, Step, StepState, Volume, Writes};
use berth_types::reason::EndReason;
use berth_types::time::Timestamp;

use super::results::checked_step;
use super::tables;
use crate::State;
use crate::store::Change;

/// A borrowed [`FileLocation`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Location<'a> {
    Node(NodeHandle),
    Shared(&'a str),
}

impl<'a> From<&'a FileLocation> for Location<'a> {
    fn from(files: &'a FileLocation) -> Location<'a> {
        match files {
            FileLocation::Node(node) => Location::Node(*node),
            FileLocation::Shared(name) => Location::Shared(name),
        }
    }
}

/// Files that a step's tasks need and that are not available on every node.
#[derive(Debug, Clone, Copy)]
pub struct Affinity<'a> {
    pub files: Location<'a>,
    /// The volume name, or `None` for other files.
    pub volume: Option<&'a str>,
}

impl Affinity<'_> {
    /// Returns true if the files are accessible from the node.
    pub fn is_accessible_from(self, handle: NodeHandle, node: &Node) -> bool {
        match self.files {
            Location::Node(home) => home == handle,
            Location::Shared(name) => node.facts.shared.as_deref() == Some(name),
        }
    }

    /// Returns the only node that has the files, or `None` if they are in a shared directory.
    pub fn home(self) -> Option<NodeHandle> {
        match self.files {
            Location::Node(home) => Some(home),
            Location::Shared(_) => None,
        }
    }

    /// Returns how error messages refer to these files: `files`, or ``volume `data` ``.
    pub fn describe(self) -> String {
        self.volume.map_or_else(|| "files".to_owned(), |name| format!("volume `{name}`"))
    }
}

impl State {
    /// Returns the placement constraints that a step's run directory and volumes impose. A volume that has
    /// never been used is not bound to a node yet, so it imposes no constraint.
    pub fn affinities(&self, step: &Step) -> Vec<Affinity<'_>> {
        let run = self.run(step.run);
        let uses_run_dir = self.class(self.step_class(step)).uses_run_dir;
        let run_dir = if uses_run_dir { run.files.as_ref() } else { None };
        let files = run_dir.map(|files| Affinity { files: files.into(), volume: None });

        // If the checked node was removed, the check is placed anywhere, and fails to start.
        let checked_node = step.checked_node.filter(|node| self.tables.nodes().get(*node).is_some());
        let checked = checked_node.map(|node| Affinity { files: Location::Node(node), volume: None });

        let tenant = self.job(run.job).tenant;
        let volumes = self.volumes_for(step).filter_map(|(name, is_own)| {
            let key = (tenant, name);
            let ((_, name), Volume { files, .. }) = self.tables.volumes().get_key_value(&key)?;

            // Another step's volume constrains this step only because both need the same run directory. If
            // the volume's node keeps run directories on a shared file system, they need not run on the same
            // node.
            if !is_own && has_shared_run_dirs(self, files) {
                return None;
            }
            Some(Affinity { files: files.into(), volume: Some(name) })
        });
        files.into_iter().chain(checked).chain(volumes).collect()
    }

    /// Returns the volumes that constrain a step's placement, each with a flag that is true if the step
    /// itself uses the volume. Other steps' volumes can matter too, because the first task that uses the run
    /// directory pins all other tasks that use it to the same node.
    pub fn volumes_for(&self, step: &Step) -> impl Iterator<Item = (String, bool)> {
        let run = self.run(step.run);
        let record = self.spec_record(run.spec);
        let own = usize::from(step.position);
        let binds_run_dir = run.files.is_none() && self.class(record.classes[own]).uses_run_dir;
        let is_pinned =
            move |position: usize| binds_run_dir && self.class(record.classes[position]).uses_run_dir;

        let tasks = record.spec.tasks.iter().enumerate();
        let tasks = tasks.filter(move |(position, task)| {
            !task.volumes.is_empty() && (*position == own || is_pinned(*position))
        });
        tasks.flat_map(move |(position, task)| {
            task.volumes.iter().map(move |volume| (volume_name(run, volume), position == own))
        })
    }

    /// Returns the unfinished runs whose run directory is only on this node. If the node is draining or cordoned, also
    /// returns those that use its volumes. Instances of services are replaced instead of finishing, so they do not count.
    pub fn runs_held_by(&self, node: NodeHandle) -> impl Iterator<Item = RunHandle> + '_ {
        let is_closed = self.tables.nodes().get(node).is_some_and(|node| node.drain.is_some());
        let by_volume = if is_closed { Some(self.runs_held_by_volumes(node)) } else { None };

        let by_run_dir =
            self.index.runs_on(node).filter(|run| self.run(*run).cause.instance_index().is_none());
        by_run_dir.chain(by_volume.into_iter().flatten())
    }

    /// Returns the runs in progress that use a volume on this node, but do not have their run directory there.
    pub fn runs_held_by_volumes(&self, node: NodeHandle) -> impl Iterator<Item = RunHandle> + '_ {
        // Skip the scan of all runs if no tenant, starting from the lowest handle, has a volume here.
        let has_volumes = next_volume_owner(self, node, TenantHandle(0)).is_some();
        let running = if has_volumes { Some(self.index.running_runs().iter()) } else { None };

        let candidates = running.into_iter().flatten().map(|(.., run)| *run);
        candidates.filter(move |run| is_held_only_by_volume(self, self.run(*run), node))
    }

    /// Returns the open steps that have to check postconditions on this node.
    pub fn checks_on(&self, node: NodeHandle) -> impl Iterator<Item = StepHandle> + '_ {
        let keys = (node, StepHandle(0))..=(node, StepHandle(u64::MAX));
        self.index.checks_on_node().range(keys).map(|(_, step)| *step)
    }

    /// Returns true if a node's drain is waiting for the runs that the node holds.
    pub fn drain_awaits_runs(&self, node: NodeHandle) -> bool {
        if !lets_runs_finish(self, self.node(node)) {
            return false;
        }

        self.checks_on(node).next().is_some()
            || self.runs_held_by(node).any(|run| self.draining_homes(run).contains(&node))
    }

    /// Returns true if nothing remains for a node's drain to wait for.
    pub fn is_drained(&self, node: NodeHandle) -> bool {
        self.node(node).is_draining()
            && self.index.attempts_on(node).next().is_none()
            && !self.drain_awaits_runs(node)
    }

    /// Returns the draining nodes that let a run finish, because they have its run directory or one of its volumes.
    pub fn draining_homes(&self, run: RunHandle) -> Vec<NodeHandle> {
        let Some(run) = self.tables.runs().get(run) else { return Vec::new() };
        if self.index.draining().is_empty() || run.cause.instance_index().is_some() {
            return Vec::new();
        }

        let draining_since = |node: NodeHandle| {
            let drain = self.tables.nodes().get(node)?.drain.as_ref()?;
            (!drain.cordon).then_some(drain.since)
        };
        let mut homes = Vec::new();
        if let Some(FileLocation::Node(home)) = run.files
            && draining_since(home).is_some()
        {
            homes.push(home);
        }

        // New runs can keep arriving for a volume, and a drain that waited for them might never end. Only the
        // runs that began before the drain may finish.
        for home in volume_homes(self, run) {
            if draining_since(home).is_some_and(|since| has_begun_before(self, run, since)) {
                homes.push(home);
            }
        }
        homes
    }

    /// Like [`State::draining_homes`], but also has the node whose files the step checks.
    fn draining_homes_of_step(&self, step: &Step) -> Vec<NodeHandle> {
        let is_draining =
            |node: &NodeHandle| self.tables.nodes().get(*node).is_some_and(|node| node.is_draining());
        let mut homes = self.draining_homes(step.run);
        homes.extend(step.checked_node.filter(is_draining));
        homes
    }

    /// Returns a draining node that lets a step's run finish. Of several, it is the one whose files the step needs.
    pub fn draining_home(&self, step: &Step) -> Option<NodeHandle> {
        let homes = self.draining_homes_of_step(step);
        let first = *homes.first()?;
        let needed =
            self.affinities(step).into_iter().filter_map(Affinity::home).find(|home| homes.contains(home));
        Some(needed.unwrap_or(first))
    }

    /// Returns true if a draining node still accepts a step's tasks, because their run cannot move.
    pub fn may_finish_on(&self, step: &Step, node: NodeHandle) -> bool {
        self.draining_homes_of_step(step).contains(&node)
            && self.node(node).can_start_tasks()
            && lets_runs_finish(self, self.node(node))
    }

    /// Returns the locations that a step's tasks can write to.
    pub fn writes(&self, step: &Step) -> Writes {
        let volume = self.task_spec(step).volumes.iter().any(|volume| !volume.read_only);
        Writes { volume, run_dir: self.class(self.step_class(step)).uses_run_dir }
    }

    /// Returns the reason why the tenant's disk quota prevents placing a step's tasks on `node`, or `None` if
    /// it does not.
    pub fn disk_quota_rejection<'a>(&self, step: &Step, node: &'a Node) -> Option<&'a str> {
        let tenant = self.tenant(self.job(self.run(step.run).job).tenant);
        node.facts.disk_quota_rejection(&tenant.name, self.writes(step))
    }

    /// Returns a tenant's volume, if any task has used it.
    pub fn volume(&self, tenant: TenantHandle, name: &str) -> Option<&Volume> {
        self.tables.volumes().get(&(tenant, name.to_owned()))
    }
}

/// Ties a step that opens to the node of the task whose postconditions it checks, if they depend on the host. The tasks
/// of a larger array have no common node.
pub(super) fn pin_check(cx: &mut Change<'_>, handle: StepHandle) {
    let step = cx.state.step(handle);
    let Some(checked) = checked_step(cx.state, step) else { return };
    let ProgramSpec::Wait(wait) = &cx.state.task_spec(step).program else { return };

    let is_pinned = checked.size == 1 && wait.conditions.iter().any(Condition::depends_on_host);
    let attempt = if is_pinned { cx.state.attempt_numbered(checked, 0, None) } else { None };

    // A task that has failed or was marked may have been lost with its node. Nothing there is worth waiting for.
    let is_marked = checked.mark.is_some() || !checked.item_marks().is_empty();
    let has_succeeded = checked.state == StepState::Succeeded && !is_marked;
    let is_in_service = |node: &NodeHandle| {
        cx.state.tables.nodes().get(*node).is_some_and(|node| node.unschedulable_reason().is_none())
    };

    let node = attempt.map(|(.., node)| node).filter(|node| has_succeeded || is_in_service(node));
    tables::steps::update(cx.state, handle, |step| step.checked_node = node);
}

/// Returns true if one of a run's volumes ties it to a node, and its run directory does not.
fn is_held_only_by_volume(state: &State, run: &Run, node: NodeHandle) -> bool {
    // This lookup is cheaper than going through the run's tasks.
    let tenant = state.job(run.job).tenant;
    if next_volume_owner(state, node, tenant) != Some(tenant) {
        return false;
    }

    let is_service_instance = run.cause.instance_index().is_some();
    if is_service_instance || run.files == Some(FileLocation::Node(node)) {
        return false;
    }
    volume_homes(state, run).any(|home| home == node)
}

/// Returns the first tenant in handle order, beginning at `from`, that has a volume on a node.
fn next_volume_owner(state: &State, node: NodeHandle, from: TenantHandle) -> Option<TenantHandle> {
    let (home, tenant, _) = state.index.local_volumes().get_next(&(node, from, String::new()))?;
    (*home == node).then_some(*tenant)
}

/// Returns the node of each volume that one of a run's tasks mounts.
fn volume_homes<'a>(state: &'a State, run: &'a Run) -> impl Iterator<Item = NodeHandle> + 'a {
    let mounts = state.spec(run.spec).tasks.iter().flat_map(|task| &task.volumes);
    mounts.filter_map(move |mount| {
        let volume = state.volume(state.job(run.job).tenant, &volume_name(run, mount))?;
        let FileLocation::Node(home) = volume.files else { return None };
        Some(home)
    })
}

/// Returns true if a run started before a time, or is part of a parent run that did.
fn has_begun_before(state: &State, run: &Run, time: Timestamp) -> bool {
    let mut lineage =
        std::iter::successors(Some(run), |run| Some(state.run(state.run_with_id(run.cause.parent()?)?)));
    lineage.any(|run| run.started.is_some_and(|started| started < time))
}

/// Returns true while a node is draining and has not reached its deadline. A revoked node gets no such time.
fn lets_runs_finish(state: &State, node: &Node) -> bool {
    let Some(drain) = &node.drain else { return false };
    let is_revoked = state.identity(&node.name).is_some_and(|identity| identity.revoked);
    !drain.cordon && !is_revoked && drain.deadline.is_none_or(|deadline| state.time() < deadline)
}

/// Lets a run's directory go to another node if the only task that was to use it has never started.
pub(super) fn release_unused_run_dir(cx: &mut Change<'_>, task: TaskHandle) {
    let handle = cx.state.step(cx.state.task(task).step).run;
    let run = cx.state.run(handle);
    if run.files.is_none() || run.retries.is_some() {
        return;
    }

    cx.spend_on_reads(run.steps.into());
    if is_run_dir_unused(cx.state, task) {
        tables::runs::update(cx.state, handle, |run| run.files = None);
    }
}

fn is_run_dir_unused(state: &State, task: TaskHandle) -> bool {
    let task = state.task(task);
    let step = state.step(task.step);
    let is_other_user = |other: &Step| {
        other.position != step.position
            && other.state != StepState::Waiting
            && state.class(state.step_class(other)).uses_run_dir
    };
    if step.size > 1 || state.task_steps(state.run(step.run)).any(is_other_user) {
        return false;
    }

    let attempts = state.tables.attempts();
    let newest_first =
        std::iter::successors(attempts.get(task.latest), |attempt| attempts.get(attempt.previous.get()?));
    let failed_starts = newest_first.take_while(|attempt| has_failed_to_start(attempt)).count();
    u32::try_from(failed_starts) == Ok(step.attempts)
}

fn has_failed_to_start(attempt: &Attempt) -> bool {
    attempt.started.is_none()
        && matches!(attempt.state, AttemptState::Ended { reason: EndReason::StartFailed(_), .. })
}

/// Returns true if a step needs its run directory and the only node that had the directory was removed.
/// The step may still have live tasks if they were found running on another node after a restore.
pub(super) fn has_lost_run_dir(state: &State, step: &Step) -> bool {
    let Some(FileLocation::Node(home)) = state.run(step.run).files else { return false };
    state.tables.nodes().get(home).is_none() && state.class(state.step_class(step)).uses_run_dir
}

/// Returns the names of the volumes that a step's tasks mount, in the order of the spec.
pub(super) fn volume_names<'a>(state: &'a State, step: &Step) -> impl Iterator<Item = String> + use<'a> {
    let run = state.run(step.run);
    state.task_spec(step).volumes.iter().map(move |mount| volume_name(run, mount))
}

/// Returns true if a volume's node stores run directories on a shared file system.
fn has_shared_run_dirs(state: &State, files: &FileLocation) -> bool {
    let FileLocation::Node(home) = files else { return false };
    state.tables.nodes().get(*home).is_some_and(|node| node.facts.shared.is_some())
}

/// Returns the names of a tenant's volumes that have an owner, each with that service.
pub(crate) fn volume_owners(state: &State, tenant: TenantHandle) -> impl Iterator<Item = (&str, JobHandle)> {
    let volumes =
        state.tables.volumes().range((tenant, String::new())..).take_while(move |(key, _)| key.0 == tenant);
    volumes.filter_map(|((_, name), volume)| Some((name.as_str(), volume.owner?)))
}

fn volume_name(run: &Run, mount: &VolumeMount) -> String {
    mount.name_for(run.cause.instance_index().unwrap_or(0))
}
