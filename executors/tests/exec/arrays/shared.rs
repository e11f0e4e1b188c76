//! Tests of `share_sandbox`.

use super::*;

/// Prints the inode of the working directory, which shows whether it was inherited.
const PRINT_INODE: &str = "stat -c %i .";

fn shared_array() -> Option<Array> {
    SHARED.set(true);
    Array::new()
}

/// Runs `first`, and starts `second` in the same cgroup.
fn start_in_same_slot(array: &mut Array, first: &str, second: &str) -> (AttemptResult, [Launch; 2]) {
    let cgroups = |launch: &Launch| RunRecord::read(&launch.dir.join(RUN_FILE)).unwrap().unwrap().cgroups;
    for _ in 0..MAX_ATTEMPTS {
        let launches = [first, second].map(|script| array.task(script));
        let [first, second] = &launches;
        array.start(first);
        let end = array.agent.wait_ended(first);
        array.start(second);
        if cgroups(first) == cgroups(second) {
            return (end, launches);
        }
        array.agent.executor.stop(second.attempt, Millis(0));
        array.agent.wait_ended(second);
    }
    panic!("no cgroup was reused");
}

#[test]
fn tasks_leave_no_trace() {
    SHARED.set(true);
    task_sees_no_files_or_processes_of_previous_task();
    tiny_memory_limit_is_not_a_node_failure();
    shims_are_not_shared_across_arrays_and_exit_when_idle();
}

#[test]
fn kills_and_restarts_have_the_usual_results() {
    SHARED.set(true);
    stop_reaches_task_that_just_started();
    task_in_reused_shim_stops_and_dies_with_shim();
    task_in_reused_shim_outlives_agent();
    death_of_idle_shim_loses_no_task();
}

#[test]
fn each_task_keeps_its_result_in_inherited_directories() {
    let Some(mut array) = shared_array() else { return };
    let busy = "i=0; while test $i -lt 100000; do i=$((i + 1)); done";
    let first = format!("{PRINT_INODE}; {busy}; echo n=1 >> $BERTH_OUTPUT; setsid sleep 300 & exit 3");
    let second = format!("{PRINT_INODE}; test $HOME = $(pwd -P) && echo n=2 >> $BERTH_OUTPUT");
    let (first_end, [first, second]) = start_in_same_slot(&mut array, &first, &second);
    let second_end = array.agent.wait_ended(&second);
    assert_eq!(array.output(&first), array.output(&second));
    assert!(second_end.cpu_ms < first_end.cpu_ms, "{first_end:?} {second_end:?}");
    assert_eq!((first_end.reason, first_end.output), (EndReason::FailedExit(3), b"n=1\n".to_vec()));
    assert_eq!((second_end.reason, second_end.output), (EndReason::Succeeded, b"n=2\n".to_vec()));
    assert_eq!(fs::read_to_string(first.dir.join("task/output")).unwrap(), "n=1\n");
}

#[test]
fn changed_directories_are_not_inherited() {
    let Some(mut array) = shared_array() else { return };
    for change in [
        "touch file",
        "touch /tmp/file",
        "touch /dev/shm/file",
        "touch ../file",
        "chmod 500 /tmp",
        // Not every host supports these two changes.
        "chattr +S /tmp || touch file",
        r#"python3 -c 'import os; os.setxattr("..", "user.a", b"")' || touch file"#,
        "mkdir $BERTH_OUTPUT",
        "cd ..; rmdir tmp; mkdir -m 755 tmp",
        "cd ..; rmdir work; ln -s /etc work",
    ] {
        let first = array.task(change);
        let second = array.task("touch a /tmp/b; ls /dev/shm");
        array.start(&first);
        array.agent.wait_ended(&first);
        array.start(&second);
        assert_eq!(array.agent.wait_ended(&second).reason, EndReason::Succeeded, "{change}");
        assert_eq!(array.output(&second), "", "{change}");
        assert!(first.dir.join("task/tmp").exists(), "{change}");
    }
}

#[test]
fn oom_kill_fails_only_its_own_task() {
    let Some(mut array) = shared_array() else { return };
    let (_, [_, greedy]) =
        start_in_same_slot(&mut array, "true", "dd if=/dev/zero of=/dev/null bs=400M count=1");
    assert_eq!(array.agent.wait_ended(&greedy).reason, EndReason::OomKilled);
    let next = array.task("true");
    array.start(&next);
    assert_eq!(array.agent.wait_ended(&next).reason, EndReason::Succeeded);
}

#[test]
fn restart_does_not_confuse_a_task_with_its_predecessor() {
    let Some(mut array) = shared_array() else { return };
    let (_, launches) =
        start_in_same_slot(&mut array, "true", "until test -e end; do sleep 0.05; done; exit 7");
    let Array { agent, fixture } = array;
    drop(agent);
    let mut agent = fixture.start();
    let found = agent.executor.recover(launches.to_vec());
    assert!(matches!(found[..], [Recovered::Ended { .. }, Recovered::Running { .. }]), "{found:?}");
    let [first, second] = launches;
    agent.executor.stop(first.attempt, Millis(0));
    agent.executor.remove(first.attempt);
    assert!(agent.executor.orphans().is_empty());
    fs::write(second.dir.join("task/work/end"), "").unwrap();
    assert_eq!(agent.wait_ended(&second).reason, EndReason::FailedExit(7));
    wait_for("the removal of the slot", || has_no_cgroups(&fixture));

    // After a reboot, the exit record could be complete although the output is not.
    let found = agent.executor.recover(vec![Launch { boot_id: "earlier".into(), ..first }]);
    assert!(
        matches!(&found[..], [Recovered::Ended { end, .. }] if end.reason == EndReason::NodeLost),
        "{found:?}"
    );
}
