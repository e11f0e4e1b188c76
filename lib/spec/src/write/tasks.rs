//! Serializes the tasks of a job as a user writes them: groups hold their members, and tasks their postconditions.

use std::collections::BTreeMap;
use std::fmt::Write;

use berth_types::job_spec::{
    ControlFlow, Count, JobSpec, ParamKind, ProgramSpec, TaskRole, TaskSpec, Trigger, local_name,
    resolve_name, scope_of,
};

use super::{list, list_of, literals, task_field, task_fields, template, transfer};
use crate::diagnostic::wording::double_quote;

/// The number of spaces by which the members of a group are indented beyond it.
const GROUP_INDENT: usize = 4;

/// Returns the field that a spec uses for these items.
pub(crate) fn count_field(job: &JobSpec, count: &Count) -> &'static str {
    match count {
        Count::Each(_) | Count::LengthOf { .. } => "for_each",
        Count::Param(name) if job.param(name).is_some_and(|param| param.kind == ParamKind::List) => {
            "for_each"
        }
        Count::Single | Count::Fixed(_) | Count::Param(_) => "count",
    }
}

/// Appends the lists `services`, `tasks`, `on_failure` and `finally`.
pub(super) fn write(job: &JobSpec, text: &mut String) {
    let tasks = Tasks::of(job);
    let mut members: BTreeMap<Option<&str>, Vec<usize>> = BTreeMap::new();
    for (position, task) in tasks.listed() {
        members.entry(scope_of(&task.name)).or_default().push(position);
    }
    let mut top_level = members.remove(&None).unwrap_or_default();
    top_level.sort_by_key(|position| job.tasks[*position].service.is_none());
    let mut pending = Vec::from_iter(top_level.into_iter().rev().map(|position| (position, 0)));
    let mut current = None;
    while let Some((position, depth)) = pending.pop() {
        let task = &job.tasks[position];
        if current.replace(list_of(task)) != Some(list_of(task)) {
            let _ = writeln!(text, "{}:", list_of(task));
        }
        let indent = " ".repeat(depth * GROUP_INDENT);
        for (index, (field, value)) in tasks.fields(position, false).into_iter().enumerate() {
            let mark = if index == 0 { "-" } else { " " };
            for line in format!("  {mark} {}", task_field(task, field, value)).split('\n') {
                let _ = writeln!(text, "{}{line}", if line.is_empty() { "" } else { &indent });
            }
        }
        let inner = members.remove(&Some(task.name.as_str())).unwrap_or_default();
        pending.extend(inner.into_iter().rev().map(|position| (position, depth + 1)));
    }
}

/// The tasks of a job, with an index by name.
pub(super) struct Tasks<'a> {
    job: &'a JobSpec,
    /// The name of a group stands for its exit.
    by_name: BTreeMap<&'a str, &'a TaskSpec>,
}

impl<'a> Tasks<'a> {
    pub(super) fn of(job: &'a JobSpec) -> Tasks<'a> {
        Tasks { job, by_name: job.tasks.iter().map(|task| (task.name.as_str(), task)).collect() }
    }

    /// Returns the tasks that a spec lists, with their positions. The entry of a group stands for it.
    pub(super) fn listed(&self) -> impl Iterator<Item = (usize, &'a TaskSpec)> + use<'a> {
        self.job.tasks.iter().enumerate().filter(|(_, task)| !task.is_exit() && !task.flow.is_postcondition)
    }

    /// Returns the shortest name by which `reader` can refer to the task at `position`, or to the task that it checks.
    fn reference(&self, reader: &TaskSpec, position: u16) -> &'a str {
        let tasks = &self.job.tasks;
        let is_check = tasks.get(usize::from(position)).is_some_and(|task| task.flow.is_postcondition);
        let target = tasks.get(usize::from(position.saturating_sub(is_check.into())));
        let full = target.map_or("", |task| task.name.as_str());
        let means_target = |name: &&str| {
            resolve_name(&reader.name, name, |name| self.by_name.get(name))
                .is_some_and(|found| found.name == full)
        };
        full.rmatch_indices('.').map(|(dot, _)| &full[dot + 1..]).find(means_target).unwrap_or(full)
    }

    /// Returns the fields of a listed task as (spec key, YAML value) pairs. `sorts_after` puts `after` in alphabetical order.
    pub(super) fn fields(&self, position: usize, sorts_after: bool) -> Vec<(&'static str, String)> {
        let task = &self.job.tasks[position];
        let last = if task.is_entry() { self.by_name[task.name.as_str()] } else { task };
        let ControlFlow {
            condition,
            skip_exit_codes,
            setup,
            outputs,
            // See `last`.
            allow_failure: _,
            fail_fast: _,
            // These follow from where the task is listed.
            group: _,
            after_each: _,
            is_postcondition: _,
        } = &task.flow;
        let mut after = Vec::from_iter(task.dependencies().map(|at| self.reference(task, at)));
        if sorts_after {
            after.sort_unstable();
        }
        let has_rule =
            task.trigger != Trigger::default() || (task.role != TaskRole::Main && !after.is_empty());
        let declared = self.job.data.as_ref().map_or(&[][..], |data| &data.outputs);
        let written = outputs.iter().filter_map(|at| declared.get(usize::from(*at)));
        let check = self.job.tasks.get(position + 1).filter(|next| next.flow.is_postcondition);
        let flag = |field, is_set: bool| is_set.then(|| (field, "true".to_owned()));
        let fields = [
            Some(("name", double_quote(local_name(&task.name)))),
            (!after.is_empty()).then(|| ("after", list(after.iter().copied().map(double_quote)))),
            has_rule.then(|| ("trigger_rule", task.trigger.as_str().to_owned())),
            condition.as_ref().map(|condition| ("if", double_quote(condition.text()))),
            flag("setup", *setup),
            last.flow.allow_failure.map(|allowed| ("allow_failure", allowed.to_string())),
            flag("fail_fast", last.flow.fail_fast),
            (!skip_exit_codes.is_empty())
                .then(|| ("skip_exit_codes", list(skip_exit_codes.iter().map(i32::to_string)))),
            self.items(task).map(|items| (count_field(self.job, &task.count), items)),
            last.placement.max_parallel.map(|limit| ("max_parallel", limit.to_string())),
            (!outputs.is_empty()).then(|| ("outputs", list(written.map(|output| template(&output.uri.0))))),
            match check.map(|check| &check.program) {
                Some(ProgramSpec::Wait(wait)) => Some(("postconditions", transfer::wait(wait))),
                _ => None,
            },
        ];
        task_fields(task, fields.into_iter().flatten().collect())
    }

    /// Formats a task's own items. A member of a mapped group has none.
    fn items(&self, task: &TaskSpec) -> Option<String> {
        let group = scope_of(&task.name).and_then(|scope| self.by_name.get(scope));
        Some(match &task.count {
            _ if group.is_some_and(|group| group.count != Count::Single) => return None,
            Count::Single => return None,
            Count::Fixed(count) => count.to_string(),
            Count::Param(name) => double_quote(&format!("${{params.{name}}}")),
            Count::Each(values) => literals(values),
            Count::LengthOf { task: source, key } => {
                double_quote(&format!("${{tasks.{}.outputs.{key}}}", self.reference(task, *source)))
            }
        })
    }
}
