//! Compares random graphs with a recursive model that shares no code with the evaluator, under random orders of completion,
//! retries, marks and edits, in finished and unfinished runs.

use std::fmt::Write as _;

use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use Outcome::{Failure, NotRun, Rejection, Skip, Success};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Success,
    Failure,
    NotRun,
    Rejection,
    Skip,
}

#[derive(Debug, Clone)]
struct Node {
    /// A bit for each earlier task that this one follows.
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
    Work(usize),
    /// Retries the run after repairing the task with this number.
    Retry {
        repaired: usize,
        from: Option<usize>,
        current: bool,
    },
    Mark(usize, bool),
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
    /// The tasks that were seen to start and have not finished. A later mark does not stop them.
    started: Vec<bool>,
}

impl Model {
    fn upstream(&self, task: usize) -> Vec<usize> {
        (0..task).filter(|earlier| self.nodes[task].after >> earlier & 1 == 1).collect()
    }

    fn spec(&self) -> String {
        let mut text = "tasks:\n".to_owned();
        for (task, node) in self.nodes.iter().enumerate() {
            let after = Vec::from_iter(self.upstream(task).iter().map(|earlier| format!("t{earlier}")));
            write!(text, "- {{ name: t{task}, allow_failure: {}", node.may_fail).unwrap();
            if let Some(first) = after.first() {
                write!(text, ", after: [{}], when: {}", after.join(", "), node.rule).unwrap();
                let field = node.condition.map(|outcome| match outcome {
                    Success => "succeeded",
                    Rejection => "rejected",
                    Skip => "skipped",
                    Failure | NotRun => "failed",
                });
                field.iter().for_each(|field| write!(text, ", if: tasks.{first}.{field}").unwrap());
            }
            if node.is_approval {
                writeln!(text, ", approval: {{ message: v{} }} }}", node.version).unwrap();
            } else {
                writeln!(text, ", skip_exit_codes: 99, env: {{ V: {} }}, FAKE }}", node.version).unwrap();
            }
        }
        text
    }

    fn behavior(&self, task: usize) -> Outcome {
        match (self.nodes[task].is_approval, self.nodes[task].behavior) {
            (true, Failure) => Rejection,
            (true, _) => Success,
            (false, behavior) => behavior,
        }
    }

    fn result(&self, task: usize) -> Outcome {
        let predicted =
            || self.obstacle(task).filter(|_| !self.started[task]).unwrap_or_else(|| self.behavior(task));
        self.facts[task].map_or_else(predicted, |fact| fact.outcome)
    }

    fn is_tolerated(&self, task: usize) -> bool {
        self.nodes[task].may_fail && self.facts[task].is_none_or(|fact| !fact.is_marked)
    }

    /// Returns the result that a task gets instead of running, if it must not run.
    fn obstacle(&self, task: usize) -> Option<Outcome> {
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

    fn fails_run(&self, task: usize) -> bool {
        match self.result(task) {
            Success | Skip => false,
            NotRun => true,
            Failure => !self.is_tolerated(task),
            Rejection => self.facts[task].is_some() && !self.is_tolerated(task),
        }
    }
}

/// Checks the tasks that have opened since the last call against the model.
fn observe(run: &Scenario, model: &mut Model) {
    for (task, state) in run.states().into_iter().enumerate() {
        if state == Open && !model.started[task] {
            assert_eq!(model.obstacle(task), None, "t{task} must not start");
            model.started[task] = true;
        }
    }
}

/// Finishes one of the open tasks, or does the leader's work.
fn work(run: &mut Scenario, model: &mut Model, pick: usize) {
    let can_finish = |at: &u16| {
        let step = run.step(*at);
        step.ready() + step.live > 0 && run.cluster.state.may_run(step)
    };
    let open = Vec::from_iter((0..).take(model.nodes.len()).filter(can_finish));
    let Some(&position) = open.get(pick % (open.len() + 1)) else {
        run.cluster.execute(Command::ResolveConditions(run.cluster.evaluate_conditions()));
        return run.cluster.advance();
    };
    let task = usize::from(position);
    let outcome = model.behavior(task);
    match outcome {
        _ if model.nodes[task].is_approval => run.decide(&format!("t{task}"), None, outcome == Success),
        Success => run.finish(position, 0, OK, ""),
        Skip => run.finish(position, 0, SKIP, ""),
        Failure | NotRun | Rejection => run.finish(position, 0, BAD, ""),
    }
    model.facts[task] = Some(Fact { outcome, is_marked: false, version: model.versions[task] });
    model.started[task] = false;
}

fn retry(run: &mut Scenario, model: &mut Model, from: Option<usize>, current: bool) {
    let count = model.nodes.len();
    let own_failures = (0..count).filter(|task| model.facts[*task].is_some() && model.fails_run(*task));
    let expected = Vec::from_iter(own_failures.chain(from));
    let attempted = |run: &Scenario| {
        Vec::from_iter((0..).take(count).map(|at| {
            Some(run.step(at).first_task).filter(|_| run.step(at).is_ended() && run.step(at).size > 0)
        }))
    };
    let before = attempted(run);
    if run.retry_with(from.map(|task| format!("t{task}")).as_deref(), current) != Reply::Done {
        return;
    }
    if current {
        model.versions = model.nodes.iter().map(|node| node.version).collect();
    }
    let after = attempted(run);
    let mut is_discarded = Vec::new();
    for (position, task) in (0..).zip(0..count) {
        let has_lost_mark =
            model.facts[task].is_some_and(|fact| fact.is_marked) && run.step(position).mark.is_none();
        let must =
            expected.contains(&task) || model.upstream(task).iter().any(|earlier| is_discarded[*earlier]);
        let has_lost_result = has_lost_mark || (before[task].is_some() && before[task] != after[task]);
        assert!(
            !must || has_lost_result || model.facts[task].is_none(),
            "t{task} has kept an outdated result"
        );
        is_discarded.push(must || has_lost_result);
        model.facts[task] = model.facts[task].filter(|_| !has_lost_result);
    }
}

fn assert_matches_model(run: &Scenario, model: &Model) {
    for (position, task) in (0..).zip(0..model.nodes.len()) {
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
    assert_eq!(run.result() != Some(OK), (0..model.nodes.len()).any(|task| model.fails_run(task)));
}

fn nodes() -> impl Strategy<Value = Vec<Node>> {
    let rule = prop_oneof![Just("all_success"), select(Trigger::ALL.map(Trigger::as_str).to_vec())];
    let condition = prop::option::weighted(0.2, select(vec![Success, Failure, Rejection, Skip]));
    let behavior = select(vec![Success, Success, Failure, Skip]);
    let fields =
        (any::<u8>(), rule, condition, prop::bool::weighted(0.25), prop::bool::weighted(0.2), behavior);
    let node = fields.prop_map(|(after, rule, condition, is_approval, may_fail, behavior)| Node {
        after,
        rule,
        condition,
        is_approval,
        may_fail,
        behavior,
        version: 0,
    });
    prop::collection::vec(node, 2..8)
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
                    if run.try_mark(&format!("t{}", task % count), succeeded) == Reply::Done {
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
