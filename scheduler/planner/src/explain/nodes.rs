//! Finds out what keeps a task off each node, and puts that into words.
//!
//! This answers a user who asks why a *step* (a set of identical tasks of one run) is pending. A `Survey`
//! finds the first `Blocker` of each node and groups the nodes by it. `explain` turns the groups into one
//! line, and `Survey::advice` suggests a remedy for each:
//!
//! ```text
//! 3 nodes: 1 draining, 2 have at most 400m cpu free (500m requested)
//! ```
//!
//! A *tie* (`Affinity`) binds a task to the location of its run directory or of a volume. If that location is
//! a single node, the task's *home*, only that node is described. A *gang* needs room for all of its tasks at
//! once.

use std::collections::BTreeMap;

use berth_state::{Affinity, Location, State};
use berth_types::id::{NodeHandle, ResourceHandle};
use berth_types::job_spec::ConstraintOp;
use berth_types::job_spec::ExecutorKind;
use berth_types::model::{Node, NodeState, RequestClass, Step};
use berth_types::name::pluralize;
use berth_types::resources;
use berth_types::time::{Millis, Timestamp};

use super::reserved::ReservedCapacity;
use super::size;
use crate::occupants;

/// The reason a node cannot run a task. Explanations list them in variant order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Blocker {
    /// The node's binding excludes the task's tenant.
    OtherTenants,
    /// The node has no sandbox, and another tenant's files.
    Occupied,
    Lost,
    Draining,
    Cordoned,
    Unhealthy,
    NoExecutor,
    ExecutorDown,
    /// The node does not satisfy the task's constraint at this index.
    Unmet(usize),
    /// The binary or image was not found on the node.
    MissingProgram,
    /// The node already runs a task of this array, and `distinct` allows only one per node.
    Distinct,
    FilesElsewhere,
    /// The tenant is over its disk quota on the node.
    OverDiskQuota,
    /// The node's total capacity is less than the request.
    Small(ResourceHandle),
    /// The node's free capacity is less than the request.
    Full(ResourceHandle),
    /// The free capacity is reserved for other tasks.
    Reserved,
}

/// A group of nodes that cannot run the task for the same reason.
struct Blocked<'a> {
    count: usize,
    /// The largest amount of the insufficient resource that any of these nodes has.
    nearest: u64,
    example: &'a Node,
    names: Vec<&'a str>,
}

/// A group of nodes that are excluded for the same reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExcludedNodes {
    /// A description of the group, such as `2 have at most 400m cpu free (500m requested)`.
    pub text: String,
    pub count: usize,
    /// The names of up to `NAMES_MAX` of these nodes, starting with those that come closest to fitting the
    /// task.
    pub nodes: Vec<String>,
}

/// The result of checking every node against a step.
#[derive(Default)]
pub(super) struct Survey<'a> {
    blocked: BTreeMap<Blocker, Blocked<'a>>,
    /// The nodes that could run a task once their attempts finish. For a gang, this includes nodes with some
    /// free capacity.
    pub(super) full: Vec<NodeHandle>,
    /// The first node with free capacity, and the total number of tasks that fit.
    capacity: Option<(&'a Node, u64)>,
    /// The latest time until which the task could use reserved capacity.
    backfill_until: Option<Timestamp>,
    /// The names of the nodes on which other tasks are first in line for capacity.
    reserved: Vec<&'a str>,
}

const NAMES_MAX: usize = 10;

impl<'a> Survey<'a> {
    pub(super) fn of(state: &'a State, step: &Step, reserved: &ReservedCapacity) -> Survey<'a> {
        let class = state.class(state.step_class(step));
        let ties = state.affinities(step);
        let mut survey = Survey::default();
        let own = own_nodes(state, step);

        for (handle, node) in state.tables().nodes().iter() {
            if own.as_ref().is_some_and(|own| own.binary_search(&handle).is_err()) {
                continue;
            }
            if reserved.includes(handle) {
                survey.reserved.push(node.name.as_str());
            }

            if let Some((blocker, available)) = blocker(state, handle, node, class, &ties, step) {
                survey.add_blocked(handle, node, blocker, available);
                continue;
            }

            let tasks = reserved.tasks_that_fit(state, step, handle);
            if tasks == 0 {
                survey.backfill_until = survey.backfill_until.max(reserved.usable_until(handle));
                survey.add_blocked(handle, node, Blocker::Reserved, 0);
                continue;
            }

            let (_, total) = survey.capacity.get_or_insert((node, 0));
            *total += tasks;
            if state.placed_together(step) > 1 {
                survey.full.push(handle);
            }
        }
        survey
    }

    /// Adds a node to its blocker's group. `available` is how much it has of the insufficient resource, if there is one.
    fn add_blocked(&mut self, handle: NodeHandle, node: &'a Node, blocker: Blocker, available: u64) {
        if matches!(blocker, Blocker::Full(_) | Blocker::Reserved) {
            self.full.push(handle);
        }

        let empty = Blocked { count: 0, nearest: 0, example: node, names: Vec::new() };
        let group = self.blocked.entry(blocker).or_insert(empty);
        group.count += 1;

        if available > group.nearest {
            group.nearest = available;
            group.names.insert(0, &node.name);
        } else {
            group.names.push(&node.name);
        }
        group.names.truncate(NAMES_MAX);
    }

    /// Returns the number of tasks that fit now.
    pub(super) fn capacity(&self) -> u64 {
        self.capacity.map_or(0, |(_, tasks)| tasks)
    }

    /// Suggests how to make nodes eligible, easiest fix first.
    ///
    /// `has_pool` says that the caller already has advice about an autoscaling pool that could add a suitable
    /// node.
    pub(super) fn advice(&self, state: &State, step: &Step, has_pool: bool) -> Vec<String> {
        let class = state.class(state.step_class(step));
        let mut suggestions = Vec::from_iter(self.timeout_advice(state, step));

        // If the task can run on only one node, advice about the others would be useless.
        if let Some(home) = only_node(state, step)
            && let Some(node) = state.tables().nodes().get(home)
        {
            let is_reserved = self.full.contains(&home) && state.placed_together(step) == 1;
            let found = blocker(state, home, node, class, &state.affinities(step), step);

            let (cause, nearest) = match found {
                None if is_reserved => (Blocker::Reserved, 0),
                None | Some((Blocker::FilesElsewhere, _)) => return suggestions,
                Some(found) => found,
            };
            let only = Blocked { count: 1, nearest, example: node, names: vec![&node.name] };
            suggestions.push(self.advice_for(state, cause, &only, step));
            return suggestions;
        }

        for (blocker, nodes) in self.blocked.iter().rev() {
            let is_helpful = match blocker {
                // A pool that can add a suitable node has its own advice.
                Blocker::NoExecutor | Blocker::Unmet(_) | Blocker::Small(_) => !has_pool,
                // Room for one more task does not start a gang.
                Blocker::Full(_) => state.placed_together(step) <= 1,
                _ => true,
            };
            if is_helpful {
                suggestions.push(self.advice_for(state, *blocker, nodes, step));
            }
        }
        suggestions
    }

    fn advice_for(&self, state: &State, blocker: Blocker, nodes: &Blocked<'_>, step: &Step) -> String {
        let text = advice(state, blocker, nodes, step);
        let node = nodes.names[0];
        if matches!(blocker, Blocker::Full(_)) && self.reserved.contains(&node) {
            return format!("{text}; that is on top of what other tasks have reserved on {node}");
        }
        text
    }

    /// Suggests a timeout that is short enough for the task to use reserved capacity before its owner needs
    /// it.
    fn timeout_advice(&self, state: &State, step: &Step) -> Option<String> {
        // One node may not be enough for a gang, and a service has no timeout.
        if state.placed_together(step) > 1 || state.task_spec(step).service.is_some() {
            return None;
        }

        let until = self.backfill_until.filter(|until| *until > state.time())?;
        Some(format!(
            "set a `timeout` that expires by {}, when the reserved capacity is needed",
            until.rfc3339()
        ))
    }

    pub(super) fn excluded(&self, state: &State, step: &Step) -> Vec<ExcludedNodes> {
        let all = self.blocked.iter().map(|(blocker, nodes)| ExcludedNodes {
            text: describe_group(state, *blocker, nodes, step),
            count: nodes.count,
            nodes: nodes.names.iter().map(|name| (*name).to_owned()).collect(),
        });
        all.collect()
    }
}

/// Explains why no node can run the step's next task now.
pub(super) fn explain(state: &State, step: &Step, reserved: &ReservedCapacity) -> String {
    let ties = state.affinities(step);
    let homes: Vec<(Affinity<'_>, NodeHandle)> =
        ties.iter().filter_map(|tie| Some((*tie, tie.home()?))).collect();
    if let Some((first, home)) = homes.first() {
        return match homes.iter().find(|(_, other)| other != home) {
            None => explain_pinned(state, *first, *home, step, reserved),
            Some((other, _)) => {
                format!("its {} and its {} are on different nodes", first.describe(), other.describe())
            }
        };
    }

    let nodes = state.tables().nodes();
    if nodes.is_empty() {
        return "the cluster has no nodes".to_owned();
    }
    if let Some(never) = size::too_large(state, state.task_spec(step)) {
        return format!("never fits: {never}");
    }

    if is_torn_apart(state, step) {
        return "never fits: the gang's tasks share files on one node, but `distinct` keeps them apart"
            .to_owned();
    }

    let survey = Survey::of(state, step, reserved);
    let gang_size = state.placed_together(step);
    let capacity = survey.capacity();
    if gang_size > 1 && capacity < gang_size.into() && !survey.full.is_empty() {
        return format!("the gang needs capacity for {gang_size} tasks, but only {capacity} fit now");
    }
    if let Some((node, _)) = survey.capacity {
        return format!("node {} has capacity; waiting for a placement pass", node.name);
    }

    let parts: Vec<String> = survey.excluded(state, step).into_iter().map(|nodes| nodes.text).collect();
    let surveyed = match own_nodes(state, step).as_deref() {
        Some([node]) => format!("only node {} is eligible (`per_node`)", state.node_name(*node)),
        Some(own) => format!("only {} have yet to run it (`per_node`)", pluralize(own.len(), "node")),
        None => pluralize(nodes.len(), "node"),
    };
    format!("{surveyed}: {}", parts.join(", "))
}

/// Returns the nodes that a step's waiting tasks belong to, in ascending order, if it has `per_node`.
fn own_nodes(state: &State, step: &Step) -> Option<Vec<NodeHandle>> {
    state.pinned_node(step.run).map(|node| vec![node]).or_else(|| state.nodes_with_ready_tasks(step))
}

/// Returns true if some node could run the step's next task once it has room. A node that was lost only minutes ago may
/// be restarting, and counts.
pub(super) fn has_eligible_node(state: &State, step: &Step, now: Timestamp) -> bool {
    const RESTART: Millis = Millis::from_secs(300);
    let class = state.class(state.step_class(step));
    let ties = state.affinities(step);

    state.tables().nodes().iter().any(|(handle, node)| {
        match blocker(state, handle, node, class, &ties, step) {
            None | Some((Blocker::Full(_) | Blocker::Reserved | Blocker::Distinct, _)) => true,
            Some((Blocker::Lost, _)) => {
                matches!(node.state, NodeState::Lost { at } if now.since(at) < RESTART)
            }
            Some(_) => false,
        }
    })
}

/// Like [`explain`], for a task that is pinned to one node by its files.
fn explain_pinned(
    state: &State,
    tie: Affinity<'_>,
    home: NodeHandle,
    step: &Step,
    reserved: &ReservedCapacity,
) -> String {
    let words = tie.describe();
    let (are, were) = if tie.volume.is_some() { ("is", "was") } else { ("are", "were") };

    let Some(node) = state.tables().nodes().get(home) else {
        let help = tie.volume.map_or_else(String::new, |name| {
            let tenant = &state.tenant(state.tenant_of_step(step)).name;
            format!("; run `berth volume delete {tenant}/{name}` to start over with an empty volume")
        });
        return format!("its {words} {were} on a node that was removed{help}");
    };

    let problem = describe_home(state, home, node, step, reserved);
    format!("its {words} {are} on node {}, which {problem}", node.name)
}

/// Says why the node that holds a task's files does not run it, as in `is draining`.
fn describe_home(
    state: &State,
    home: NodeHandle,
    node: &Node,
    step: &Step,
    reserved: &ReservedCapacity,
) -> String {
    let class = state.class(state.step_class(step));
    let ties = &state.affinities(step);

    match blocker(state, home, node, class, ties, step) {
        None | Some((Blocker::Reserved, _)) => match reserved.tasks_that_fit(state, step, home) {
            0 => "is reserved for another task".to_owned(),
            capacity if capacity < state.placed_together(step).into() => {
                format!("has capacity for only {capacity} of the gang's tasks")
            }
            _ => "has capacity; waiting for a placement pass".to_owned(),
        },
        Some((Blocker::Lost, _)) => match renamed_to(state, node) {
            Some(name) => format!("was renamed to {name}; restart its agent with the old name"),
            None => {
                format!("is lost; if the host is gone, run `berth node remove --dead {}`", node.name)
            }
        },
        Some((Blocker::OtherTenants, _)) => "is bound to other tenants".to_owned(),
        Some((Blocker::Occupied, _)) => "has no sandbox and holds another tenant's files".to_owned(),
        Some((Blocker::Draining, _)) => "is draining".to_owned(),
        Some((Blocker::Cordoned, _)) => "is cordoned".to_owned(),
        Some((Blocker::Unhealthy, _)) => format!("is unhealthy ({})", unhealthy_reason(node)),
        Some((Blocker::Unmet(position), _)) => format!("does not meet `{}`", class.constraints[position]),
        Some((Blocker::MissingProgram, _)) => "lacks the task's binary or image".to_owned(),
        Some((Blocker::OverDiskQuota, _)) => {
            format!(
                "has reached the disk quota: {}",
                state.disk_quota_rejection(step, node).unwrap_or_default()
            )
        }
        Some((Blocker::Distinct, _)) => format!("is already running {}", sibling(state, step)),
        Some((Blocker::NoExecutor, _)) => format!("lacks {}", class.executor.as_str()),
        Some((Blocker::ExecutorDown, _)) => {
            format!(
                "cannot use the {} executor right now ({})",
                class.executor.as_str(),
                detail(node, class.executor)
            )
        }
        Some((Blocker::FilesElsewhere, _)) => {
            let missing = ties.iter().find(|tie| !tie.is_accessible_from(home, node));
            format!("cannot access the task's {}", missing.map_or_else(String::new, |tie| tie.describe()))
        }
        Some((Blocker::Small(resource), has)) => {
            format!("is too small: it has {}", portion(state, class, resource, has, "in total"))
        }
        Some((Blocker::Full(resource), has)) => {
            format!("is full: {}", portion(state, class, resource, has, "free"))
        }
    }
}

/// Returns the new name of a lost node whose agent has registered under a different one.
fn renamed_to<'a>(state: &'a State, lost: &Node) -> Option<&'a str> {
    let mut nodes = state.tables().nodes().iter();
    let back = nodes.find(|(_, node)| node.journal == lost.journal && node.state == NodeState::Ready);
    back.map(|(_, node)| node.name.as_str())
}

/// Returns the reason a node cannot run the task. If a resource is insufficient, also returns how much of it
/// the node has.
fn blocker(
    state: &State,
    handle: NodeHandle,
    node: &Node,
    class: &RequestClass,
    ties: &[Affinity<'_>],
    step: &Step,
) -> Option<(Blocker, u64)> {
    if let Some(blocker) = ineligibility(state, handle, node, class, ties, step) {
        return Some((blocker, 0));
    }
    shortage(state, handle, node, class)
}

/// Returns the reason a node cannot run the task, however much capacity it has.
fn ineligibility(
    state: &State,
    handle: NodeHandle,
    node: &Node,
    class: &RequestClass,
    ties: &[Affinity<'_>],
    step: &Step,
) -> Option<Blocker> {
    if !state.may_run_on(state.tenant_of_step(step), node) {
        return Some(Blocker::OtherTenants);
    }
    if occupants::is_closed_to(state, state.tenant_of_step(step), handle) {
        return Some(Blocker::Occupied);
    }
    if node.state != NodeState::Ready {
        return Some(Blocker::Lost);
    }
    if let Some(drain) = &node.drain
        && !state.may_restart_on(step, handle)
        && !state.may_finish_on(step, handle)
    {
        return Some(if drain.cordon { Blocker::Cordoned } else { Blocker::Draining });
    }
    if node.unhealthy.is_some() || !node.accepts_assignments() {
        return Some(Blocker::Unhealthy);
    }

    match node.facts.executors.get(&class.executor) {
        None => return Some(Blocker::NoExecutor),
        Some(offer) if !offer.ready => return Some(Blocker::ExecutorDown),
        Some(_) => {}
    }
    if let Some(unmet) = class.unmet_by(node) {
        let position = class.constraints.iter().position(|constraint| constraint == unmet);
        return Some(Blocker::Unmet(position.unwrap_or(0)));
    }

    if step.excluded_nodes().is_some_and(|nodes| nodes.contains(&handle)) {
        return Some(Blocker::MissingProgram);
    }
    if state.violates_distinct(step, handle) {
        return Some(Blocker::Distinct);
    }
    if !ties.iter().all(|tie| tie.is_accessible_from(handle, node)) {
        return Some(Blocker::FilesElsewhere);
    }
    if state.disk_quota_rejection(step, node).is_some() {
        return Some(Blocker::OverDiskQuota);
    }

    None
}

/// Finds a resource of which a node has too little for the task, and returns how much of it the node has.
fn shortage(state: &State, handle: NodeHandle, node: &Node, class: &RequestClass) -> Option<(Blocker, u64)> {
    let used = state.index().used_on(handle);
    let short = |(resource, requested)| {
        let all = node.capacity.get(resource);
        let free = all.saturating_sub(used.get(resource));
        if all < requested {
            Some((Blocker::Small(resource), all))
        } else if free < requested {
            Some((Blocker::Full(resource), free))
        } else {
            None
        }
    };

    // Prefer `Small` to `Full`, because waiting does not help a node that is too small.
    class.resources.iter().filter_map(short).min_by_key(|(blocker, _)| *blocker)
}

fn describe_group(state: &State, blocker: Blocker, nodes: &Blocked<'_>, step: &Step) -> String {
    let class = state.class(state.step_class(step));
    let count = nodes.count;
    let plural = |one: &'static str, more: &'static str| if count == 1 { one } else { more };
    let portion = |resource, which: &str| portion(state, class, resource, nodes.nearest, which);

    match blocker {
        Blocker::OtherTenants => format!("{count} bound to other tenants"),
        Blocker::Occupied => {
            format!(
                "{count} {} no sandbox and {} another tenant's files",
                plural("has", "have"),
                plural("holds", "hold")
            )
        }
        Blocker::Lost => format!("{count} lost"),
        Blocker::Reserved => format!("{count} reserved for other tasks"),
        Blocker::Draining => format!("{count} draining"),
        Blocker::Cordoned => format!("{count} cordoned"),
        Blocker::Unhealthy => format!("{count} unhealthy ({})", unhealthy_reason(nodes.example)),
        Blocker::Unmet(position) => {
            format!("{count} {} not meet `{}`", plural("does", "do"), class.constraints[position])
        }
        Blocker::MissingProgram => format!("{count} {} the task's binary or image", plural("lacks", "lack")),
        Blocker::OverDiskQuota => {
            let reason = state.disk_quota_rejection(step, nodes.example).unwrap_or_default();
            format!("{count} over disk quota ({reason})")
        }
        Blocker::Distinct => {
            format!("{count} {} {} (`distinct`)", plural("runs", "run"), sibling(state, step))
        }
        Blocker::NoExecutor => format!("{count} {} {}", plural("lacks", "lack"), class.executor.as_str()),
        Blocker::ExecutorDown => {
            let detail = detail(nodes.example, class.executor);
            format!("{count} cannot use {} now ({detail})", class.executor.as_str())
        }
        Blocker::FilesElsewhere => match state.affinities(step).first().map(|tie| tie.files) {
            Some(Location::Shared(name)) => {
                format!(
                    "{count} {} the shared directory {name} that holds the task's files",
                    plural("lacks", "lack")
                )
            }
            Some(Location::Node(_)) | None => format!("{count} without its files"),
        },
        Blocker::Small(resource) => {
            format!("{count} {} {}", plural("has", "have at most"), portion(resource, "in total"))
        }
        Blocker::Full(resource) => {
            format!("{count} {} {}", plural("has", "have at most"), portion(resource, "free"))
        }
    }
}

/// Returns whether a gang needs a node for each task, although its files are or will be on a single one.
pub(super) fn is_torn_apart(state: &State, step: &Step) -> bool {
    let task = state.task_spec(step);
    if !task.one_per_node || state.placed_together(step) <= 1 {
        return false;
    }
    !task.volumes.is_empty() || state.affinities(step).iter().any(|tie| tie.home().is_some())
}

/// Returns the node to which a step is tied by its files, by name or by `per_node`. No other node helps such a step.
pub(super) fn only_node(state: &State, step: &Step) -> Option<NodeHandle> {
    if let Some(nodes) = own_nodes(state, step) {
        return nodes.first().copied();
    }
    if let Some(home) = state.affinities(step).into_iter().find_map(Affinity::home) {
        return Some(home);
    }

    let mut constraints = state.class(state.step_class(step)).constraints.iter();
    let by_name = constraints
        .find(|constraint| constraint.attribute == "name" && constraint.op == ConstraintOp::Equal)?;
    state.node_named(by_name.values.first()?)
}

/// Returns true if a node's services alone leave less than `requested` of a resource.
fn is_held_by_services(state: &State, node: &str, resource: ResourceHandle, requested: u64) -> bool {
    let Some(node) = state.node_named(node) else { return false };
    let steps = state.index().attempts_on(node).map(|attempt| state.step_of_attempt(attempt));
    let services = steps.filter(|step| state.task_spec(step).service.is_some());
    let held: u64 = services.map(|step| state.class(state.step_class(step)).resources.get(resource)).sum();
    state.node(node).capacity.get(resource).saturating_sub(held) < requested
}

fn advice(state: &State, blocker: Blocker, nodes: &Blocked<'_>, step: &Step) -> String {
    let class = state.class(state.step_class(step));
    let node = nodes.names[0];
    let is_tied = only_node(state, step).is_some();
    let or_add_node = if is_tied { "" } else { ", or add a node" };

    match blocker {
        Blocker::OtherTenants if is_tied => {
            format!("ask an operator to bind node {node} to your tenant with `berth node bind`")
        }
        Blocker::OtherTenants => {
            "ask an operator to bind a node to your tenant with `berth node bind`".to_owned()
        }
        Blocker::Occupied => format!(
            "ask an operator to give node {node} a sandbox (user namespaces or a root agent), or to set `no_sandbox` in \
             its policy if its tenants trust each other{or_add_node}"
        ),
        Blocker::Lost => format!("restart the agent of node {node}"),
        Blocker::Unhealthy if nodes.example.facts.shutting_down => {
            format!("wait for node {node} to restart{or_add_node}")
        }
        Blocker::Draining if state.draining_home(step) == state.node_named(node) => {
            format!("run `berth node undrain {node}`, or drain it without a deadline to let its runs finish")
        }
        Blocker::Draining => format!("run `berth node undrain {node}`"),
        Blocker::Cordoned => format!("run `berth node uncordon {node}`"),
        Blocker::Unhealthy if state.is_frozen() => "run `berth operator resume`".to_owned(),
        Blocker::Unhealthy | Blocker::ExecutorDown => {
            format!("fix node {node}; see `berth node show {node}` for the cause")
        }
        Blocker::NoExecutor if is_tied => {
            format!("enable the {} executor on node {node}", class.executor.as_str())
        }
        Blocker::NoExecutor => format!("add a node with the {} executor", class.executor.as_str()),
        Blocker::Unmet(position) if class.constraints[position].op == ConstraintOp::Grants => {
            format!("ask an operator to grant this to your tenant in the policy of node {node}")
        }
        Blocker::Unmet(position) if is_tied => {
            format!(
                "remove the constraint `{}`: the task can run only on node {node}",
                class.constraints[position]
            )
        }
        Blocker::Unmet(position) => {
            format!("add a node that meets `{}`, or remove the constraint", class.constraints[position])
        }
        Blocker::MissingProgram if is_tied => format!("install the binary or image on node {node}"),
        Blocker::MissingProgram => "install the binary or image on a node".to_owned(),
        Blocker::Distinct if is_tied => "remove `distinct` from the spec".to_owned(),
        Blocker::Distinct => "add a node, or remove `distinct` from the spec".to_owned(),
        Blocker::FilesElsewhere => "configure a shared run directory on the nodes".to_owned(),
        Blocker::OverDiskQuota => "delete a volume, or raise `agent.tenant_disk_quota`".to_owned(),
        Blocker::Small(resource) if is_tied => format!("request less {}", state.resource_name(resource)),
        Blocker::Small(resource) => {
            format!("request less {}, or add a larger node", state.resource_name(resource))
        }
        Blocker::Full(resource) => {
            let name = state.resource_name(resource);
            let missing = resources::display(name, class.resources.get(resource) - nodes.nearest);
            let free_up = format!("free up {missing} more {name} on node {node}{or_add_node}");
            if is_held_by_services(state, node, resource, class.resources.get(resource)) {
                return format!("{free_up}; services hold that capacity, and they do not finish");
            }
            free_up
        }
        Blocker::Reserved => format!("wait for the tasks that the capacity is reserved for{or_add_node}"),
    }
}

/// Formats the amount that a node has next to the amount requested, such as `200m cpu free (500m requested)`.
fn portion(state: &State, class: &RequestClass, resource: ResourceHandle, has: u64, which: &str) -> String {
    let name = state.resource_name(resource);
    let requested = resources::display(name, class.resources.get(resource));
    format!("{} {name} {which} ({requested} requested)", resources::display(name, has))
}

/// Names what `distinct` keeps a step's tasks apart from.
fn sibling(state: &State, step: &Step) -> &'static str {
    let is_instance = state.run(step.run).cause.instance_index().is_some();
    if is_instance { "another instance of the service" } else { "another task of the array" }
}

fn unhealthy_reason(node: &Node) -> &str {
    node.unhealthy
        .as_ref()
        .map_or("it has not reported its attempts since the restore", |unhealthy| &unhealthy.text)
}

fn detail(node: &Node, executor: ExecutorKind) -> &str {
    node.facts.executors.get(&executor).map_or("", |offer| &offer.detail)
}
