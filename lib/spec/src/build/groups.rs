//! Flattens nested groups of tasks into the job's task lists (`docs/design/jobs.md#groups`).
//!
//! A group is an item of `tasks` that has `tasks` of its own, its members. Before the parser checks
//! dependencies, each group is replaced with its members between two boundary tasks, an entry and an exit.
//! The members get full names, which start with the group's:
//!
//! ```text
//! before   etl { fetch, load }
//! after    etl (entry), etl.fetch, etl.load, etl (exit)
//! ```
//!
//! A task with `count` or `for_each` is an array, which runs once per item. A group with one of them is
//! called mapped, and its items are copied to its members and its exit.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use berth_types::job_spec::{Boundary, ParamKind, TASKS_MAX, resolve_name, scope_of};

use crate::code::Code;
use crate::fields::{JobFields, TaskFields};
use crate::reader::{Reader, Slot, Spanned};
use crate::shape::flow::Members;
use crate::shape::job::{Params, TaskList};
use crate::shape::task::CountShape;

/// The limit on the values that groups pass on to their members, in bytes of memory.
const COPIED_BYTES_MAX: usize = 16 << 20;

type Task = Spanned<TaskFields>;

/// Flattens all groups, and sets `count` in every array. Returns `None` after reporting an error.
pub(crate) fn flatten(job: &mut JobFields, reader: &mut Reader<'_>) -> Option<()> {
    let mut lists: Vec<&mut TaskList> = Vec::new();
    for slot in [&mut job.tasks, &mut job.on_failure, &mut job.finally] {
        let Slot::Valid(Spanned { value: list, .. }) = slot else { continue };
        append(mem::take(&mut list.tasks), None, list, reader)?;
        list.roles.resize(list.tasks.len(), Default::default());
        lists.push(list);
    }

    let mut tasks = Vec::from_iter(lists.into_iter().flat_map(|list| &mut list.tasks));
    for task in &mut tasks {
        merge_for_each(&mut task.value, job.params.value(), reader);
    }

    if tasks.iter().all(|task| task.value.boundary().is_none()) {
        return Some(());
    }
    pass_on_items(tasks, reader)
}

/// Adds the entries of one list to `list`. `scope` is the full name of their group.
fn append(
    entries: Vec<Task>,
    scope: Option<&str>,
    list: &mut TaskList,
    reader: &mut Reader<'_>,
) -> Option<()> {
    for mut entry in entries {
        if list.tasks.len() >= TASKS_MAX {
            let message = format!("the job has more than {TASKS_MAX} tasks, counting each group as two");
            return reader.reject(entry.diagnostic(Code::TooLarge, message));
        }

        if let (Some(scope), Slot::Valid(name)) = (scope, &mut entry.value.name) {
            name.value.0.insert_str(0, &format!("{scope}."));
        }

        let members = match mem::take(&mut entry.value.tasks) {
            Slot::Absent => {
                list.tasks.push(entry);
                continue;
            }
            Slot::Invalid => return None,
            Slot::Valid(members) => members,
        };

        // The group becomes its own entry, and the fields that concern its result move to the exit.
        let boundary = |boundary| Slot::Valid(members.with(Members::Boundary(boundary)));
        entry.value.tasks = boundary(Boundary::Entry);
        let exit = TaskFields {
            name: entry.value.name.clone(),
            tasks: boundary(Boundary::Exit),
            allow_failure: mem::take(&mut entry.value.allow_failure),
            fail_fast: mem::take(&mut entry.value.fail_fast),
            max_parallel: mem::take(&mut entry.value.max_parallel),
            incomplete: entry.value.incomplete,
            ..TaskFields::default()
        };
        let exit = entry.with(exit);
        let name = entry.value.name.value()?.0.clone();

        list.tasks.push(entry);
        if let Members::Listed(members) = members.value {
            list.complete &= members.complete;
            append(members.tasks, Some(&name), list, reader)?;
        }
        list.tasks.push(exit);
    }
    Some(())
}

/// Moves `for_each` to `count`, after checking that a parameter has the type for the field that names it.
fn merge_for_each(task: &mut TaskFields, params: Option<&Params>, reader: &mut Reader<'_>) {
    let kind_of = |count: &CountShape| {
        let CountShape::Param(name) = count else { return None };
        let (_, param) = params?.0.iter().find(|(known, _)| known == name)?;
        Some(param.value.kind.value()?.0)
    };

    if let Some(count) = task.count.valid().filter(|count| kind_of(&count.value) == Some(ParamKind::List)) {
        let error =
            count.diagnostic(Code::IllegalValue, "`count` takes a number, but this parameter is a list");
        reader.report(error.help("for one index per value, use `for_each`"));
    }

    match mem::take(&mut task.for_each) {
        Slot::Absent => {}
        Slot::Invalid => task.count = Slot::Invalid,
        Slot::Valid(Spanned { value, span, key, path }) => {
            let values = Spanned { value: value.0, span, key, path };
            if let Some(count) = task.count.valid() {
                let error = values.diagnostic(Code::IllegalValue, "`for_each` cannot be used with `count`");
                reader.report(error.related(count.span, "set here").help("remove one of the two"));
            } else if kind_of(&values.value) == Some(ParamKind::Integer) {
                let message = "`for_each` takes values, but this parameter is an integer";
                reader.report(values.diagnostic(Code::IllegalValue, message).help("use `count`"));
            }
            task.count = Slot::Valid(values);
        }
    }
}

/// Copies the `count` of each mapped group to its members and its exit. An entry precedes its members, so one
/// pass also handles nested groups.
fn pass_on_items(tasks: Vec<&mut Task>, reader: &mut Reader<'_>) -> Option<()> {
    let names = BTreeSet::from_iter(tasks.iter().map(|task| task.value.full_name().to_owned()));
    let mut items: BTreeMap<String, Slot<CountShape>> = BTreeMap::new();
    let mut copied = 0;

    for Spanned { value: task, .. } in tasks {
        let name = task.full_name().to_owned();
        let group =
            if task.boundary() == Some(Boundary::Exit) { Some(name.as_str()) } else { scope_of(&name) };
        match (group.and_then(|group| items.get(group)), &mut task.count) {
            (Some(Slot::Valid(outer)), Slot::Valid(own)) => {
                let error = own.diagnostic(
                    Code::IllegalValue,
                    "a task in a mapped group cannot have indexes of its own",
                );
                let help = "give the group a list of all combinations, or move the task to a child job";
                return reader.reject(error.related(outer.span, "the group's indexes").help(help));
            }
            (Some(outer @ (Slot::Valid(_) | Slot::Invalid)), own) => {
                if let Some(Spanned { value: CountShape::Each(values), .. }) = outer.valid() {
                    copied += values.iter().map(|value| size_of::<String>() + value.len()).sum::<usize>();
                }
                if copied > COPIED_BYTES_MAX
                    && let Some(outer) = outer.valid()
                {
                    let error =
                        outer.diagnostic(Code::TooLarge, "the job is too large once its groups are expanded");
                    return reader.reject(error.help("take long lists from an output"));
                }
                own.clone_from(outer);
                check_whole_array_conditions(task, reader);
            }
            // The items come from another task's output. Resolve that task's name before it is copied to any
            // members, because the same short name could mean a different task inside the group.
            (_, Slot::Valid(Spanned { value: CountShape::LengthOf { task: source, .. }, .. })) => {
                if let Some(full) = resolve_name(&name, source, |full| names.get(full)) {
                    source.clone_from(full);
                }
            }
            _ => {}
        }

        if task.boundary() == Some(Boundary::Entry) {
            items.insert(name, task.count.clone());
        }
    }
    Some(())
}

fn check_whole_array_conditions(member: &TaskFields, reader: &mut Reader<'_>) {
    for conditions in [&member.preconditions, &member.postconditions].into_iter().filter_map(Slot::valid) {
        let message =
            "these conditions apply to a whole array, but the tasks of a mapped group start index by index";
        reader.report(
            conditions.diagnostic(Code::IllegalValue, message).help("move them to a separate `wait` task"),
        );
    }
}

#[cfg(test)]
mod tests;
