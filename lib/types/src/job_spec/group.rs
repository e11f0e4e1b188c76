//! Groups of tasks, and the scopes of task names (`docs/design/jobs.md#groups`).
//!
//! A group is two nodes of the graph, which both have its name. Its members are named `GROUP.NAME`.
//!
//! ```text
//!   entry ──> every member ──> exit ──> the tasks after the group
//! ```
//!
//! A job's tasks are one flat list, so these two synthetic tasks let the scheduler treat a group with
//! ordinary dependencies. Code that builds a spec only names the tasks, and then calls `link_groups` to add
//! the edges.
//!
//! A *mapped* group has `count` or `for_each`. Its members are arrays over the same *items*, and each item
//! moves through the group independently: `etl.load[3]` waits for `etl.extract[3]`, not for all of
//! `etl.extract`.

use std::collections::BTreeMap;

use super::{
    Container, Control, ControlFlow, Count, JobSpec, PlacementOptions, ProgramSpec, Retry, RuntimeOptions,
    SecurityOptions, StopOptions, TaskRole, TaskSpec, Trigger,
};
use crate::encoding::canonical::canonical;
use crate::name::NameKind;
use crate::resources::NamedResources;

/// The maximum number of groups around a task.
pub const GROUP_DEPTH_MAX: usize = 4;
/// The maximum length of a task's name with those of its groups. It becomes part of a file name on the node.
pub const FULL_NAME_MAX: usize = 96;

/// One of the two nodes of a group. Neither runs anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Boundary {
    /// Has the group's `after`, trigger rule and condition. No member starts unless it has succeeded.
    Entry,
    /// Has the group's result, and with it `allow_failure`, `fail_fast` and `max_parallel`.
    Exit,
}

canonical!(enum Boundary { 1: Entry, 2: Exit });

/// The positions of a group's two nodes in [`JobSpec::tasks`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Group {
    pub entry: u16,
    pub exit: u16,
}

canonical!(Group { 1: entry, 2: exit });

/// Returns the full name of the innermost group around a task.
pub fn scope_of(name: &str) -> Option<&str> {
    Some(name.rsplit_once('.')?.0)
}

/// Returns a task's name without those of its groups.
pub fn local_name(name: &str) -> &str {
    name.rsplit_once('.').map_or(name, |(_, local)| local)
}

/// Returns the full names of the groups around a task, from the innermost to the outermost.
pub fn scopes_of(name: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(scope_of(name), |scope| scope_of(scope))
}

/// Returns true for a name such as `load` or `etl.load`.
pub fn is_full_name(name: &str) -> bool {
    name.len() <= FULL_NAME_MAX
        && scopes_of(name).count() <= GROUP_DEPTH_MAX
        && name.split('.').all(|part| NameKind::Object.is_valid(part))
}

/// Finds the task that `reader` means by `name`: in its own group, or else in the nearest one around it that has such
/// a task, or else in the job. `find` looks up a full name.
///
/// For example, the reader `a.b.x` resolves `load` by trying `a.b.load`, `a.load` and `load`.
pub fn resolve_name<T>(reader: &str, name: &str, find: impl Fn(&str) -> Option<T>) -> Option<T> {
    let mut means_itself = false;
    for scope in scopes_of(reader) {
        let full = format!("{scope}.{name}");
        if full == reader {
            means_itself = true;
        } else if let Some(found) = find(&full) {
            return Some(found);
        }
    }

    // A task that uses its own name means a namesake further out, and itself only if there is none.
    match find(name) {
        None if means_itself => find(reader),
        found => found,
    }
}

impl TaskSpec {
    /// Creates one of the two nodes of a group.
    pub fn for_boundary(name: String, boundary: Boundary) -> TaskSpec {
        TaskSpec {
            name,
            after: Vec::new(),
            trigger: Trigger::default(),
            flow: ControlFlow::default(),
            role: TaskRole::Main,
            count: Count::Single,
            program: ProgramSpec::Control(Control::Group(boundary)),
            resources: NamedResources::new(),
            memory_max: None,
            env: Vec::new(),
            retry: Retry::default(),
            runtime: RuntimeOptions {
                timeout: None,
                stop_grace: RuntimeOptions::STOP_GRACE,
                network: None,
                stop: StopOptions::default(),
                api: None,
            },
            on_disconnect: None,
            constraints: Vec::new(),
            volumes: Vec::new(),
            container: Container::default(),
            files: Vec::new(),
            one_per_node: false,
            cpu_max: None,
            disk_max: None,
            processes: None,
            security: SecurityOptions::default(),
            placement: PlacementOptions::default(),
            service: None,
        }
    }

    /// Returns `None` for a real task.
    pub fn boundary(&self) -> Option<Boundary> {
        if let Some(Control::Group(boundary)) = self.control() { Some(*boundary) } else { None }
    }

    pub fn is_entry(&self) -> bool {
        self.boundary() == Some(Boundary::Entry)
    }

    pub fn is_exit(&self) -> bool {
        self.boundary() == Some(Boundary::Exit)
    }

    /// Returns the upstream tasks whose results the trigger rule counts, which excludes the entry of the task's group.
    pub fn dependencies(&self) -> impl Iterator<Item = u16> {
        self.after.iter().copied().filter(|at| self.flow.group.is_none_or(|group| group.entry != *at))
    }
}

impl JobSpec {
    /// Returns the groups around a task, from the innermost to the outermost. An exit is inside its own group.
    pub fn groups_of(&self, task: &TaskSpec) -> impl Iterator<Item = Group> + use<'_> {
        std::iter::successors(task.flow.group, |group| self.tasks[usize::from(group.entry)].flow.group)
    }
}

/// Derives what follows from the names of the tasks: each task's [`ControlFlow::group`] and [`ControlFlow::after_each`],
/// the dependency of a member on its entry, and the dependencies of an exit. The rules reject a group that lacks a node.
pub fn link_groups(tasks: &mut [TaskSpec]) {
    let groups = find_groups(tasks);
    if groups.is_empty() {
        return;
    }

    // Assign each task to its group, and collect the members by the position of the group's exit. A nested
    // group is represented among its parent's members by its exit.
    let mut members: BTreeMap<u16, Vec<u16>> = BTreeMap::new();
    for (position, task) in (0..=u16::MAX).zip(tasks.iter_mut()) {
        let parent = scope_of(&task.name).and_then(|scope| groups.get(scope)).copied();
        task.flow.group = if task.is_exit() { groups.get(&task.name).copied() } else { parent };
        if let Some(parent) = parent
            && !task.is_entry()
        {
            members.entry(parent.exit).or_default().push(position);
        }
    }

    // Add the edges: an exit waits for all members, and everything in a group waits for its entry.
    let mapped_entries: Vec<Option<u16>> =
        tasks.iter().map(|task| mapped_entry(task, tasks, &groups)).collect();
    for ((position, task), mapped) in (0..=u16::MAX).zip(tasks).zip(&mapped_entries) {
        let Some(group) = task.flow.group else { continue };
        if task.is_exit() {
            task.after = members.remove(&position).unwrap_or_default();
            task.trigger = Trigger::NoneFailed;
        }

        task.after.retain(|at| *at != group.entry);
        task.after.push(group.entry);

        // Within a mapped group, each index waits only for the same index of its upstream tasks.
        let has_same_items =
            |at: &u16| mapped.is_some() && mapped_entries.get(usize::from(*at)) == Some(mapped);
        task.flow.after_each = task.after.iter().copied().filter(has_same_items).collect();
        task.flow.after_each.sort_unstable();
    }
}

/// Pairs each exit with the entry of the same name. Unpaired ones are left out.
fn find_groups(tasks: &[TaskSpec]) -> BTreeMap<String, Group> {
    let positioned = || (0..=u16::MAX).zip(tasks);
    let entries: BTreeMap<&String, u16> =
        positioned().filter(|(_, task)| task.is_entry()).map(|(at, task)| (&task.name, at)).collect();
    let exits = positioned().filter(|(_, task)| task.is_exit() && is_full_name(&task.name));
    exits
        .filter_map(|(exit, task)| {
            Some((task.name.clone(), Group { entry: *entries.get(&task.name)?, exit }))
        })
        .collect()
}

/// Returns the position of the entry of the outermost mapped group that a task belongs to, if any. Tasks with
/// the same result share their items.
fn mapped_entry(task: &TaskSpec, tasks: &[TaskSpec], groups: &BTreeMap<String, Group>) -> Option<u16> {
    let own = task.boundary().map(|_| task.name.as_str());
    let names = own.into_iter().chain(scopes_of(&task.name).take(GROUP_DEPTH_MAX));
    let entries = names.filter_map(|name| Some(groups.get(name)?.entry));
    entries.filter(|entry| tasks[usize::from(*entry)].count != Count::Single).last()
}
