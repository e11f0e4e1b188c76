use std::collections::BTreeMap;

use berth_state::{State, Tie};
use berth_types::id::{NodeHandle, ResourceHandle};
use berth_types::job_spec::ExecutorKind;
use berth_types::model::{Files, Node, NodeState, RequestClass, Step};
use berth_types::name::counted;
use berth_types::resources;

use super::kept::Kept;
use super::size;

/// What keeps a task from a node, in the order in which the explanation lists it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Blocker {
    Lost,
    Draining,
    /// The node has trouble.
    SetAside,
    NoExecutor,
    ExecutorDown,
    /// The node does not meet the constraint at this position.
    Unmet(usize),
    /// The program or image was not found on the node.
    Lacking,
    /// It runs another task of an array that has one on each node.
    Taken,
    FilesElsewhere,
    /// The tenant has too much on the disk of the node.
    OverBudget,
    /// The whole node has less than the task asks for.
    Small(ResourceHandle),
    /// The node has less free than the task asks for.
    Full(ResourceHandle),
    /// What is free is kept for other tasks.
    Reserved,
}

/// The nodes with the same blocker.
struct Blocked<'a> {
    count: usize,
    /// The most that one of these nodes has of the resource that is short.
    nearest: u64,
    example: &'a Node,
    names: Vec<&'a str>,
}

/// The nodes that one thing rules out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuledOut {
    /// For example `2 have at most 400m of 500m cpu free`.
    pub text: String,
    pub count: usize,
    /// At most `NAMES_MAX` of them. The one that is nearest to a fit comes first.
    pub nodes: Vec<String>,
}

/// What each node says to the tasks of a step.
#[derive(Default)]
pub(super) struct Survey<'a> {
    blocked: BTreeMap<Blocker, Blocked<'a>>,
    /// The nodes that would take a task if their attempts ended. For a gang, also those that have some room.
    pub(super) full: Vec<NodeHandle>,
    /// The first node with room, and for how many tasks there is room in all.
    room: Option<(&'a Node, u64)>,
}

const NAMES_MAX: usize = 10;

impl<'a> Survey<'a> {
    pub(super) fn of(state: &'a State, step: &Step, kept: &Kept) -> Survey<'a> {
        let (class, ties) = (state.class(state.step_class(step)), state.ties(step));
        let mut survey = Survey::default();
        for (handle, node) in state.tables().nodes.iter() {
            let (blocker, has) = match blocker(state, handle, node, class, &ties, step) {
                Some(found) => found,
                None => match kept.room_for(state, step, handle) {
                    0 => (Blocker::Reserved, 0),
                    tasks => {
                        survey.room.get_or_insert((node, 0)).1 += tasks;
                        survey.full.extend((state.placed_together(step) > 1).then_some(handle));
                        continue;
                    }
                },
            };
            survey.full.extend(matches!(blocker, Blocker::Full(_) | Blocker::Reserved).then_some(handle));
            let entry = survey.blocked.entry(blocker).or_insert(Blocked {
                count: 0,
                nearest: 0,
                example: node,
                names: Vec::new(),
            });
            entry.names.insert(if has > entry.nearest { 0 } else { entry.names.len() }, &node.name);
            entry.names.truncate(NAMES_MAX);
            entry.count += 1;
            entry.nearest = entry.nearest.max(has);
        }
        survey
    }

    /// For how many tasks there is room now.
    pub(super) fn room(&self) -> u64 {
        self.room.map_or(0, |(_, tasks)| tasks)
    }

    /// What would open nodes to a step, the nearest to a start first.
    pub(super) fn advice(&self, state: &State, step: &Step, has_pool: bool) -> Vec<String> {
        let class = state.class(state.step_class(step));
        let helpful = self.blocked.iter().rev().filter(|(blocker, _)| {
            let lacks_a_kind = matches!(blocker, Blocker::NoExecutor | Blocker::Unmet(_) | Blocker::Small(_));
            let makes_one_seat = matches!(blocker, Blocker::Full(_));
            !(lacks_a_kind && has_pool || makes_one_seat && state.placed_together(step) > 1)
        });
        helpful.map(|(blocker, nodes)| advice(state, *blocker, nodes, class)).collect()
    }

    pub(super) fn ruled_out(&self, state: &State, step: &Step) -> Vec<RuledOut> {
        let all = self.blocked.iter().map(|(blocker, nodes)| RuledOut {
            text: part(state, *blocker, nodes, step),
            count: nodes.count,
            nodes: nodes.names.iter().map(|name| (*name).to_owned()).collect(),
        });
        all.collect()
    }
}

/// Explains why no node takes a task of a step now.
pub(super) fn explain(state: &State, step: &Step, kept: &Kept) -> String {
    let ties = state.ties(step);
    let homes: Vec<(Tie<'_>, NodeHandle)> = ties.iter().filter_map(|tie| Some((*tie, tie.home()?))).collect();
    if let Some((first, home)) = homes.first() {
        return match homes.iter().find(|(_, other)| other != home) {
            None => explain_home(state, *first, *home, step, kept),
            Some((other, _)) => {
                format!("its {} and its {} are on different nodes", first.words(), other.words())
            }
        };
    }
    let nodes = &state.tables().nodes;
    if nodes.is_empty() {
        return "the cluster has no nodes".to_owned();
    }
    if let Some(never) = size::never(state, state.task_spec(step)) {
        return format!("never fits: {never}");
    }
    let (survey, together) = (Survey::of(state, step, kept), state.placed_together(step));
    let room = survey.room();
    if together > 1 && room < together.into() && !survey.full.is_empty() {
        return format!(
            "the gang needs room for {together} tasks at once, and the nodes have room for {room}"
        );
    }
    if let Some((node, _)) = survey.room {
        return format!("node {} has room; its turn comes with one of the next placement passes", node.name);
    }
    let parts: Vec<String> = survey.ruled_out(state, step).into_iter().map(|nodes| nodes.text).collect();
    format!("{}: {}", counted(nodes.len(), "node"), parts.join(", "))
}

/// As [`explain`], for a task whose files are on one node.
fn explain_home(state: &State, tie: Tie<'_>, home: NodeHandle, step: &Step, kept: &Kept) -> String {
    let (class, ties) = (state.class(state.step_class(step)), &state.ties(step));
    let (words, are, were) = match tie.volume {
        None => (tie.words(), "are", "were"),
        Some(_) => (tie.words(), "is", "was"),
    };
    let Some(node) = state.tables().nodes.get(home) else {
        let help = tie.volume.map_or_else(String::new, |name| {
            let tenant = &state.tenant(state.tenant_of_step(step)).name;
            format!("; `berth volume delete {tenant}/{name}` lets an empty one take its place")
        });
        return format!("its {words} {were} on a node that was removed{help}");
    };
    let why = match blocker(state, home, node, class, ties, step) {
        None | Some((Blocker::Reserved, _)) => match kept.room_for(state, step, home) {
            0 => "is reserved for another task".to_owned(),
            room if room < state.placed_together(step).into() => {
                format!("has room for only {room} of the gang")
            }
            _ => "has room; its turn comes with one of the next placement passes".to_owned(),
        },
        Some((Blocker::Lost, _)) => match now_called(state, node) {
            Some(name) => format!("is now called {name}; its agent needs the old name again"),
            None => {
                format!("is lost; if its machine is gone, say so: berth node remove --dead {}", node.name)
            }
        },
        Some((Blocker::Draining, _)) => "is draining".to_owned(),
        Some((Blocker::SetAside, _)) => format!("is set aside ({})", trouble(node)),
        Some((Blocker::Unmet(place), _)) => format!("does not meet `{}`", class.constraints[place]),
        Some((Blocker::Lacking, _)) => "lacks its program or image".to_owned(),
        Some((Blocker::OverBudget, _)) => {
            format!("takes no more files: {}", state.budget_refusal(step, node).unwrap_or_default())
        }
        Some((Blocker::Taken, _)) => "runs another task of the array".to_owned(),
        Some((Blocker::NoExecutor, _)) => format!("lacks {}", class.executor.word()),
        Some((Blocker::ExecutorDown, _)) => {
            format!("cannot use {} now ({})", class.executor.word(), detail(node, class.executor))
        }
        Some((Blocker::FilesElsewhere, _)) => {
            let missing = ties.iter().find(|tie| !tie.reaches(home, node));
            format!("does not have its {}", missing.map_or_else(String::new, |tie| tie.words()))
        }
        Some((Blocker::Small(resource), has)) => {
            format!("is too small: {} in all", portion(state, class, resource, has))
        }
        Some((Blocker::Full(resource), has)) => {
            format!("is full: {} free", portion(state, class, resource, has))
        }
    };
    format!("its {words} {are} on node {}, which {why}", node.name)
}

/// Returns the name under which the agent of a lost node has come back.
fn now_called<'a>(state: &'a State, lost: &Node) -> Option<&'a str> {
    let mut nodes = state.tables().nodes.iter();
    let back = nodes.find(|(_, node)| node.journal == lost.journal && node.state == NodeState::Ready);
    back.map(|(_, node)| node.name.as_str())
}

/// Returns what keeps a task from a node, and how much the node has of the resource that is short.
fn blocker(
    state: &State,
    handle: NodeHandle,
    node: &Node,
    class: &RequestClass,
    ties: &[Tie<'_>],
    step: &Step,
) -> Option<(Blocker, u64)> {
    if node.state != NodeState::Ready {
        return Some((Blocker::Lost, 0));
    }
    if node.drain.is_some() {
        return Some((Blocker::Draining, 0));
    }
    if node.trouble.is_some() || !node.takes_orders() {
        return Some((Blocker::SetAside, 0));
    }
    match node.facts.executors.get(&class.executor) {
        None => return Some((Blocker::NoExecutor, 0)),
        Some(offer) if !offer.ready => return Some((Blocker::ExecutorDown, 0)),
        Some(_) => {}
    }
    if let Some(unmet) = class.unmet_by(node) {
        let place = class.constraints.iter().position(|constraint| constraint == unmet);
        return Some((Blocker::Unmet(place.unwrap_or(0)), 0));
    }
    if step.avoids().is_some_and(|nodes| nodes.contains(&handle)) {
        return Some((Blocker::Lacking, 0));
    }
    if state.task_spec(step).one_per_node
        && state
            .index()
            .attempts_on(handle)
            .any(|attempt| state.step_of_attempt(attempt).first_task == step.first_task)
    {
        return Some((Blocker::Taken, 0));
    }
    if !ties.iter().all(|tie| tie.reaches(handle, node)) {
        return Some((Blocker::FilesElsewhere, 0));
    }
    if state.budget_refusal(step, node).is_some() {
        return Some((Blocker::OverBudget, 0));
    }
    let used = state.index().used_on(handle);
    let short = |(resource, asked)| {
        let all = node.capacity.get(resource);
        let free = all.saturating_sub(used.get(resource));
        match (all < asked, free < asked) {
            (true, _) => Some((Blocker::Small(resource), all)),
            (false, true) => Some((Blocker::Full(resource), free)),
            (false, false) => None,
        }
    };
    // A node that is too small comes before a full one, because waiting does not help.
    class.resources.iter().filter_map(short).min_by_key(|(blocker, _)| *blocker)
}

fn part(state: &State, blocker: Blocker, nodes: &Blocked<'_>, step: &Step) -> String {
    let class = state.class(state.step_class(step));
    let count = nodes.count;
    let one_or_more = |one: &'static str, more: &'static str| if count == 1 { one } else { more };
    let portion = |resource| portion(state, class, resource, nodes.nearest);
    match blocker {
        Blocker::Lost => format!("{count} lost"),
        Blocker::Reserved => format!("{count} reserved for other tasks"),
        Blocker::Draining => format!("{count} draining"),
        Blocker::SetAside => format!("{count} set aside ({})", trouble(nodes.example)),
        Blocker::Unmet(place) => {
            format!("{count} {} not meet `{}`", one_or_more("does", "do"), class.constraints[place])
        }
        Blocker::Lacking => format!("{count} {} its program or image", one_or_more("lacks", "lack")),
        Blocker::OverBudget => {
            let why = state.budget_refusal(step, nodes.example).unwrap_or_default();
            format!("{count} {} no more files ({why})", one_or_more("takes", "take"))
        }
        Blocker::Taken => {
            format!("{count} {} another task of the array (`distinct`)", one_or_more("runs", "run"))
        }
        Blocker::NoExecutor => format!("{count} {} {}", one_or_more("lacks", "lack"), class.executor.word()),
        Blocker::ExecutorDown => {
            let detail = detail(nodes.example, class.executor);
            format!("{count} cannot use {} now ({detail})", class.executor.word())
        }
        Blocker::FilesElsewhere => match state.ties(step).first().map(|tie| tie.files) {
            Some(Files::Shared(name)) => {
                format!("{count} {} the shared directory {name} of its files", one_or_more("lacks", "lack"))
            }
            Some(Files::Node(_)) | None => format!("{count} without its files"),
        },
        Blocker::Small(resource) => {
            format!("{count} {} {} in all", one_or_more("has", "have at most"), portion(resource))
        }
        Blocker::Full(resource) => {
            format!("{count} {} {} free", one_or_more("has", "have at most"), portion(resource))
        }
    }
}

fn advice(state: &State, blocker: Blocker, nodes: &Blocked<'_>, class: &RequestClass) -> String {
    let node = nodes.names[0];
    match blocker {
        Blocker::Lost => format!("start the agent of node {node} again"),
        Blocker::Draining => format!("`berth node undrain {node}`"),
        Blocker::SetAside if state.stands_still() => "`berth operator resume`".to_owned(),
        Blocker::SetAside | Blocker::ExecutorDown => {
            format!("mend node {node}; `berth node show {node}` has its trouble")
        }
        Blocker::NoExecutor => format!("add a node with {}", class.executor.word()),
        Blocker::Unmet(place) => {
            format!("add a node that meets `{}`, or take that out of the spec", class.constraints[place])
        }
        Blocker::Lacking => "put the program or image on a node".to_owned(),
        Blocker::Taken => "add a node, or take `distinct` out of the spec".to_owned(),
        Blocker::FilesElsewhere => "give the nodes a shared directory for runs".to_owned(),
        Blocker::OverBudget => "delete a volume, or raise `agent.tenant_disk`".to_owned(),
        Blocker::Small(resource) => {
            format!("ask for less {}, or add a larger node", state.resource_name(resource))
        }
        Blocker::Full(resource) => {
            let name = state.resource_name(resource);
            let missing = resources::display(name, class.resources.get(resource) - nodes.nearest);
            format!("{missing} more {name} free on node {node}, or another node")
        }
        Blocker::Reserved => {
            "a `timeout` that is over before the reserved room is free, or another node".to_owned()
        }
    }
}

/// For example `200m of 500m cpu`: what a node has, of what the task asks for.
fn portion(state: &State, class: &RequestClass, resource: ResourceHandle, has: u64) -> String {
    let name = state.resource_name(resource);
    let asked = class.resources.get(resource);
    format!("{} of {} {name}", resources::display(name, has), resources::display(name, asked))
}

fn trouble(node: &Node) -> &str {
    node.trouble
        .as_ref()
        .map_or("it has not said yet what it ran before the restore", |trouble| &trouble.text)
}

fn detail(node: &Node, executor: ExecutorKind) -> &str {
    node.facts.executors.get(&executor).map_or("", |offer| &offer.detail)
}
