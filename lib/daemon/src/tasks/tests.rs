//! Tests of how supervised tasks and threads shut down, fail and panic.
//!
//! The assertions with the message "on purpose" are always false where they run. Unlike `panic!`, they leave
//! the task with the result type `()`.

use std::env;
use std::future::pending;
use std::io;
use std::process::Command;
use std::time::Duration;

use tokio::sync::oneshot;

use super::{OnFailure, Tasks};
use crate::panics::abort_on_panic;

const TIMEOUT: Duration = Duration::from_secs(20);
/// Environment variable that is set in the child process of tests that abort.
const CHILD: &str = "BERTH_TEST_TASKS_CHILD";

#[tokio::test]
async fn shutdown_cancels_and_waits_for_tasks() {
    let tasks = Tasks::new();
    let (done, seen) = oneshot::channel();
    let token = tasks.token();
    tasks.spawn("test.patient", OnFailure::Log, async move {
        token.cancelled().await;
        tokio::task::yield_now().await;
        let _ = done.send(());
    });
    assert_eq!(tasks.names(), ["test.patient"]);

    tasks.shutdown(TIMEOUT).await.unwrap();
    seen.await.unwrap();
    assert!(tasks.names().is_empty());
}

#[tokio::test]
async fn shutdown_aborts_and_reports_stuck_task() {
    let tasks = Tasks::new();
    let stuck = tasks.spawn("test.stuck", OnFailure::Log, pending::<()>());
    let late = tasks.shutdown(Duration::from_millis(20)).await.unwrap_err();
    assert_eq!(late.names, ["test.stuck"]);
    assert!(stuck.await.unwrap_err().is_cancelled());
    assert!(tasks.names().is_empty());
}

#[tokio::test]
async fn logged_failure_does_not_cancel() {
    let tasks = Tasks::new();
    tasks.spawn("test.request", OnFailure::Log, async { Err("hung up") }).await.unwrap();
    assert!(!tasks.token().is_cancelled());
    assert_eq!(tasks.failure(), None);
}

#[tokio::test]
async fn fatal_failure_cancels_all_groups() {
    let tasks = Tasks::new();
    let first = tasks.group();
    let second = tasks.group();
    first.spawn("test.store", OnFailure::StopProcess, async { Err(io::Error::other("disk full")) });
    second.stopping().await;
    let failure = tasks.failure().unwrap();
    assert_eq!(failure.to_string(), "test.store failed: disk full");
}

#[tokio::test]
async fn group_shutdown_leaves_parent_running() {
    let tasks = Tasks::new();
    let group = tasks.group();
    let token = group.token();
    group.spawn("test.member", OnFailure::Log, async move { token.cancelled().await });
    group.shutdown(TIMEOUT).await.unwrap();
    assert!(!tasks.token().is_cancelled());
}

#[tokio::test]
async fn shutdown_waits_for_threads_and_records_their_errors() {
    let tasks = Tasks::new();

    // The thread ignores the shutdown and blocks until `release` is dropped, which makes it fail.
    let (release, held) = std::sync::mpsc::sync_channel::<()>(1);
    tasks.spawn_thread("test.thread", move || held.recv().map_err(|_| "nobody sent")).unwrap();
    let late = tasks.shutdown(Duration::from_millis(20)).await.unwrap_err();
    assert_eq!(late.names, ["test.thread"]);
    drop(release);
    tasks.shutdown(TIMEOUT).await.unwrap();
    assert_eq!(tasks.failure().unwrap().reason, "nobody sent");
}

#[tokio::test]
async fn shutdown_reports_unfinished_blocking_work() {
    let tasks = Tasks::new();
    let (release, held) = std::sync::mpsc::sync_channel::<()>(1);
    tasks.spawn_blocking("test.blocking", move || held.recv());
    let late = tasks.shutdown(Duration::from_millis(20)).await.unwrap_err();
    assert_eq!(late.names, ["test.blocking"]);

    drop(release);
    tasks.shutdown(TIMEOUT).await.unwrap();
    assert!(tasks.names().is_empty());
}

#[tokio::test]
async fn logged_panic_does_not_cancel_outside_a_daemon() {
    let tasks = Tasks::new();
    let work = async {
        assert!(tokio::task::id().to_string().is_empty(), "on purpose");
    };
    tasks.spawn("test.panics", OnFailure::Log, work).await.unwrap();
    assert!(!tasks.token().is_cancelled());
}

#[test]
fn thread_panic_aborts_process() {
    assert_aborts("tasks::tests::thread_panic_aborts_process", |tasks| {
        tasks.spawn_thread("test.broken", || assert!(env::var_os(CHILD).is_none(), "on purpose")).unwrap();
    });
}

#[test]
fn critical_task_panic_aborts_process() {
    assert_aborts("tasks::tests::critical_task_panic_aborts_process", |tasks| {
        let work = async { assert!(env::var_os(CHILD).is_none(), "on purpose") };
        tasks.spawn("test.broken", OnFailure::StopProcess, work);
    });
}

#[test]
fn noncritical_task_panic_aborts_daemon() {
    assert_aborts("tasks::tests::noncritical_task_panic_aborts_daemon", |tasks| {
        abort_on_panic();
        let work = async { assert!(env::var_os(CHILD).is_none(), "on purpose") };
        tasks.spawn("test.broken", OnFailure::Log, work);
    });
}

#[test]
fn unsupervised_thread_panic_aborts_daemon() {
    assert_aborts("tasks::tests::unsupervised_thread_panic_aborts_daemon", |_| {
        abort_on_panic();
        std::thread::spawn(|| assert!(env::var_os(CHILD).is_none(), "on purpose"));
    });
}

/// Reruns the test `name` in a child process, where `start` spawns the task or thread that panics.
fn assert_aborts(name: &str, start: impl FnOnce(&Tasks)) {
    use std::os::unix::process::ExitStatusExt as _;

    const SIGABRT: i32 = 6;
    if env::var_os(CHILD).is_some() {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            start(&Tasks::new());
            tokio::time::sleep(TIMEOUT).await;
        });
        // The parent reports the failure. A panic here could itself cause the expected abort.
        return;
    }

    let child = Command::new(env::current_exe().unwrap())
        .args(["--exact", name, "--nocapture"])
        .env(CHILD, "1")
        .output()
        .unwrap();
    assert_eq!(child.status.signal(), Some(SIGABRT), "{child:?}");
    assert!(String::from_utf8_lossy(&child.stderr).contains("on purpose"), "{child:?}");
}
