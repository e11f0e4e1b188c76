//! Serializes the tasks of a job as a user writes them: groups hold their members, and tasks their postconditions.
//!
//! This undoes the flattening that the parser does. In a `JobSpec`, all tasks are in one list and refer to
//! each other by position. A group is a synthetic *entry* task and *exit* task around members with dotted
//! names, and a task's postconditions are a separate task directly after it:
//!
//! ```text
//! in the JobSpec                   as written
//! 0  etl (entry)                   - name: etl
//! 1  etl.load                        tasks:
//! 2  the check of etl.load             - name: load
//! 3  etl (exit)                          postconditions: ...
//! ```

use std::collections::BTreeMap;

use berth_types::job_spec::PER_NODE;
use berth_types::job_spec::{
    ControlFlow, Count, JobSpec, ParamKind, ProgramSpec, TaskRole, TaskSpec, Trigger, local_name,
    resolve_name, scope_of,
};

use super::node::{Map, Node, list, literal, plain, quoted};
use super::{Purpose, task, transfer};

/// The positions of the listed tasks, by the name of their group.
type Members<'a> = BTreeMap<Option<&'a str>, Vec<usize>>;

/// Returns the field that a spec uses for these items.
pub(crate) fn count_field(job: &JobSpec, count: &Count) -> &'static str {
    match count {
        Count::Each(_) | Count::LengthOf { .. } => "for_each",
        Count::Param(name) if job.param(name).is_some_and(|param| param.kind == ParamKind::List) => {
            "for_each"
        }
        Count::Single | Count::Fixed(_) | Count::Param(_) | Count::PerNode => "count",
    }
}

/// Returns the key of the list that holds a task.
pub(super) fn list_of(task: &TaskSpec) -> &'static str {
    if task.service.is_some() { "services" } else { task.role.as_str() }
}

/// The tasks of a job, with an index by name.
pub(super) struct Tasks<'a> {
    job: &'a JobSpec,
    purpose: Purpose,
    /// The name of a group stands for its exit.
    by_name: BTreeMap<&'a str, &'a TaskSpec>,
}

impl<'a> Tasks<'a> {
    pub(super) fn of(job: &'a JobSpec, purpose: Purpose) -> Tasks<'a> {
        Tasks { job, purpose, by_name: job.tasks.iter().map(|task| (task.name.as_str(), task)).collect() }
    }

    /// Returns the lists `services`, `tasks`, `on_failure` and `finally`.
    pub(super) fn lists(&self) -> Map {
        let mut members = Members::new();
        for (position, task) in self.listed() {
            members.entry(scope_of(&task.name)).or_default().push(position);
        }

        // Services come first. The sort is stable, so the other tasks keep their order.
        let mut top_level = members.remove(&None).unwrap_or_default();
        top_level.sort_by_key(|position| self.job.tasks[*position].service.is_none());

        let key = |position: usize| list_of(&self.job.tasks[position]);
        top_level
            .chunk_by(|a, b| key(*a) == key(*b))
            .map(|positions| (key(positions[0]), Node::BlockList(self.nest(positions, &mut members))))
            .collect()
    }

    /// Returns the tasks at `positions`. Each group takes its own tasks out of `members`.
    fn nest(&self, positions: &[usize], members: &mut Members<'a>) -> Vec<Map> {
        let with_members = |&position: &usize| {
            let own = members.remove(&Some(self.job.tasks[position].name.as_str())).unwrap_or_default();
            self.fields(position, self.nest(&own, members))
        };
        positions.iter().map(with_members).collect()
    }

    /// Returns the tasks that a spec lists, with their positions. The entry of a group stands for it.
    pub(super) fn listed(&self) -> impl Iterator<Item = (usize, &'a TaskSpec)> + use<'a> {
        self.job.tasks.iter().enumerate().filter(|(_, task)| !task.is_exit() && !task.flow.is_postcondition)
    }

    /// Returns the shortest name by which `reader` can refer to the task at `position`, or to the task that it checks.
    fn reference(&self, reader: &TaskSpec, position: u16) -> &'a str {
        let tasks = &self.job.tasks;
        let is_check = tasks.get(usize::from(position)).is_some_and(|task| task.flow.is_postcondition);
        // A postcondition directly follows the task that it checks.
        let position = if is_check { position.saturating_sub(1) } else { position };
        let target = tasks.get(usize::from(position));
        let full = target.map_or("", |task| task.name.as_str());

        // Names resolve from the reader's group outward. For `a.b.load`, try `load`, then `b.load`, and take
        // the first that does not resolve to another task.
        let means_target = |name: &&str| {
            resolve_name(&reader.name, name, |name| self.by_name.get(name))
                .is_some_and(|found| found.name == full)
        };
        full.rmatch_indices('.').map(|(dot, _)| &full[dot + 1..]).find(means_target).unwrap_or(full)
    }

    /// Returns the fields of a listed task, or of a group with the given members.
    pub(super) fn fields(&self, position: usize, members: Vec<Map>) -> Map {
        let task = &self.job.tasks[position];
        let last = if task.is_entry() { self.by_name[task.name.as_str()] } else { task };
        let ControlFlow {
            condition,
            skip_exit_codes,
            setup,
            outputs,
            // A group keeps these on its exit, so they are read from `last`.
            allow_failure: _,
            fail_fast: _,
            // These follow from where the task is listed.
            group: _,
            after_each: _,
            is_postcondition: _,
        } = &task.flow;

        let mut after = Vec::from_iter(task.dependencies().map(|at| self.reference(task, at)));
        if self.purpose == Purpose::Diff {
            after.sort_unstable();
        }
        // Tasks in `on_failure` and `finally` can have other default rules, so write theirs out even if it is
        // `all_success`.
        let has_rule =
            task.trigger != Trigger::default() || (task.role != TaskRole::Main && !after.is_empty());

        let declared = self.job.data.as_ref().map_or(&[][..], |data| &data.outputs);
        let written = outputs.iter().filter_map(|at| declared.get(usize::from(*at)));

        let check = self.job.tasks.get(position + 1).filter(|next| next.flow.is_postcondition);
        let postconditions = match check.map(|check| &check.program) {
            Some(ProgramSpec::Wait(wait)) => Some(transfer::wait(wait)),
            _ => None,
        };

        Map::new()
            .field("name", quoted(local_name(&task.name)))
            .non_empty("after", list(after, quoted))
            .optional("trigger_rule", has_rule.then(|| plain(task.trigger.as_str())))
            .optional("if", condition.as_ref().map(|condition| quoted(condition.text())))
            .flag("setup", *setup)
            .optional("allow_failure", last.flow.allow_failure.map(plain))
            .flag("fail_fast", last.flow.fail_fast)
            .non_empty("skip_exit_codes", list(skip_exit_codes, plain))
            .optional(count_field(self.job, &task.count), self.items(task))
            .optional("max_parallel", last.placement.max_parallel.map(plain))
            .non_empty("outputs", list(written, |output| quoted(&output.uri.0)))
            .optional("postconditions", postconditions)
            .chain(task::fields(task, members, self.purpose))
    }

    /// Returns the value of a task's `count` or `for_each`. Returns `None` for a single task, and for a
    /// member that only inherits the value from its group.
    fn items(&self, task: &TaskSpec) -> Option<Node> {
        let group = scope_of(&task.name).and_then(|scope| self.by_name.get(scope));
        if group.is_some_and(|group| group.count != Count::Single) {
            return None;
        }

        Some(match &task.count {
            Count::Single => return None,
            Count::Fixed(count) => plain(count),
            Count::PerNode => plain(PER_NODE),
            Count::Param(name) => quoted(format_args!("${{params.{name}}}")),
            Count::Each(values) => list(values, literal),
            Count::LengthOf { task: source, key } => {
                quoted(format_args!("${{tasks.{}.outputs.{key}}}", self.reference(task, *source)))
            }
        })
    }
}
