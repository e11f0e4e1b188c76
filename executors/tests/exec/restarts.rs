//! Tests recovery from an executor crash at each stage of an attempt.
//!
//! Each task is supervised by a *shim*, a process that survives when the agent is dropped. Recovery goes by
//! three files, which are written in this order: the *launch spec*, which a live shim keeps locked; the *run
//! record*, with the PIDs; and the *exit record*, with the result. Most tests forge the files that a crash
//! would leave. `Best` is the strongest isolation that the host supports, and `Plain` is none.

use std::collections::HashMap;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use berth_executors::exec::IsolationChoice::{Best, Plain};
use berth_executors::executor::{Event, Executor, Recovered};
use berth_shim::process::{Process, boot_id};
use berth_shim::record::{
    EXIT_FILE, ExitRecord, LAUNCH_SPEC_FILE, LaunchSpec, Outcome, RUN_FILE, Record, RunRecord,
};
use berth_types::reason::{EndReason, FailureSource};

use crate::fixture::{ExecFixture, TIMEOUT, wait_for};

#[test]
fn fifty_tasks_keep_exit_codes_across_restart() {
    let fixture = ExecFixture::new(Best);
    let mut agent = fixture.start();
    let mut launches = Vec::new();
    for number in 0..50 {
        // Some tasks exit before the restart, some during it, and some long after it.
        let launch = fixture.script(&format!("sleep 0.{:02}; exit {number}", number * 2));
        agent.executor.start(launch.clone());
        launches.push(launch);
    }
    let mut starts = 0;
    while starts < 50 {
        if let Event::Started { .. } = agent.events.recv_timeout(TIMEOUT).unwrap() {
            starts += 1;
        }
    }
    drop(agent);

    let mut restarted = fixture.start();
    let mut results = HashMap::new();
    for found in restarted.executor.recover(launches.clone()).unwrap() {
        if let Recovered::Ended { attempt, end } = found {
            results.insert(attempt, end.reason);
        }
    }
    while results.len() < 50 {
        if let Event::Ended { attempt, end } = restarted.events.recv_timeout(TIMEOUT).unwrap() {
            assert!(results.insert(attempt, end.reason).is_none());
        }
    }
    for (code, launch) in (0..).zip(&launches) {
        let expected = if code == 0 { EndReason::Succeeded } else { EndReason::FailedExit(code) };
        assert_eq!(results[&launch.attempt], expected);
    }
}

fn sample_spec(boot_id: String) -> LaunchSpec {
    LaunchSpec {
        attempt: 1,
        name: "n".into(),
        boot_id,
        command: vec!["true".into()],
        environment: vec![],
        secret_environment: vec![],
        node_variables: vec![],
        run_dir: None,
        needs_run_dir: false,
        namespaces: false,
        sandbox: None,
        cgroups: Default::default(),
        files: vec![],
        project: None,
        venv: None,
        preloader: None,
        slot: "n".into(),
        may_reuse_slot: false,
        is_built_in: false,
        warning: None,
        earlier_cpu_us: 0,
        shim_cgroups: vec![],
        stop_with: None,
        stop: Default::default(),
        disconnect_timeout: None,
        secrets: None,
        open_files: None,
        log: Default::default(),
    }
}

fn sample_exit(code: i32) -> ExitRecord {
    ExitRecord { started_ms: Some(1), ran_ms: 1, ..ExitRecord::new(Outcome::Exited(code), 2) }
}

#[test]
fn recovers_from_crash_at_each_stage() {
    let fixture = ExecFixture::new(Plain);
    let mut agent = fixture.start();

    // Recovers a new attempt with the files that `prepare` writes. Returns why it ended, and who is at fault.
    let mut reason = |prepare: &dyn Fn(&Path)| {
        let launch = fixture.script("exit 0");
        prepare(&launch.dir);
        match agent.executor.recover(vec![launch]).unwrap().pop() {
            Some(Recovered::Ended { end, .. }) => Some((end.reason, end.fault)),
            Some(other @ Recovered::Running { .. }) => panic!("{other:?}"),
            None => None,
        }
    };
    let spec = sample_spec(boot_id().unwrap());

    // A process is identified by its PID and start time, and none has this start time.
    let gone = Process { pid: 1, start_ticks: u64::MAX };
    let run = RunRecord {
        shim: gone,
        task: Process { pid: i32::MAX, start_ticks: u64::MAX },
        boot_id: spec.boot_id.clone(),
        cgroups: Default::default(),
        started_ms: 5,
        started_boot_ms: 5,
    };
    let exit = sample_exit(9);
    let never_started = |end| matches!(end, Some((EndReason::StartFailed(_), FailureSource::Restart)));
    assert!(never_started(reason(&|_| {})), "before the launch spec");
    assert!(
        never_started(reason(&|dir| fs::write(dir.join(LAUNCH_SPEC_FILE), "").unwrap())),
        "empty launch spec"
    );
    assert!(never_started(reason(&|dir| spec.write(&dir.join(LAUNCH_SPEC_FILE)).unwrap())), "no shim");

    // Even an empty run record means that the task may have run, so the restart is no longer blamed.
    let maybe_started = reason(&|dir| {
        spec.write(&dir.join(LAUNCH_SPEC_FILE)).unwrap();
        fs::write(dir.join(RUN_FILE), "").unwrap();
    });
    assert!(
        matches!(maybe_started, Some((EndReason::StartFailed(_), FailureSource::Task))),
        "{maybe_started:?}"
    );

    let killed = reason(&|dir| {
        spec.write(&dir.join(LAUNCH_SPEC_FILE)).unwrap();
        run.write(&dir.join(RUN_FILE)).unwrap();
    });
    assert_eq!(
        killed,
        Some((EndReason::FailedSignal(9), FailureSource::Task)),
        "shim gone while the task ran"
    );

    let torn = reason(&|dir| {
        spec.write(&dir.join(LAUNCH_SPEC_FILE)).unwrap();
        run.write(&dir.join(RUN_FILE)).unwrap();
        fs::write(dir.join(EXIT_FILE), &exit.encode()[..20]).unwrap();
    });
    assert_eq!(torn, Some((EndReason::FailedSignal(9), FailureSource::Task)), "torn exit record");

    let ended = reason(&|dir| {
        spec.write(&dir.join(LAUNCH_SPEC_FILE)).unwrap();
        run.write(&dir.join(RUN_FILE)).unwrap();
        exit.write(&dir.join(EXIT_FILE)).unwrap();
    });
    assert_eq!(ended, Some((EndReason::FailedExit(9), FailureSource::Task)), "ended");

    let rebooted = reason(&|dir| sample_spec("another".into()).write(&dir.join(LAUNCH_SPEC_FILE)).unwrap());
    assert_eq!(rebooted, Some((EndReason::NodeLost, FailureSource::Task)), "another boot");
}

#[test]
fn boot_id_distinguishes_power_loss_from_failed_start() {
    let fixture = ExecFixture::new(Plain);
    let mut agent = fixture.start();
    let mut launch = fixture.script("exit 0");
    launch.boot_id = "another".to_owned();
    fs::write(launch.dir.join(LAUNCH_SPEC_FILE), "").unwrap();
    match agent.executor.recover(vec![launch]).unwrap().pop() {
        Some(Recovered::Ended { end, .. }) => {
            assert_eq!((end.reason, end.started), (EndReason::NodeLost, None))
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn recovery_after_reboot_spares_process_with_reused_pid() {
    let fixture = ExecFixture::new(Plain);
    let mut agent = fixture.start();
    let launch = fixture.script("exit 0");
    let mut unrelated = Command::new("setsid").args(["--wait", "sleep", "300"]).spawn().unwrap();
    let pid = i32::try_from(unrelated.id()).unwrap();
    // This process leads a session whose ID equals the task's PID from the previous boot.
    let leader = || nix::unistd::getsid(Some(nix::unistd::Pid::from_raw(pid)));
    wait_for("a session", || leader() == Ok(nix::unistd::Pid::from_raw(pid)));
    let run = RunRecord {
        shim: Process { pid: 1, start_ticks: u64::MAX },
        task: Process { pid, start_ticks: 1 },
        boot_id: "another".into(),
        cgroups: Default::default(),
        started_ms: 5,
        started_boot_ms: 5,
    };
    fs::write(launch.dir.join(LAUNCH_SPEC_FILE), "").unwrap();
    run.write(&launch.dir.join(RUN_FILE)).unwrap();
    match agent.executor.recover(vec![launch]).unwrap().pop() {
        Some(Recovered::Ended { end, .. }) => assert_eq!(end.reason, EndReason::NodeLost),
        other => panic!("{other:?}"),
    }
    assert_eq!(unrelated.try_wait().unwrap(), None, "the unrelated process is still alive");
    unrelated.kill().unwrap();
    unrelated.wait().unwrap();
}

#[test]
fn waits_for_shim_that_holds_lock_without_run_record() {
    let fixture = ExecFixture::new(Plain);
    let mut agent = fixture.start();
    let launch = fixture.script("exit 0");

    // The test plays a shim that holds the lock but has not written its run record yet.
    let spec_path = launch.dir.join(LAUNCH_SPEC_FILE);
    sample_spec(boot_id().unwrap()).write(&spec_path).unwrap();
    let lock = File::open(&spec_path).unwrap();
    lock.lock().unwrap();

    let found = agent.executor.recover(vec![launch.clone()]).unwrap();
    assert!(matches!(found[..], [Recovered::Running { .. }]), "{found:?}");

    let record = ExitRecord { started_ms: None, ..sample_exit(6) };
    record.write_atomically(&launch.dir.join(EXIT_FILE)).unwrap();
    drop(lock);
    assert_eq!(agent.wait_ended(&launch).reason, EndReason::FailedExit(6));
}
