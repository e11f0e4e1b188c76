//! The task dependency graph: topological sort and cycle detection.
//!
//! The parser builds the graph from the tasks' `after` fields, and the job stores its tasks in the resulting
//! order. Groups of tasks have been flattened by then: a group `etl` is an entry task, its members with full
//! names such as `etl.load`, and an exit task. Members depend on the entry and the exit on the members, so
//! depending on a group means depending on its exit.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use berth_types::job_spec::rules::spelling::TaskNames;
use berth_types::job_spec::{Boundary, GROUP_DEPTH_MAX, TaskRole, resolve_name};

use crate::check::task::describe_task;
use crate::code::Code;
use crate::diagnostic::Diagnostic;
use crate::diagnostic::wording::{did_you_mean, quote};
use crate::fields::TaskFields;
use crate::reader::Reader;
use crate::shape::job::TaskList;
use crate::shape::task::CountShape;
use crate::syntax::source::Span;

/// Dependencies between tasks. Tasks are identified by their position in the source.
#[derive(Debug)]
pub(crate) struct Graph {
    /// Each task's dependencies, in source order.
    after: Vec<Vec<Edge>>,
    /// The tasks in topological order, with ties broken by source order.
    order: Vec<usize>,
    /// Position of the first task with each full name. The name of a group stands for its exit.
    positions: BTreeMap<String, usize>,
}

/// One entry of an `after` field.
#[derive(Debug, Clone, Copy)]
struct Edge {
    from: usize,
    span: Span,
}

impl Graph {
    /// Builds the graph, reporting duplicate names, unknown names and cycles. Returns `None` if it has a
    /// cycle.
    pub(crate) fn check(list: &TaskList, reader: &mut Reader<'_>) -> Option<Graph> {
        let positions = positions(list, reader);
        let mut names = TaskNames::new(positions.keys().map(String::as_str));
        let mut after = Vec::with_capacity(list.tasks.len());
        for task in &list.tasks {
            after.push(edges(list, &task.value, &positions, &mut names, reader));
        }
        check_for_each_sources(list, &positions, &mut names, reader);
        let entries = add_group_edges(list, &mut after);

        let order = topological_sort(&after, &entries);
        if order.len() < after.len() {
            let mut waiting = BTreeSet::from_iter(0..after.len());
            for task in &order {
                waiting.remove(task);
            }

            for cycle in find_cycles(&after, &waiting) {
                report_cycle(list, &cycle, reader);
            }
            return None;
        }

        check_roles(list, &after, reader);
        Some(Graph { after, order, positions })
    }

    /// Returns the tasks in topological order.
    pub(crate) fn order(&self) -> &[usize] {
        &self.order
    }

    /// Returns a task's direct dependencies.
    pub(crate) fn after(&self, task: usize) -> impl Iterator<Item = usize> + '_ {
        self.after[task].iter().map(|edge| edge.from)
    }

    pub(crate) fn position(&self, name: &str) -> Option<usize> {
        self.positions.get(name).copied()
    }
}

/// Reports each `for_each` that takes its values from an unknown task. Its name is a full name by now.
fn check_for_each_sources(
    list: &TaskList,
    positions: &BTreeMap<String, usize>,
    names: &mut TaskNames<'_>,
    reader: &mut Reader<'_>,
) {
    if !list.complete {
        return;
    }

    // The members of a group have copies of its `for_each`, with the same span.
    let mut reported = BTreeSet::new();
    for task in &list.tasks {
        let Some(count) = task.value.count.valid() else { continue };
        let CountShape::LengthOf { task: source, key } = &count.value else { continue };
        if positions.contains_key(source) || !reported.insert(count.span) {
            continue;
        }

        let used = quote(&format!("tasks.{source}.outputs.{key}"));
        let message = format!("cannot use {used} here: unknown task {}", quote(source));
        let help = names.suggest(task.value.full_name(), source).map(did_you_mean);
        reader.report(count.diagnostic(Code::Variable, message).maybe_help(help));
    }
}

/// Makes each member depend on the entry of its group, and each exit on its members. Returns the entry of each task's
/// innermost group, which for an exit is its own.
fn add_group_edges(list: &TaskList, after: &mut [Vec<Edge>]) -> Vec<Option<usize>> {
    // The entry of each group around the current task, with the members so far.
    let mut open: Vec<(usize, Vec<Edge>)> = Vec::new();
    let mut entries = Vec::with_capacity(list.tasks.len());

    for (position, task) in list.tasks.iter().enumerate() {
        let edge = |from| Edge { from, span: task.span };
        let entry = open.last().map(|(entry, _)| *entry);
        entries.push(entry);
        after[position].extend(entry.map(edge));

        match task.value.boundary() {
            Some(Boundary::Entry) => {
                open.push((position, Vec::new()));
                continue;
            }
            Some(Boundary::Exit) => {
                if let Some((_, members)) = open.pop() {
                    after[position].extend(members);
                }
            }
            None => {}
        }

        if let Some((_, members)) = open.last_mut() {
            members.push(edge(position));
        }
    }
    entries
}

/// Reports dependencies that contradict the order `tasks`, `on_failure`, `finally`.
fn check_roles(list: &TaskList, after: &[Vec<Edge>], reader: &mut Reader<'_>) {
    for ((task, &role), edges) in list.tasks.iter().zip(&list.roles).zip(after) {
        let name = describe_task(&task.value);
        let own = role.as_str();
        for edge in edges.iter().filter(|edge| list.roles[edge.from] > role) {
            let later = list.roles[edge.from].as_str();
            let message = format!("{name} is in `{own}`, so it cannot depend on a task in `{later}`");
            let diagnostic = Diagnostic::new(Code::IllegalValue, edge.span, message);
            reader.report(
                diagnostic.at_path(format!("{}.after", task.path)).help(format!("move it to `{later}`")),
            );
        }

        if role == TaskRole::Main {
            continue;
        }

        // An `on_failure` or `finally` task must wait for something. Both `trigger_rule: always`, which is
        // stored as `None`, and `after: []` would leave it without dependencies.
        let always = task.value.trigger_rule.valid().filter(|rule| rule.value.0.is_none());
        let empty = task.value.after.valid().filter(|after| after.value.is_empty() && list.complete);
        let culprit = always.map(|at| at.with("trigger_rule")).or(empty.map(|at| at.with("after")));
        if let Some(field) = culprit {
            let message = format!("{name} is in `{own}`, but would start as soon as the run does");
            reader.report(
                field.diagnostic(Code::IllegalValue, message).help(format!("remove `{}`", field.value)),
            );
        }
    }
}

/// Returns the position of each name, and reports duplicates.
fn positions(list: &TaskList, reader: &mut Reader<'_>) -> BTreeMap<String, usize> {
    let mut positions: BTreeMap<String, usize> = BTreeMap::new();
    for (position, task) in list.tasks.iter().enumerate() {
        // The name of a group stands for its exit.
        if task.value.boundary() == Some(Boundary::Entry) {
            continue;
        }

        let Some(name) = task.value.name.valid() else { continue };
        let Some(&first) = positions.get(&name.value.0) else {
            positions.insert(name.value.0.clone(), position);
            continue;
        };

        let before = list.tasks[first].value.name.valid().map_or(list.tasks[first].span, |name| name.span);
        let text = quote(&name.value.0);
        let first = before.line;
        let second = name.span.line;
        let message = format!("duplicate task name {text} on lines {first} and {second}");
        reader.report(
            name.diagnostic(Code::TaskName, message)
                .related(before, "first defined here")
                .help("rename one of the tasks"),
        );
    }
    positions
}

/// Resolves the names in a task's `after`. An unknown name is reported only if the list is complete, because
/// it could otherwise belong to a task that failed to parse.
fn edges(
    list: &TaskList,
    task: &TaskFields,
    positions: &BTreeMap<String, usize>,
    names: &mut TaskNames<'_>,
    reader: &mut Reader<'_>,
) -> Vec<Edge> {
    let mut edges: Vec<Edge> = Vec::new();
    let mut listed: BTreeMap<usize, Span> = BTreeMap::new();
    for name in task.after.value().into_iter().flatten() {
        let text = &name.value.0;
        let Some(&from) = resolve_name(task.full_name(), text, |name| positions.get(name)) else {
            if list.complete && !reader.is_full() {
                let help = names.suggest(task.full_name(), text).map(did_you_mean);
                let message = format!("unknown task {}", quote(text));
                reader.report(name.diagnostic(Code::TaskName, message).maybe_help(help));
            }
            continue;
        };

        if let Some(&first) = listed.get(&from) {
            let message = format!("duplicate task {} in `after`", quote(text));
            let diagnostic = name.diagnostic(Code::TaskName, message).related(first, "first listed here");
            reader.report(diagnostic.help("remove the duplicate"));
            continue;
        }

        listed.insert(from, name.span);
        edges.push(Edge { from, span: name.span });
    }

    // With `trigger_rule: always`, the task does not wait for its dependencies.
    let waits = task.trigger_rule.value().is_none_or(|rule| rule.0.is_some());
    if waits { edges } else { Vec::new() }
}

/// Topological sort (Kahn 1962). Of the ready tasks, the members of the groups that were entered first come first, and
/// then source order decides. Printing a job and parsing it again therefore keeps the order. Tasks in or downstream of a
/// cycle are omitted. `entries` holds the entry of each task's group.
fn topological_sort(after: &[Vec<Edge>], entries: &[Option<usize>]) -> Vec<usize> {
    let mut in_degree: Vec<usize> = after.iter().map(Vec::len).collect();
    let mut next: Vec<Vec<usize>> = vec![Vec::new(); after.len()];
    for (task, edges) in after.iter().enumerate() {
        for edge in edges {
            next[edge.from].push(task);
        }
    }

    // The ready task with the smallest key comes next. A key lists the places in `order` of the entries of
    // the enclosing groups, outermost first, and then the task's source position plus the number of tasks,
    // which exceeds every place. With 10 tasks, task 7 in a group entered at place 2 has the key
    // [2, 17, 0, 0, 0], and precedes the top-level task 3 with [13, 0, 0, 0, 0].
    let priority = |task: usize, places: &[usize]| {
        let around = std::iter::successors(entries[task], |entry| entries[*entry]).take(GROUP_DEPTH_MAX);
        let depth = around.clone().count();
        let mut key = [0; GROUP_DEPTH_MAX + 1];
        key[depth] = after.len() + task;
        for (level, entry) in (0..depth).rev().zip(around) {
            key[level] = places[entry];
        }
        Reverse((key, task))
    };

    let mut places = vec![0; after.len()];
    let mut ready: BinaryHeap<_> =
        (0..after.len()).filter(|&task| in_degree[task] == 0).map(|task| priority(task, &places)).collect();
    let mut order = Vec::with_capacity(after.len());

    while let Some(Reverse((_, task))) = ready.pop() {
        places[task] = order.len();
        order.push(task);
        for &later in &next[task] {
            in_degree[later] -= 1;
            if in_degree[later] == 0 {
                ready.push(priority(later, &places));
            }
        }
    }
    order
}

/// Finds cycles among the tasks that the topological sort omitted. Each such task depends on another omitted
/// task, so following dependencies must eventually revisit one. A cycle is returned as a list of (task,
/// edge).
fn find_cycles(after: &[Vec<Edge>], waiting: &BTreeSet<usize>) -> Vec<Vec<(usize, Edge)>> {
    let mut cycles = Vec::new();
    let mut visited: BTreeSet<usize> = BTreeSet::new();
    for &start in waiting {
        let mut walk: Vec<(usize, Edge)> = Vec::new();
        let mut on_walk: BTreeMap<usize, usize> = BTreeMap::new();
        let mut task = start;
        while visited.insert(task) {
            let Some(&edge) = after[task].iter().find(|edge| waiting.contains(&edge.from)) else { break };
            on_walk.insert(task, walk.len());
            walk.push((task, edge));
            task = edge.from;
        }

        // The walk has reached a visited task. That is a new cycle only if this same walk visited it.
        if let Some(&begin) = on_walk.get(&task) {
            cycles.push(walk.split_off(begin));
        }
    }
    cycles
}

fn report_cycle(list: &TaskList, cycle: &[(usize, Edge)], reader: &mut Reader<'_>) {
    /// Maximum number of tasks to show in a cycle error. Longer cycles are truncated.
    const SHOWN_MAX: usize = 12;
    let name = |task: usize| list.tasks[task].value.name.value().map_or("?", |name| name.0.as_str());

    // The walk followed edges upstream. Display them in execution order, starting with the task that appears
    // first in the source.
    let mut flow: Vec<(usize, Edge)> = cycle.iter().rev().copied().collect();
    let first = (0..flow.len()).min_by_key(|&at| flow[at].1.from).unwrap_or(0);
    flow.rotate_left(first);

    let mut names: Vec<&str> = flow.iter().take(SHOWN_MAX).map(|(_, edge)| name(edge.from)).collect();
    if flow.len() > SHOWN_MAX {
        names.push("...");
    }
    names.extend(flow.first().map(|(_, edge)| name(edge.from)));
    let message = match flow.as_slice() {
        [(task, _)] => format!("{} depends on itself", describe_task(&list.tasks[*task].value)),
        _ => format!("dependency cycle between tasks: {}", names.join(" -> ")),
    };

    let Some((last, closing)) = flow.last() else { return };
    let mut diagnostic = Diagnostic::new(Code::Cycle, closing.span, message)
        .at_path(format!("{}.after", list.tasks[*last].path))
        .why("none of these tasks can ever start")
        .help("remove one of these dependencies");
    for (task, edge) in flow.iter().take(SHOWN_MAX) {
        diagnostic = diagnostic.related(edge.span, format!("{} -> {}", name(edge.from), name(*task)));
    }
    reader.report(diagnostic);
}
