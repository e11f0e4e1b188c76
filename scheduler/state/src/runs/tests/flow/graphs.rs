//! Compares random graphs of tasks and groups with a recursive model that shares no code with the evaluator, under random orders of completion,
//! retries, marks and edits, in finished and unfinished runs.
//!
//! A graph is a flat list of nodes, in which a group is followed by its contents. If the values of `inner`
//! are 2, 0, 0 and 0, then `t0` is a group of `t1` and `t2`, and `t3` is outside it. The model stores only
//! the results of tasks that ran or were marked (set by hand), and derives all others.
//!
//! Two things are checked: nothing starts that the model forbids, and a finished run has the model's results.
//! `finish(position, 0, reason, "")` runs a task, which is not an array, to an end without output.

use std::fmt::Write as _;

use Outcome::{Failure, NotRun, Rejection, Skip, Success};
use proptest::prelude::*;
use proptest::sample::select;

use super::*;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Success,
    Failure,
    /// The node could not start because of a failure upstream.
    NotRun,
    /// An approval was not given, here or upstream.
    Rejection,
    Skip,
}

#[derive(Debug, Clone)]
struct Node {
    /// The number of following nodes that are inside this one. It is a group unless that is 0.
    inner: usize,
    /// A bit for each earlier node that this one follows, unless it is inside that node.
    after: u8,
    rule: &'static str,
    /// The result that the first upstream task must have for the condition to hold.
    condition: Option<Outcome>,
    is_approval: bool,
    may_fail: bool,
    /// What the task does the next time that it runs.
    behavior: Outcome,
    version: u32,
}

#[derive(Debug, Clone, Copy)]
enum Action {
    /// Calls `work` with this random choice.
    Work(usize),
    /// Retries the run after repairing the task with this number.
    Retry { repaired: usize, from: Option<usize>, current: bool },
    /// Marks a task as succeeded (true) or failed.
    Mark(usize, bool),
    /// Applies a new version of the job, in which this task differs.
    Edit(usize),
}

/// The result of a task that has run or was marked.
#[derive(Debug, Clone, Copy)]
struct Fact {
    outcome: Outcome,
    is_marked: bool,
    version: u32,
}

struct Model {
    /// The job's latest version, and the versions of the tasks in the run.
    nodes: Vec<Node>,
    versions: Vec<u32>,
    facts: Vec<Option<Fact>>,
    /// The groups that were seen to start, and the tasks that were and have not finished. A later mark does not stop them.
    started: Vec<bool>,
}

impl Model {
    /// Returns the groups around a node, from the outermost to the innermost.
    fn groups(&self, node: usize) -> Vec<usize> {
        (0..node).filter(|group| node <= group + self.nodes[*group].inner).collect()
    }

    fn members(&self, group: Option<usize>) -> Vec<usize> {
        (0..self.nodes.len()).filter(|node| self.groups(*node).last().copied() == group).collect()
    }

    fn is_group(&self, node: usize) -> bool {
        self.nodes[node].inner > 0
    }

    /// Returns the real tasks, each with its position among them.
    fn tasks(&self) -> Vec<(u16, usize)> {
        (0..).zip((0..self.nodes.len()).filter(|node| !self.is_group(*node))).collect()
    }

    fn name(&self, node: usize) -> String {
        Vec::from_iter(self.groups(node).into_iter().chain([node]).map(|part| format!("t{part}"))).join(".")
    }

    fn upstream(&self, task: usize) -> Vec<usize> {
        let follows = |earlier: &usize| self.nodes[task].after >> earlier & 1 == 1;
        (0..task).filter(follows).filter(|earlier| !self.groups(task).contains(earlier)).collect()
    }

    fn spec(&self) -> String {
        self.list(None)
    }

    /// Renders the members of a group, or the top level for `None`, as YAML.
    fn list(&self, group: Option<usize>) -> String {
        let mut text = "tasks: [".to_owned();
        for task in self.members(group) {
            let node = &self.nodes[task];
            let after = Vec::from_iter(self.upstream(task).into_iter().map(|earlier| self.name(earlier)));
            write!(text, "\n {{ name: t{task}, allow_failure: {}", node.may_fail).unwrap();
            if let Some(first) = after.first() {
                write!(text, ", after: [{}], trigger_rule: {}", after.join(", "), node.rule).unwrap();
                let field = node.condition.map(|outcome| match outcome {
                    Success => "succeeded",
                    Rejection => "rejected",
                    Skip => "skipped",
                    Failure | NotRun => "failed",
                });
                // The second test never holds, but keeps the spec valid under every rule.
                if let Some(field) = field {
                    write!(text, ", if: tasks.{first}.{field} || run.day == 31").unwrap();
                }
            }

            if self.is_group(task) {
                write!(text, ", {} }},", self.list(Some(task))).unwrap();
            } else if node.is_approval {
                write!(text, ", approval: {{ message: v{} }} }},", node.version).unwrap();
            } else {
                write!(text, ", skip_exit_codes: 99, env: {{ V: {} }}, FAKE }},", node.version).unwrap();
            }
        }
        text + "]"
    }

    fn behavior(&self, task: usize) -> Outcome {
        match (self.nodes[task].is_approval, self.nodes[task].behavior) {
            _ if self.is_group(task) => self.group_result(task),
            (true, Failure) => Rejection,
            (true, _) => Success,
            (false, behavior) => behavior,
        }
    }

    /// Returns the obstacle of a node that has not started.
    fn gate(&self, node: usize) -> Option<Outcome> {
        if self.started[node] { None } else { self.obstacle(node) }
    }

    fn group_result(&self, group: usize) -> Outcome {
        let members = self.members(Some(group));
        // A member can be marked although its group has not started.
        let gate = self.gate(group);
        let any =
            |outcome| gate == Some(outcome) || members.iter().any(|member| self.result(*member) == outcome);
        let blocking = Vec::from_iter(
            members.iter().filter(|member| self.blocks(**member)).map(|member| self.result(*member)),
        );
        let is_broken = blocking.contains(&Failure) || blocking.contains(&NotRun) || gate == Some(NotRun);

        if any(Rejection) || (is_broken && any(Failure) && self.lacks_approval(group)) {
            Rejection
        } else if is_broken {
            if any(Failure) { Failure } else { NotRun }
        } else if any(Success) || any(Failure) {
            Success
        } else {
            Skip
        }
    }

    /// Returns true if a group that may fail contains an approval that was never reached. Tolerating the
    /// failure would bypass that approval.
    fn lacks_approval(&self, group: usize) -> bool {
        let is_unasked =
            |node: usize| self.nodes[node].is_approval && !self.is_group(node) && self.result(node) == NotRun;
        self.nodes[group].may_fail && (group + 1..=group + self.nodes[group].inner).any(is_unasked)
    }

    fn result(&self, task: usize) -> Outcome {
        if let Some(fact) = self.facts[task] {
            return fact.outcome;
        }
        if self.is_group(task) {
            return self.group_result(task);
        }

        self.gate(task).unwrap_or_else(|| self.behavior(task))
    }

    fn is_tolerated(&self, task: usize) -> bool {
        self.nodes[task].may_fail && self.facts[task].is_none_or(|fact| !fact.is_marked)
    }

    /// Returns the result that a task gets instead of running, if it must not run.
    fn obstacle(&self, task: usize) -> Option<Outcome> {
        let closed_group = self.groups(task).pop().filter(|group| !self.started[*group]);
        if let Some(obstacle) = closed_group.and_then(|group| self.obstacle(group)) {
            return Some(obstacle);
        }

        let upstream = self.upstream(task);
        let first = *upstream.first()?;
        let rule = self.nodes[task].rule;
        let ignores_tolerated = rule == "all_success" || rule.starts_with("none_failed");
        let is_ignored =
            |other: &usize| ignores_tolerated && self.result(*other) == Failure && self.is_tolerated(*other);
        let results = Vec::from_iter(
            upstream.iter().filter(|other| !is_ignored(other)).map(|other| self.result(*other)),
        );

        let all = |kinds: &[Outcome]| results.iter().all(|result| kinds.contains(result));
        let any = |kinds: &[Outcome]| results.iter().any(|result| kinds.contains(result));
        let broken = any(&[Failure, NotRun]);

        // Whether the rule lets the task run, and if not, whether a failure upstream is to blame.
        let (holds, is_broken) = match rule {
            "all_success" => (all(&[Success]), broken),
            "all_done" => (true, false),
            "all_failed" => (all(&[Failure]), any(&[NotRun]) && !any(&[Success, Skip])),
            "all_skipped" => (all(&[Skip]), false),
            "one_success" | "all_done_min_one_success" => (any(&[Success]), broken),
            "one_failed" | "all_done_min_one_failed" => (broken, false),
            "one_done" => (any(&[Success, Failure]), broken),
            "none_failed" => (all(&[Success, Skip]), broken),
            "none_failed_min_one_success" => (all(&[Success, Skip]) && any(&[Success]), broken),
            "none_skipped" => (!any(&[Skip, Rejection]), false),
            other => panic!("unknown rule {other}"),
        };

        if holds {
            self.nodes[task].condition.filter(|wanted| self.result(first) != *wanted).map(|_| Skip)
        } else if is_broken {
            Some(NotRun)
        } else {
            Some(if any(&[Rejection]) { Rejection } else { Skip })
        }
    }

    /// Returns true if a node has ended in a way that needs `allow_failure`.
    fn is_unsuccessful(&self, node: usize) -> bool {
        match self.result(node) {
            Success | Skip => false,
            NotRun | Failure => true,
            Rejection if self.is_group(node) => {
                let gate = self.gate(node);
                gate == Some(NotRun) || self.members(Some(node)).into_iter().any(|member| self.blocks(member))
            }
            Rejection => self.facts[node].is_some(),
        }
    }

    /// Returns true if a node fails its group, or its run if it has none.
    fn blocks(&self, node: usize) -> bool {
        self.is_unsuccessful(node) && (self.result(node) == NotRun || !self.is_tolerated(node))
    }

    fn fails_run(&self, task: usize) -> bool {
        let excuses = |group: &usize| self.is_unsuccessful(*group) && !self.blocks(*group);
        self.blocks(task) && !self.groups(task).iter().any(excuses)
    }
}

/// Checks the groups and tasks that have started since the last call against the model.
fn observe(run: &Scenario, model: &mut Model) {
    let state = &run.cluster.state;
    let steps = state.run(run.run).step_handles().map(|step| state.step(step));
    for (node, step) in steps.filter(|step| !state.task_spec(step).is_exit()).enumerate() {
        // A group is represented by its entry step, which succeeds when the group starts.
        let has_started = step.state == if model.is_group(node) { Succeeded } else { Open };
        if has_started && !model.started[node] {
            assert_eq!(model.obstacle(node), None, "t{node} must not start in\n{}", model.spec());
        }
        model.started[node] = has_started;
    }
}

/// Finishes one of the open tasks, or does the leader's work.
fn work(run: &mut Scenario, model: &mut Model, pick: usize) {
    let can_finish = |at: &u16| {
        let step = run.step(*at);
        step.ready() + step.live > 0 && run.cluster.state.may_run(step)
    };
    let open = Vec::from_iter((0..run.task_count()).filter(can_finish));

    // One choice beyond the open tasks stands for the leader's work.
    let Some(&position) = open.get(pick % (open.len() + 1)) else {
        run.cluster.execute(Command::ResolveConditions(run.cluster.evaluate_conditions()));
        return run.cluster.advance();
    };

    let (_, task) = model.tasks()[usize::from(position)];
    let outcome = model.behavior(task);
    match outcome {
        _ if model.nodes[task].is_approval => run.decide(&model.name(task), None, outcome == Success),
        Success => run.finish(position, 0, OK, ""),
        Skip => run.finish(position, 0, SKIP, ""),
        Failure | NotRun | Rejection => run.finish(position, 0, BAD, ""),
    }

    model.facts[task] = Some(Fact { outcome, is_marked: false, version: model.versions[task] });
    model.started[task] = false;
}

/// Retries the run, checks that every result that must go is discarded, and makes the model forget the
/// discarded ones.
fn retry(run: &mut Scenario, model: &mut Model, from: Option<usize>, current: bool) {
    let tasks = model.tasks();
    // An unfinished group may yet tolerate a failure.
    let is_certain = |task: &usize| {
        run.result().is_some() || model.groups(*task).iter().all(|group| !model.nodes[*group].may_fail)
    };
    let own_failures = tasks
        .iter()
        .map(|(_, task)| *task)
        .filter(|task| model.facts[*task].is_some() && model.fails_run(*task));
    let expected = Vec::from_iter(own_failures.filter(is_certain).chain(from));

    // A result was discarded if its step is no longer finished, or has other task records.
    let attempted = |run: &Scenario, at: u16| {
        let step = run.step(at);
        (step.is_ended() && step.size > 0).then_some(step.first_task)
    };
    let before = Vec::from_iter(tasks.iter().map(|(position, _)| attempted(run, *position)));

    if run.retry_with(from.map(|task| model.name(task)).as_deref(), current) != Reply::Done {
        return;
    }
    if current {
        model.versions = model.nodes.iter().map(|node| node.version).collect();
    }

    // Whether each node has to be decided again, and whether it has lost a result.
    let mut must_restart: Vec<bool> = Vec::new();
    let mut is_discarded = vec![false; model.nodes.len()];
    for node in 0..model.nodes.len() {
        let must = expected.contains(&node)
            || model.upstream(node).iter().any(|earlier| is_discarded[*earlier])
            || model.groups(node).iter().any(|group| must_restart[*group]);
        must_restart.push(must);

        let Some(&(position, _)) = tasks.iter().find(|(_, task)| *task == node) else {
            model.started[node] &= !must;
            continue;
        };

        let before = before[usize::from(position)];
        let has_lost_mark =
            model.facts[node].is_some_and(|fact| fact.is_marked) && run.step(position).mark.is_none();
        let has_lost_result = has_lost_mark || (before.is_some() && before != attempted(run, position));
        assert!(
            !must || has_lost_result || model.facts[node].is_none(),
            "t{node} has kept an outdated result"
        );

        if must || has_lost_result {
            for changed in model.groups(node).into_iter().chain([node]) {
                is_discarded[changed] = true;
            }
        }
        if has_lost_result {
            model.facts[node] = None;
        }
    }
}

fn assert_matches_model(run: &Scenario, model: &Model) {
    for (position, task) in model.tasks() {
        let step = run.step(position);
        let found = format!("{:?}", step.result(run.cluster.state.task_spec(step)).unwrap());
        let expected = match model.result(task) {
            Success => "Succeeded",
            Failure => "Failed",
            NotRun => "NotRun",
            Rejection => "Rejected",
            Skip => "Skipped",
        };
        assert_eq!(found, expected, "t{task} of\n{}", model.spec());

        assert!(model.facts[task].is_some() || model.obstacle(task).is_some(), "t{task} has not run");
        let fact = model.facts[task].filter(|fact| !fact.is_marked);
        assert!(
            fact.is_none_or(|fact| fact.version == model.versions[task]),
            "t{task} is from another version"
        );
    }

    let should_fail = (0..model.nodes.len()).any(|task| model.fails_run(task));
    assert_eq!(run.result() != Some(OK), should_fail, "{}", model.spec());
}

fn nodes() -> impl Strategy<Value = Vec<Node>> {
    let rule = prop_oneof![Just("all_success"), select(Trigger::ALL.map(Trigger::as_str).to_vec())];
    let condition = prop::option::weighted(0.2, select(vec![Success, Failure, Rejection, Skip]));
    let behavior = select(vec![Success, Success, Failure, Skip]);
    let fields = (
        select(vec![0, 0, 0, 1, 2, 3]),
        any::<u8>(),
        rule,
        condition,
        prop::bool::weighted(0.25),
        prop::bool::weighted(0.2),
        behavior,
    );

    let node = fields.prop_map(|(inner, after, rule, condition, is_approval, may_fail, behavior)| Node {
        inner,
        after,
        rule,
        condition,
        is_approval,
        may_fail,
        behavior,
        version: 0,
    });

    prop::collection::vec(node, 2..9).prop_map(|mut nodes| {
        // A group ends no later than the groups around it, and there are at most three of those.
        for at in 0..nodes.len() {
            let ends =
                Vec::from_iter((0..at).map(|group| group + nodes[group].inner).filter(|end| *end >= at));
            let last = if ends.len() > 3 { at } else { ends.into_iter().fold(nodes.len() - 1, usize::min) };
            nodes[at].inner = nodes[at].inner.min(last - at);
        }
        nodes
    })
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let retry = (0..8usize, prop::option::weighted(0.4, 0..8usize), any::<bool>());
    let action = prop_oneof![
        10 => (0..60usize).prop_map(Action::Work),
        2 => retry.prop_map(|(repaired, from, current)| Action::Retry { repaired, from, current }),
        2 => (0..8usize, any::<bool>()).prop_map(|(task, succeeded)| Action::Mark(task, succeeded)),
        1 => (0..8usize).prop_map(Action::Edit),
    ];
    prop::collection::vec(action, 0..40)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn random_graph_matches_model(nodes in nodes(), actions in actions(), transitions in select(vec![3, 10_000])) {
        let count = nodes.len();
        let mut model = Model { nodes, versions: vec![0; count], facts: vec![None; count], started: vec![false; count] };
        let mut run = Scenario::parse(&model.spec());
        run.cluster.state.limits.transitions = transitions;

        // After the random actions, up to 200 steps of plain work bring the run to its end.
        let random = actions.len();
        for (number, action) in actions.into_iter().chain((0..200).map(Action::Work)).enumerate() {
            observe(&run, &mut model);
            if run.result().is_some() {
                assert_matches_model(&run, &model);
                if number >= random {
                    break;
                }
            }

            match action {
                Action::Work(pick) => work(&mut run, &mut model, pick),
                Action::Retry { repaired, from, current } => {
                    model.nodes[repaired % count].behavior = Success;
                    retry(&mut run, &mut model, from.map(|task| task % count), current);
                }
                Action::Mark(task, succeeded) => {
                    let outcome = if succeeded { Success } else if model.nodes[task % count].is_approval { Rejection } else { Failure };
                    if run.try_mark(&model.name(task % count), succeeded) == Reply::Done {
                        model.facts[task % count] = Some(Fact { outcome, is_marked: true, version: 0 });
                    }
                }
                Action::Edit(task) => {
                    model.nodes[task % count].version += 1;
                    run.edit(&model.spec());
                }
            }
        }
        prop_assert!(run.result().is_some(), "the run is stuck");
    }
}
