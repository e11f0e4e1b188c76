//! Snapshots of how the CLI prints runs and their tasks.

use berth_client::api::TaskView;
use berth_client::api::{
    AttemptState, AttemptView, Disconnection, EndReason, TaskState, WaitReason, end_reason, wait_reason,
};

use super::*;
use crate::view::task::{LastLines, tasks};

/// 2026-07-31 at 12:03:59 UTC, in Unix milliseconds.
const NOW: u64 = 1_785_499_439_000;

/// Returns a step (one row of the table) with `size` tasks, of which `succeeded` are done.
fn step(name: &str, state: StepState, size: Option<u32>, succeeded: u32) -> StepView {
    StepView { name: name.into(), state: state.into(), size, succeeded, ..StepView::default() }
}

fn exit(number: i32) -> Option<EndReason> {
    Some(EndReason { kind: end_reason::Kind::FailedExit.into(), number, ..EndReason::default() })
}

fn wait(kind: wait_reason::Kind, text: &str) -> Option<WaitReason> {
    Some(WaitReason { kind: kind.into(), text: text.into(), ..WaitReason::default() })
}

fn sample_run() -> RunView {
    let count = StepView {
        array: true,
        live: 4,
        ready: 1,
        wait: wait(wait_reason::Kind::Quota, "acme uses 4 of 4 cpu; waiting for a task to finish"),
        ..step("count", StepState::Open, Some(8), 3)
    };
    let merge = StepView {
        wait: wait(wait_reason::Kind::Dependency, "waits for count"),
        ..step("merge", StepState::Waiting, Some(1), 0)
    };
    RunView {
        id: "3kd9f2m7q0xw4vbn8zr5h1tjye".into(),
        tenant: "acme".into(),
        job: "wordcount".into(),
        version: 2,
        state: RunState::Active.into(),
        cause: RunCause::Manual.into(),
        logical_date: Some(time::timestamp(NOW - 65_000)),
        created_at: Some(time::timestamp(NOW - 65_000)),
        steps: vec![step("split", StepState::Succeeded, Some(1), 1), count, merge],
        tasks: 10,
        tasks_succeeded: 4,
        tasks_running: 4,
        ..RunView::default()
    }
}

#[test]
fn downstream_run_shows_its_root_cause() {
    let run = RunView {
        cause: RunCause::After.into(),
        root_cause: RunCause::Backfill.into(),
        ..RunView::default()
    };
    assert_eq!(cause(&run), "after (backfill)");
}

#[test]
fn wait_reason_ignores_dependencies_between_steps() {
    let step = |kind: wait_reason::Kind| StepView {
        wait: Some(WaitReason { kind: kind.into(), ..WaitReason::default() }),
        ..StepView::default()
    };
    let steps = vec![step(wait_reason::Kind::Dependency), step(wait_reason::Kind::Paused)];
    let waiting = RunView { state: RunState::Waiting.into(), steps, ..RunView::default() };
    assert_eq!(wait_reason(&waiting).map(WaitReason::kind), Some(wait_reason::Kind::Paused));
    assert_eq!(wait_reason(&RunView { state: RunState::Active.into(), ..waiting }), None);
}

#[test]
fn shows_steps_and_wait_reasons() {
    insta::assert_snapshot!(show(&sample_run(), &[], NOW), @r"
    run      3kd9f2m7q0xw4vbn8zr5h1tjye
    job      acme/wordcount, version 2
    state    running
    cause    manual
    created  2026-07-31T12:02:54Z (1m ago)
    took     1m05s

    TASK     STATE      DONE  RUNNING  READY  RETRY  FAILED  WHY
    split    succeeded   1/1        -      -      -       -
    count[]  running     3/8        4      1      -       -  quota: acme uses 4 of 4 cpu; waiting for a task to finish
    merge    waiting     0/1        -      -      -       -  dependency: waits for count
    ");
}

#[test]
fn shows_failure_reason_and_log_tail() {
    let mut run = sample_run();
    run.state = RunState::Ended.into();
    run.reason = exit(3);
    run.ended_at = Some(time::timestamp(NOW - 60_000));

    let upstream = EndReason { kind: end_reason::Kind::UpstreamFailed.into(), ..EndReason::default() };
    run.steps = vec![
        StepView { failed: 1, first_failure: exit(3), ..step("load", StepState::Failed, Some(1), 0) },
        StepView { first_failure: Some(upstream), ..step("publish", StepState::Failed, Some(4), 0) },
    ];

    let attempt = AttemptView {
        number: 2,
        node: "node-1".into(),
        state: AttemptState::Ended.into(),
        ..AttemptView::default()
    };
    let task = TaskView {
        name: "load".into(),
        state: TaskState::Ended.into(),
        reason: exit(3),
        attempts: vec![attempt],
        ..TaskView::default()
    };

    let stdout = Some(vec!["loading 3 files".into()]);
    let stderr = Some(vec!["no such table: orders".into(), "\x1b[31mgiving up".into()]);
    let large = TaskView {
        reason: Some(EndReason { kind: end_reason::Kind::OomKilled.into(), ..EndReason::default() }),
        memory_max_bytes: Some(256 << 20),
        ..task.clone()
    };

    // Four failed tasks are shown, which leaves "10 more".
    run.tasks_failed = 14;
    let other = TaskView { index: 1, array: true, ..task.clone() };
    let no_lines = LastLines { stdout: Some(vec![]), stderr: None };
    let failed = [
        FailedTask { task, lines: Some(LastLines { stdout, stderr }) },
        FailedTask { task: other.clone(), lines: None },
        FailedTask { task: other, lines: None },
        FailedTask { task: large, lines: Some(no_lines) },
    ];
    insta::assert_snapshot!(show(&run, &failed, NOW), @r"
    run      3kd9f2m7q0xw4vbn8zr5h1tjye
    job      acme/wordcount, version 2
    state    ended: failed(exit code 3)
    cause    manual
    created  2026-07-31T12:02:54Z (1m ago)
    took     5.0s

    TASK     STATE    DONE  FAILED  WHY
    load     failed    0/1       1  failed(exit code 3)
    publish  not run   0/4       -  upstream_failed

    load, attempt 2 on node-1: failed(exit code 3)
      stdout
      | loading 3 files
      stderr
      | no such table: orders
      | \x1b[31mgiving up

    load[1], attempt 2 on node-1: failed(exit code 3)
    load[1], attempt 2 on node-1: failed(exit code 3)

    load, attempt 2 on node-1: oom_killed
      the memory limit is 256Mi; raise `resources.memory`

    and 10 more: berth run show 3kd9f2m7q0xw --tasks=failed
    ");
}

#[test]
fn lists_runs_with_state() {
    let mut finished = sample_run();
    finished.state = RunState::Ended.into();
    finished.reason = exit(1);
    finished.failure = "count: KeyError: 'CHF' (exit code 1)".into();
    finished.ended_at = Some(time::timestamp(NOW - 1_000));
    insta::assert_snapshot!(list(&[sample_run(), finished], NOW), @r"
    RUN           JOB             STATE    TASKS  LOGICAL DATE          CREATED  TOOK   WHY
    3kd9f2m7q0xw  acme/wordcount  running  4/10   2026-07-31T12:02:54Z  1m ago   1m05s
    3kd9f2m7q0xw  acme/wordcount  failed   4/10   2026-07-31T12:02:54Z  1m ago   1m04s  count: KeyError: 'CHF' (exit code 1)
    ");
}

#[test]
fn lists_tasks_with_node_and_reason() {
    let attempt = AttemptView {
        number: 1,
        node: "node-1".into(),
        placed_at: Some(time::timestamp(NOW - 4_200)),
        started_at: Some(time::timestamp(NOW - 4_100)),
        ..AttemptView::default()
    };
    let running = TaskView {
        name: "count".into(),
        index: 3,
        array: true,
        state: TaskState::Running.into(),
        attempts: vec![attempt],
        ..TaskView::default()
    };
    let mut retry = wait(wait_reason::Kind::Retry, "next attempt").unwrap();
    retry.until = Some(time::timestamp(NOW + 20_000));
    let waiting = TaskView {
        name: "load".into(),
        state: TaskState::Waiting.into(),
        wait: Some(retry),
        ..TaskView::default()
    };
    let finished = |name: &str, reason, took| TaskView {
        name: name.into(),
        state: TaskState::Ended.into(),
        reason,
        attempts: vec![AttemptView {
            number: 1,
            node: "node-1".into(),
            placed_at: Some(time::timestamp(NOW - took)),
            // A short-lived container.
            started_at: Some(time::timestamp(NOW)),
            ended_at: Some(time::timestamp(NOW)),
            ..AttemptView::default()
        }],
        ..TaskView::default()
    };
    let good = EndReason { kind: end_reason::Kind::Succeeded.into(), ..EndReason::default() };

    // The column TOOK counts from the placement, not from the start.
    let ended = [finished("pull", Some(good), 9_600), finished("check", exit(1), 300)];
    insta::assert_snapshot!(tasks(&ended, NOW), @r"
    TASK   STATE      ATTEMPT  NODE    TOOK   WHY
    pull   succeeded        1  node-1  9.6s
    check  failed           1  node-1  300ms  failed(exit code 1)
    ");
    insta::assert_snapshot!(tasks(&[running, waiting], NOW), @r"
    TASK      STATE    ATTEMPT  NODE    TOOK  WHY
    count[3]  running        1  node-1  4.2s
    load      waiting        -  -             retry: next attempt in 20s
    ");
}

#[test]
fn explains_rescheduling_from_disconnected_node() {
    let disconnection = |reschedule_ms: Option<u64>| Disconnection {
        node: "n1".into(),
        since: Some(time::timestamp(NOW - 120_000)),
        reschedule_at: reschedule_ms.map(time::timestamp),
        is_irreplaceable: false,
    };
    insta::assert_snapshot!(
        labels::disconnection(Some(&disconnection(Some(NOW + 480_000))), NOW),
        @"node n1 was lost 2m ago; the task will be rescheduled in 8m at the earliest, or immediately if you declare the host dead: berth node remove --dead n1"
    );
    insta::assert_snapshot!(
        labels::disconnection(Some(&disconnection(None)), NOW),
        @"node n1 was lost 2m ago; the task will be rescheduled only if you declare the host dead: berth node remove --dead n1"
    );
    let mut run = sample_run();
    run.steps[1].disconnection = Some(disconnection(None));
    assert!(show(&run, &[], NOW).contains("node n1 was lost 2m ago"));
}

#[test]
fn shows_who_has_marked_an_index() {
    let mark = berth_client::api::TaskMark { by: "ann".into(), note: "by hand".into(), time: None };
    let index_marks = vec![IndexMark { index: 1, mark: Some(mark) }];
    let done = StepView { index_marks, ..step("a", StepState::Succeeded, Some(3), 3) };
    assert_eq!(why(&done, 0), "index 1 marked by ann: by hand");

    let failed = StepView { state: StepState::Failed.into(), first_failure: exit(3), ..done };
    assert_eq!(why(&failed, 0), "failed(exit code 3); index 1 marked by ann: by hand");
}
