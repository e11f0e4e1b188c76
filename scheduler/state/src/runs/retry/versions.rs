//! Compares the version of a job that a run has with the one that its retry is to use, so that their results are never
//! mixed silently.
//!
//! By default a retry uses the run's own version, and nothing here applies. A user who has fixed the job can
//! ask for the current version instead. The run keeps its records, so both versions must have the same tasks
//! and dependencies. A task whose result is reused must also do the same work in both. Giving it more memory
//! is fine, but after a change to its command the user has to rerun it with `--from`.

use berth_types::command::reply::Rejection;
use berth_types::id::SpecHandle;
use berth_types::job_spec;
use berth_types::job_spec::template::{Template, Variable};
use berth_types::job_spec::{Control, Count, JobSpec, ProgramSpec, PythonEntry, TaskSpec};
use berth_types::model::{Run, RunState, Step};

use super::kept::keeps_result;
use super::plan::{StepAction, reject, roots};
use crate::State;

/// The script through which the Python SDK calls a function. Its arguments only show people where the function is.
/// What it calls, and a digest of that code, are in the task's files.
const FUNCTION_ENTRY_POINT: &str = ".berth/run.py";

pub(super) struct Versions<'a> {
    state: &'a State,
    run: &'a Run,
    spec: SpecHandle,
    version: u64,
    /// The parameters for which the run uses a default that has changed.
    changed_params: Vec<&'a str>,
}

impl<'a> Versions<'a> {
    /// With `current`, the retry uses the job's latest version, which must have the same graph.
    pub(super) fn new(state: &'a State, run: &'a Run, current: bool) -> Result<Versions<'a>, Rejection> {
        let job = state.job(run.job);
        if !current || job.version == run.version {
            return Ok(Versions {
                state,
                run,
                spec: run.spec,
                version: run.version,
                changed_params: Vec::new(),
            });
        }
        if run.state == RunState::Active {
            return Err(reject(run, "it cannot move to another version of its job before it has finished"));
        }

        let old = state.spec(run.spec);
        let new = state.spec(job.spec);
        let values = run.params.as_deref().cloned().unwrap_or_default();
        if let Some(what) = difference(old, new).or_else(|| job_spec::params_error(&new.params, &values)) {
            return Err(Rejection::SpecDiffers { version: job.version, what });
        }

        let changed = new.params.iter().filter(|param| {
            !values.contains_key(&param.name)
                && old.param(&param.name).is_some_and(|old| old.default != param.default)
        });
        let changed_params = changed.map(|param| param.name.as_str()).collect();
        Ok(Versions { state, run, spec: job.spec, version: job.version, changed_params })
    }

    /// Returns the spec and the version number that the retry uses.
    pub(super) fn target(&self) -> (SpecHandle, u64) {
        (self.spec, self.version)
    }

    pub(super) fn spec(&self) -> &'a JobSpec {
        self.state.spec(self.spec)
    }

    /// Returns the old and the new definition of a task, or `None` if the retry keeps the run's version.
    fn definitions(&self, position: u16) -> Option<(&'a TaskSpec, &'a TaskSpec)> {
        if self.spec == self.run.spec {
            return None;
        }

        let at = usize::from(position);
        Some((&self.state.spec(self.run.spec).tasks[at], &self.spec().tasks[at]))
    }

    fn has_new_items(&self, position: u16) -> bool {
        let Some((old, new)) = self.definitions(position) else { return false };

        old.count != new.count
            || matches!(&new.count, Count::Param(name) if self.changed_params.contains(&name.as_str()))
    }

    /// Returns true if something has changed that decides whether a task starts.
    pub(super) fn has_new_gate(&self, position: u16) -> bool {
        let Some((old, new)) = self.definitions(position) else { return false };
        if old.trigger != new.trigger
            || old.flow.condition != new.flow.condition
            || self.has_new_items(position)
        {
            return true;
        }

        let Some(condition) = &new.flow.condition else { return false };
        self.changed_params.iter().any(|name| condition.may_read_param(name))
    }

    /// Returns true if a task may now produce another result. Its resources, limits and retries do not count.
    fn has_new_work(&self, position: u16) -> bool {
        let Some((old, new)) = self.definitions(position) else { return false };

        let mut params = new.templates().flat_map(Template::variables).filter_map(Variable::param);
        !is_same_program(&old.program, &new.program)
            || old.env != new.env
            || old.files != new.files
            || old.container.entrypoint != new.container.entrypoint
            || old.container.work_dir != new.container.work_dir
            || old.volumes != new.volumes
            || params.any(|name| self.changed_params.contains(&name))
            || self.has_new_gate(position)
    }

    /// Rejects a retry that keeps the result of a task whose definition has changed. Running it again without being asked
    /// could duplicate its effects.
    pub(super) fn check_kept_results(&self, actions: &[StepAction]) -> Result<(), Rejection> {
        let is_stale = |(step, action): (&Step, &StepAction)| {
            keeps_result(self.state, step, action) && self.has_new_work(step.position)
        };
        let stale: Vec<bool> =
            self.run.step_handles().map(|step| self.state.step(step)).zip(actions).map(is_stale).collect();
        let Some(first) = stale.iter().position(|is_stale| *is_stale) else { return Ok(()) };

        let cause = format!(
            "task `{}` is different in version {}, so its results cannot be reused; to rerun it, add `{}`",
            self.spec().tasks[first].name,
            self.version,
            roots(self.spec(), &stale)
        );
        Err(reject(self.run, &cause))
    }
}

/// Compares what two programs do. A fix often adds a package for the whole job, so packages only cause a warning.
fn is_same_program(old: &ProgramSpec, new: &ProgramSpec) -> bool {
    match (old, new) {
        (
            ProgramSpec::Python { python: old, args: old_args },
            ProgramSpec::Python { python: new, args: new_args },
        ) => {
            let is_function = matches!(&new.entry, PythonEntry::Script(path) if path == FUNCTION_ENTRY_POINT);
            old.entry == new.entry && (is_function || old_args == new_args)
        }
        (ProgramSpec::Exec { command: old }, ProgramSpec::Exec { command: new }) => {
            without_location(old) == without_location(new)
        }
        (
            ProgramSpec::Container { image: old_image, command: old },
            ProgramSpec::Container { image: new_image, command: new },
        ) => old_image == new_image && without_location(old) == without_location(new),
        _ => old == new,
    }
}

/// Returns a command without the arguments of [`FUNCTION_ENTRY_POINT`].
fn without_location(command: &[Template]) -> &[Template] {
    let is_entry_point =
        |word: &Template| word.to_literal().is_some_and(|path| path.ends_with(FUNCTION_ENTRY_POINT));
    command.iter().position(is_entry_point).map_or(command, |at| &command[..=at])
}

/// Describes the first difference in task names, order or dependencies between two specs, if there is one.
fn difference(old: &JobSpec, new: &JobSpec) -> Option<String> {
    for (old, new) in old.tasks.iter().zip(&new.tasks) {
        if old.name != new.name {
            return Some(format!("it has task `{}` instead of `{}`", new.name, old.name));
        }
        if old.control().map(Control::as_str) != new.control().map(Control::as_str)
            || old.service.is_some() != new.service.is_some()
        {
            return Some(format!("task `{}` is a different kind of task", new.name));
        }
        if old.after != new.after || old.flow.after_each != new.flow.after_each {
            return Some(format!("task `{}` has different dependencies", new.name));
        }
    }

    let old = old.tasks.len();
    let new = new.tasks.len();
    (old != new).then(|| format!("it has {new} tasks, but the run has {old}"))
}
