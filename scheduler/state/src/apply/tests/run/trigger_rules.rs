//! Rules about how earlier tasks have ended, time limits of runs, and what people say about ends.

use berth_types::command::reply::{Refusal, Reply};
use berth_types::command::{Command, MarkTask, RetryRun};
use berth_types::fixtures::{a_job, a_node, a_task};
use berth_types::id::{NodeHandle, RunHandle};
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{
    Cause, Condition, ConditionKind, Count, ExecutorKind, JobSpec, ProgramSpec, Retry, TaskSpec, Trigger,
    Wait,
};
use berth_types::model::StepState::{self, Failed, Open, Skipped, Succeeded, Waiting};
use berth_types::reason::EndReason;
use berth_types::time::Millis;

use crate::testing::Cluster;

const BAD: EndReason = EndReason::FailedExit(1);
const OK: EndReason = EndReason::Succeeded;

fn when(trigger: Trigger, task: TaskSpec) -> TaskSpec {
    TaskSpec { trigger, ..task }
}

fn states(cluster: &Cluster, run: RunHandle) -> Vec<StepState> {
    cluster.state.run(run).step_handles().map(|step| cluster.state.step(step).state).collect()
}

fn end(cluster: &mut Cluster, run: RunHandle, place: u16, node: NodeHandle, reason: EndReason) {
    let attempt = cluster.place(cluster.task(run, place, 0), node).unwrap();
    cluster.end(attempt, reason);
}

/// `load`, then `clean`, which runs when one task has failed, and `report`, which always runs at the end.
fn with_handlers() -> JobSpec {
    let clean = when(Trigger::AllDoneMinOneFailed, a_task("clean", &[0, 1]));
    let report = when(Trigger::AllDone, a_task("report", &[0, 1, 2]));
    a_job("j", vec![a_task("load", &[]), a_task("use", &[0]), clean, report])
}

#[test]
fn a_handler_runs_after_a_failure_and_is_skipped_after_a_success() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(with_handlers());
    end(&mut cluster, run, 0, node, BAD);
    assert_eq!(states(&cluster, run), [Failed, Failed, Open, Waiting]);
    end(&mut cluster, run, 2, node, OK);
    end(&mut cluster, run, 3, node, OK);
    // The failure was handled, and is still the end of the run.
    assert_eq!(cluster.end_of(run), Some(BAD));

    let id = cluster.state.run(run).id;
    cluster.ask(Command::RetryRun(RetryRun {
        run: id,
        from: vec![],
        current: false,
        downstream: false,
        repair: None,
    }));
    assert_eq!(states(&cluster, run), [Open, Waiting, Waiting, Waiting]);
    end(&mut cluster, run, 0, node, OK);
    end(&mut cluster, run, 1, node, OK);
    assert_eq!(states(&cluster, run), [Succeeded, Succeeded, Skipped, Open]);
    end(&mut cluster, run, 3, node, OK);
    assert_eq!(cluster.end_of(run), Some(OK));
}

#[test]
fn what_waits_in_vain_is_skipped_with_what_comes_next_if_the_spec_says_so() {
    let wait = |skips| {
        let subject = Template::literal("/in/_SUCCESS");
        let condition = Condition { kind: ConditionKind::Exists, subject, settings: Vec::new() };
        let (every, timeout) = (Millis(1000), Some(Millis(5000)));
        let program = ProgramSpec::Wait(Wait {
            conditions: vec![condition],
            every,
            timeout,
            runs_anyway: false,
            skips,
        });
        TaskSpec { program, retry: Wait::usual_retry(), ..a_task("ready", &[]) }
    };
    for (skips, code, ended) in [(true, 80, Skipped), (true, 77, Failed), (false, 80, Failed)] {
        let (mut cluster, mut node) = (Cluster::new(), a_node("n1"));
        let offer = node.facts.executors[&ExecutorKind::Fake].clone();
        node.facts.executors.insert(ExecutorKind::Transfer, offer);
        cluster.ask(Command::RegisterNode(node));
        let node = cluster.state.node_named("n1").unwrap();
        let run = cluster.run(a_job("j", vec![wait(skips), a_task("load", &[0])]));
        end(&mut cluster, run, 0, node, EndReason::FailedExit(code));
        assert_eq!(states(&cluster, run), [ended, ended]);
        assert_eq!(cluster.end_of(run) == Some(OK), ended == Skipped);
    }
}

#[test]
fn one_success_is_enough_to_start_while_others_run() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let first = when(Trigger::OneSuccess, a_task("first", &[0, 1]));
    let run = cluster.run(a_job("j", vec![a_task("a", &[]), a_task("b", &[]), first]));
    end(&mut cluster, run, 1, node, OK);
    assert_eq!(states(&cluster, run), [Open, Succeeded, Open]);
    end(&mut cluster, run, 0, node, OK);
    end(&mut cluster, run, 2, node, OK);
    assert_eq!(cluster.end_of(run), Some(OK));
}

#[test]
fn a_run_that_reaches_a_limit_has_failed() {
    let limited = JobSpec {
        timeout: Some(Millis(5000)),
        queue_timeout: Some(Millis(2000)),
        ..a_job("j", vec![a_task("a", &[]), a_task("b", &[0])])
    };
    let mut cluster = Cluster::new();
    let waits = cluster.run(limited.clone());
    let node = cluster.node("n1");
    cluster.pass(Millis(1999));
    let runs = cluster.run(limited);
    let attempt = cluster.place(cluster.task(runs, 0, 0), node).unwrap();
    cluster.pass(Millis(1));
    cluster.advance_all();
    assert_eq!(cluster.end_of(waits), Some(EndReason::TimedOut));
    cluster.pass(Millis(4998));
    cluster.advance_all();
    assert!(cluster.may_be_stopped(attempt));
    cluster.pass(Millis(1));
    cluster.advance_all();
    assert!(!cluster.may_be_stopped(attempt));
    cluster.end(attempt, EndReason::FailedSignal(15));
    assert_eq!(cluster.end_of(runs), Some(EndReason::TimedOut));
}

#[test]
fn tasks_that_handle_failures_still_run_after_the_timeout_of_the_run() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(JobSpec { timeout: Some(Millis(5000)), ..with_handlers() });
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.pass(Millis(5000));
    cluster.advance_all();
    cluster.end(attempt, EndReason::FailedSignal(15));
    assert_eq!(states(&cluster, run), [Failed, Failed, Open, Waiting]);
    end(&mut cluster, run, 2, node, OK);
    end(&mut cluster, run, 3, node, OK);
    assert_eq!(cluster.end_of(run), Some(EndReason::TimedOut));
}

#[test]
fn a_task_is_tried_again_only_after_the_ends_of_its_spec() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let retry = Retry { max_attempts: 3, on: vec![Cause::Exit(75)], ..Retry::default() };
    let run = cluster.run(a_job("j", vec![TaskSpec { retry, ..a_task("a", &[]) }]));
    end(&mut cluster, run, 0, node, EndReason::FailedExit(75));
    assert_eq!(cluster.end_of(run), None);
    cluster.pass(Millis::from_secs(60));
    cluster.advance_all();
    end(&mut cluster, run, 0, node, BAD);
    assert_eq!(cluster.end_of(run), Some(BAD));
}

#[test]
fn what_waited_for_a_task_goes_on_when_a_person_says_that_it_succeeded() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_job("j", vec![a_task("a", &[]), a_task("b", &[0]), a_task("c", &[1])]));
    end(&mut cluster, run, 0, node, BAD);
    let id = cluster.state.run(run).id;
    let mark = |task: &str, succeeded| {
        Command::MarkTask(MarkTask { run: id, task: task.into(), succeeded, note: "checked".into() })
    };
    assert_eq!(cluster.ask(mark("a", true)), Reply::Done);
    assert_eq!(states(&cluster, run), [Succeeded, Open, Waiting]);
    assert!(matches!(cluster.ask(mark("b", true)), Reply::Refused(Refusal::RunNotOver(_))));
    end(&mut cluster, run, 1, node, OK);
    end(&mut cluster, run, 2, node, OK);
    assert_eq!(cluster.end_of(run), Some(OK));
    cluster.restore();

    // Nothing goes on after a failure. A retry repeats the task and all that comes after it.
    assert_eq!(cluster.ask(mark("b", false)), Reply::Done);
    assert!(matches!(cluster.end_of(run), Some(EndReason::PostconditionFailed(_))));
    cluster.ask(Command::RetryRun(RetryRun {
        run: id,
        from: vec![],
        current: false,
        downstream: false,
        repair: None,
    }));
    assert_eq!(states(&cluster, run), [Succeeded, Open, Waiting]);
}

#[test]
fn a_run_succeeds_when_a_person_says_so_of_its_last_failure() {
    let mut cluster = Cluster::new();
    cluster.ask(Command::RegisterNode(a_node("n1")));
    let node = cluster.state.node_named("n1").unwrap();
    let run = cluster.run(a_job("j", vec![a_task("a", &[])]));
    end(&mut cluster, run, 0, node, BAD);
    let (id, note) = (cluster.state.run(run).id, String::new());
    cluster.ask(Command::MarkTask(MarkTask { run: id, task: "a".into(), succeeded: true, note }));
    assert_eq!(cluster.end_of(run), Some(OK));
}

#[test]
fn a_limit_holds_for_tasks_that_need_a_success_also_if_they_begin_after_it() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let tasks = vec![
        a_task("a", &[]),
        when(Trigger::AllDone, a_task("clean", &[0])),
        when(Trigger::NoneFailed, a_task("more", &[1])),
    ];
    let run = cluster.run(JobSpec { timeout: Some(Millis(5000)), ..a_job("j", tasks) });
    end(&mut cluster, run, 0, node, OK);
    cluster.pass(Millis(5000));
    cluster.advance_all();
    end(&mut cluster, run, 1, node, OK);
    assert_eq!(states(&cluster, run), [Succeeded, Succeeded, Failed]);
    assert_eq!(cluster.end_of(run), Some(EndReason::TimedOut));
}

#[test]
fn a_mark_lets_a_cancelled_run_go_on() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let run = cluster.run(a_job("j", vec![a_task("a", &[]), a_task("b", &[0])]));
    let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
    let (id, note) = (cluster.state.run(run).id, String::new());
    cluster.ask(Command::CancelRun { run: id });
    cluster.end(attempt, EndReason::FailedSignal(15));
    cluster.ask(Command::MarkTask(MarkTask { run: id, task: "a".into(), succeeded: true, note }));
    assert_eq!(states(&cluster, run), [Succeeded, Open]);
}

#[test]
fn a_placement_that_comes_after_the_timeout_of_the_run_is_refused() {
    let mut cluster = Cluster::new();
    let node = cluster.node("n1");
    let array = TaskSpec { count: Count::Fixed(3), ..a_task("a", &[]) };
    let run = cluster.run(JobSpec { timeout: Some(Millis(5000)), ..a_job("j", vec![array]) });
    cluster.place(cluster.task(run, 0, 0), node).unwrap();
    cluster.pass(Millis(5000));
    for _ in 0..2 {
        assert_eq!(cluster.place(cluster.task(run, 0, 1), node), None);
        cluster.advance();
    }
}
