//! Replaces task groups with their members, so that scheduling knows nothing about groups (`docs/adr/0100`).

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use berth_types::job_spec::{AllowFailure, Predicate, TASKS_MAX, Trigger};

use crate::code::Code;
use crate::diagnostic::wording::{escape, quote};
use crate::fields::{JobFields, TaskFields};
use crate::reader::{Reader, Slot, Spanned};
use crate::shape::flow::{AllowFailureShape, PredicateText};
use crate::shape::job::TaskList;
use crate::shape::task::CountShape;
use crate::shape::text::Name;

/// The limit on what groups copy to their members and dependents, in bytes of memory.
const COPIED_BYTES_MAX: usize = 16 << 20;
const DEPENDENCY_BYTES: usize = 256;

type Task = Spanned<TaskFields>;
type Names = Vec<Spanned<Name>>;

/// Flattens all groups, and adds each task's `after_each` to its `after`. Returns `None` after reporting an error.
pub(crate) fn flatten(job: &mut JobFields, reader: &mut Reader<'_>) -> Option<()> {
    let mut groups = Groups {
        reader,
        last_tasks: BTreeMap::new(),
        handlers: BTreeSet::new(),
        after_handlers: BTreeMap::new(),
        copied: 0,
    };
    let mut lists: Vec<&mut TaskList> = Vec::new();
    for slot in [&mut job.tasks, &mut job.on_failure, &mut job.finally] {
        let Slot::Valid(Spanned { value: list, .. }) = slot else { continue };
        groups.append(mem::take(&mut list.tasks), list)?;
        list.roles.resize(list.tasks.len(), Default::default());
        lists.push(list);
    }
    for task in lists.into_iter().flat_map(|list| &mut list.tasks) {
        groups.check_name(task)?;
        groups.resolve(&mut task.value)?;
    }
    // The other lists have their own default rules.
    job.tasks
        .value()
        .into_iter()
        .flat_map(|list| &list.tasks)
        .try_for_each(|task| groups.check_default_trigger(&task.value))
}

struct Groups<'a, 's> {
    reader: &'a mut Reader<'s>,
    /// For each group, the members that no other member depends on, except as a handler. They stand for the group
    /// in `after`.
    last_tasks: BTreeMap<String, Vec<Name>>,
    /// The members that run only if another member has failed.
    handlers: BTreeSet<String>,
    /// For each task after a group that ends with a handler, that handler and where the task names the group.
    after_handlers: BTreeMap<String, Spanned<Name>>,
    copied: usize,
}

impl Groups<'_, '_> {
    fn append(&mut self, entries: Vec<Task>, list: &mut TaskList) -> Option<()> {
        for mut entry in entries {
            self.check_implicit_trigger(&entry.value)?;
            match mem::replace(&mut entry.value.tasks, Slot::Absent) {
                Slot::Invalid => return None,
                Slot::Absent if list.tasks.len() == TASKS_MAX => {
                    let message = format!("the job has more than {TASKS_MAX} tasks");
                    return self.reader.reject(entry.diagnostic(Code::TooLarge, message));
                }
                Slot::Absent => {
                    if let Some(each) = entry.value.after_each.valid() {
                        add_names(&mut entry.value.after, each);
                    }
                    list.tasks.push(entry);
                }
                Slot::Valid(mut members) => {
                    let label = entry.value.display_group.valid().or(entry.value.name.valid())?;
                    for Spanned { value: member, .. } in &mut members.value.0.tasks {
                        if matches!(member.display_group, Slot::Absent) {
                            member.display_group = Slot::Valid(label.clone());
                        }
                    }
                    let first = list.tasks.len();
                    list.complete &= members.value.0.complete;
                    self.append(members.value.0.tasks, list)?;
                    self.apply(&entry, &mut list.tasks[first..])?;
                }
            }
        }
        Some(())
    }

    /// A condition on results implies `when: all_done`. That must not hide the failure of a task that it does not mention.
    fn check_implicit_trigger(&mut self, task: &TaskFields) -> Option<()> {
        let is_implicit = task.tests_results() && task.when.valid().is_none();
        let Some(condition) = task.condition.valid().filter(|_| is_implicit) else { return Some(()) };
        let upstream = task.after.value().into_iter().chain(task.after_each.value()).flatten();
        let is_ignored = |name: &&String| !condition.value.0.sources().any(|source| source == name.as_str());
        let Some(name) = upstream.map(|name| &name.value.0).find(is_ignored) else { return Some(()) };
        let message = format!("`if` tests results, so this task would run even if `{name}` failed");
        let help =
            format!("also test the result of `{name}`, or set `when` explicitly, for example to `all_done`");
        self.reader.reject(condition.diagnostic(Code::IllegalValue, message).help(help))
    }

    /// Rejects a task that would be skipped whenever the group before it succeeds.
    fn check_default_trigger(&mut self, task: &TaskFields) -> Option<()> {
        let name = task.name.value().filter(|_| matches!(task.when, Slot::Absent) && !task.tests_results());
        let Some(handler) = name.and_then(|name| self.after_handlers.get(&name.0)) else { return Some(()) };
        let message = format!(
            "this group ends with {}, which is skipped unless a task fails, so the task after it would be skipped too",
            quote(&handler.value.0)
        );
        self.reader.reject(handler.diagnostic(Code::IllegalValue, message).help("add `when: none_failed`"))
    }

    /// Passes the fields of a group on to its members, whose own groups are already flattened.
    fn apply(&mut self, group: &Task, members: &mut [Task]) -> Option<()> {
        self.check_name(group)?;
        let names: BTreeSet<String> =
            members.iter().filter_map(|task| Some(task.value.name.value()?.0.clone())).collect();
        let mut last = names.clone();
        for Spanned { value: member, .. } in members {
            self.resolve(member)?;
            let after = member.after.value().into_iter().flatten();
            let inside: Names = after.filter(|name| names.contains(&name.value.0)).cloned().collect();
            let is_handler = match member.when.value().and_then(|when| when.0) {
                Some(Trigger::OneFailed | Trigger::AllFailed | Trigger::AllDoneMinOneFailed) => {
                    !inside.is_empty()
                }
                Some(_) => false,
                None => {
                    !member.tests_results() && inside.iter().any(|name| self.handlers.contains(&name.value.0))
                }
            };
            self.handlers.extend(member.name.value().filter(|_| is_handler).map(|name| name.0.clone()));
            // The success of a handler must not hide the failure that it responds to.
            for name in inside.iter().filter(|name| !is_handler || self.handlers.contains(&name.value.0)) {
                last.remove(&name.value.0);
            }
            // The other members are skipped along with their upstream tasks.
            if inside.is_empty() || member.when.valid().is_some() || member.tests_results() {
                self.inherit_condition(&group.value, member)?;
            }
            if inside.is_empty() {
                self.inherit_dependencies(&group.value, member)?;
            }
            self.inherit_items(&group.value, member, inside)?;
        }
        self.last_tasks.insert(group.value.name.value()?.0.clone(), last.into_iter().map(Name).collect());
        Some(())
    }

    fn inherit_dependencies(&mut self, group: &TaskFields, member: &mut TaskFields) -> Option<()> {
        if let Some(after) = group.after.valid() {
            self.charge(after, after.value.len() * DEPENDENCY_BYTES)?;
            add_names(&mut member.after, after);
        }
        self.inherit("when", &group.when, &mut member.when)
    }

    fn inherit_condition(&mut self, group: &TaskFields, member: &mut TaskFields) -> Option<()> {
        let Some(outer) = group.condition.valid() else { return Some(()) };
        let Slot::Valid(own) = &mut member.condition else {
            member.condition = group.condition.clone();
            return Some(());
        };
        match Predicate::parse(&format!("({}) && ({})", outer.value.0.text(), own.value.0.text())) {
            Ok(both) => own.value = PredicateText(both),
            Err(error) => {
                let message = format!("cannot combine `if` with that of the group: {}", escape(&error));
                return self.reader.reject(own.diagnostic(Code::IllegalValue, message));
            }
        }
        Some(())
    }

    /// Passes on `count` and `allow_failure`. `inside` holds the member's dependencies within the group.
    fn inherit_items(&mut self, group: &TaskFields, member: &mut TaskFields, inside: Names) -> Option<()> {
        let mut allowed = group.allow_failure.clone();
        if let Some(count) = group.count.valid() {
            let bytes = match &count.value {
                CountShape::Each(values) => {
                    values.iter().map(|value| size_of::<String>() + value.len()).sum()
                }
                CountShape::LengthOf { task, key } => task.len() + key.len(),
                CountShape::Fixed(_) | CountShape::Param(_) => 0,
            };
            self.charge(count, bytes)?;
            if !inside.is_empty() {
                add_names(&mut member.after_each, &count.with(inside));
            }
            // Any number of items may fail, but each stops where it fails.
            if let Slot::Valid(allowed) = &mut allowed
                && allowed.value.0 == Some(AllowFailure::Always)
            {
                allowed.value = AllowFailureShape(Some(AllowFailure::Percent(100)));
            }
        }
        // A rejected approval must stop the tasks after it.
        let would_bypass_approval = member.approval.valid().is_some() && group.count.valid().is_none();
        if matches!(member.allow_failure, Slot::Absent) && !would_bypass_approval {
            member.allow_failure = allowed;
            let limit = group.allow_failure.value().and_then(|allowed| allowed.0);
            // Members that have their own `count` have different items.
            if limit.is_some_and(|limit| limit != AllowFailure::Always)
                && matches!(member.count, Slot::Absent)
            {
                self.inherit("failure_group", &group.name, &mut member.failure_group)?;
            }
        }
        self.inherit("count", &group.count, &mut member.count)
    }

    fn inherit<T: Clone>(&mut self, field: &str, outer: &Slot<T>, own: &mut Slot<T>) -> Option<()> {
        if let (Some(outer), Some(own)) = (outer.valid(), own.valid()) {
            let diagnostic =
                own.diagnostic(Code::IllegalValue, format!("`{field}` is already set by the group"));
            return self
                .reader
                .reject(diagnostic.related(outer.span, "set here").help("remove one of the two"));
        }
        if matches!(own, Slot::Absent) {
            own.clone_from(outer);
        }
        Some(())
    }

    /// Replaces the groups that are known so far with their last tasks, in a task's dependencies.
    fn resolve(&mut self, task: &mut TaskFields) -> Option<()> {
        for slot in [&mut task.after, &mut task.after_each] {
            let Slot::Valid(list) = slot else { continue };
            let mut added = list.with(Names::new());
            let groups: Names =
                list.value.extract_if(.., |name| self.last_tasks.contains_key(&name.value.0)).collect();
            for group in groups {
                self.charge(&group, self.last_tasks[&group.value.0].len() * DEPENDENCY_BYTES)?;
                let handler =
                    self.last_tasks[&group.value.0].iter().find(|last| self.handlers.contains(&last.0));
                if let (Some(name), Some(handler)) = (task.name.value(), handler) {
                    self.after_handlers.insert(name.0.clone(), group.with(handler.clone()));
                }
                added
                    .value
                    .extend(self.last_tasks[&group.value.0].iter().map(|name| group.with(name.clone())));
            }
            if !added.value.is_empty() {
                add_names(slot, &added);
            }
        }
        Some(())
    }

    fn check_name(&mut self, entry: &Task) -> Option<()> {
        let Some(name) = entry.value.name.valid().filter(|name| self.last_tasks.contains_key(&name.value.0))
        else {
            return Some(());
        };
        let message = format!("{} is also the name of a group", quote(&name.value.0));
        self.reader.reject(name.diagnostic(Code::TaskName, message).help("rename one of the two"))
    }

    fn charge<T>(&mut self, field: &Spanned<T>, bytes: usize) -> Option<()> {
        self.copied += bytes;
        if self.copied <= COPIED_BYTES_MAX {
            return Some(());
        }
        let diagnostic =
            field.diagnostic(Code::TooLarge, "the job is too large once its groups are expanded");
        self.reader.reject(
            diagnostic
                .help("give large groups one first and one last task, and take long lists from an output"),
        )
    }
}

/// Adds the names that a list does not contain yet.
fn add_names(slot: &mut Slot<Names>, added: &Spanned<Names>) {
    match slot {
        Slot::Absent => *slot = Slot::Valid(added.clone()),
        Slot::Invalid => {}
        Slot::Valid(list) => {
            let mut known: BTreeSet<String> = list.value.iter().map(|name| name.value.0.clone()).collect();
            list.value.extend(added.value.iter().filter(|name| known.insert(name.value.0.clone())).cloned());
        }
    }
}

#[cfg(test)]
mod tests {
    use berth_types::job_spec::JobSpec;

    fn parse(tasks: &str) -> Result<JobSpec, String> {
        let text = format!(
            "apiVersion: berth/v1\nkind: Job\nname: j\nparams: {{ full: {{ type: bool }} }}\ntasks:\n{tasks}"
        );
        crate::parse(text.replace('F', "fake: {}").as_bytes(), "j")
            .map(|parsed| parsed.job)
            .map_err(|report| report.render(false))
    }

    #[test]
    fn groups_equal_their_flat_form() {
        let grouped = parse(
            "
- { name: z, after: [outer], when: all_done, if: tasks.c.failed, F }
- { name: a, F }
- name: outer
  after: [a]
  if: params.full
  count: [x, y]
  allow_failure: true
  tasks:
  - { name: d, after: [inner], when: all_done, if: task.index > 0, F }
  - { name: inner, tasks: [{ name: b, F }, { name: c, after: [b], allow_failure: true, F }] }
",
        )
        .unwrap();
        let flat = parse(
            "
- { name: a, F }
- { name: b, after: [a], if: params.full, count: [x, y], allow_failure: 100%, display_group: outer, F }
- { name: c, after_each: [b], count: [x, y], allow_failure: true, display_group: outer, F }
- { name: d, after_each: [c], when: all_done, if: (params.full) && (task.index > 0), count: [x, y],
    allow_failure: 100%, display_group: outer, F }
- { name: z, after: [d], when: all_done, if: tasks.c.failed, F }
",
        );
        assert_eq!(grouped, flat.unwrap());
        assert_eq!(crate::parse(crate::to_yaml(&grouped).as_bytes(), "j").unwrap().job, grouped);
    }

    #[test]
    fn handler_neither_skips_the_task_after_its_group_nor_hides_a_failure() {
        let group =
            "- { name: g, count: 2, tasks: [{ name: a, F }, { name: b, after: [a], when: one_failed, F }] }";
        let error = parse(&format!("{group}\n- {{ name: z, after: [g], F }}")).unwrap_err();
        assert!(error.contains("add `when: none_failed`"), "{error}");
        let job = parse(&format!("{group}\n- {{ name: z, after: [g], when: none_failed, F }}")).unwrap();
        assert_eq!(job.tasks[2].after, [0, 1]);
    }

    #[test]
    fn rejects_invalid_control_flow() {
        for (fields, expected) in [
            ("if: '${params.full}', F", "written without `${...}`"),
            ("if: all_done, F", "use `when: all_done`"),
            ("if: params.ful, F", "no parameter `ful`"),
            ("if: tasks.a.failed, F", "not upstream"),
            ("after: [a], if: tasks.c.failed, F", "even if `a` failed"),
            ("after: [a], if: tasks.a.outputs.n > 0, F", "(string, int)"),
            ("if: tasks.a-b.failed, F", "tasks['a-b']"),
            ("if: task.index == 0, F", "requires `count`"),
            ("allow_failure: 2, F", "requires `count`"),
            ("count: 2, allow_failure: 101%, F", "between 0 and 100"),
            ("count: 2, failure_group: g, F", "requires a number or percentage"),
            ("is_postcondition: true, F", "must directly follow"),
            ("env: { X: '${run.failed_tasks}' }, F", "only in `on_failure` and `finally`"),
            ("count: 3, after_each: [a], F", "the same `count`"),
            ("count: 2, after_each: [a], gang: true, F", "one by one"),
            ("count: 2, after_each: [a], preconditions: /in, F", "separate `wait` task"),
            ("timeout: 1m, tasks: [{ name: c, F }]", "a group cannot have `timeout`"),
            ("count: 2, tasks: [{ name: c, count: 2, F }]", "already set by the group"),
            ("tasks: [{ name: b, F }]", "also the name of a group"),
            ("tasks: [{ name: c, after: [b], F }]", "depends on itself"),
            ("tasks: [{ name: c, if: params.nope, F }]", "j:7:"),
        ] {
            let error =
                parse(&format!("- {{ name: a, count: 2, F }}\n- {{ name: b, {fields} }}")).unwrap_err();
            assert!(error.contains(expected), "{fields}: {error}");
        }
    }
}
