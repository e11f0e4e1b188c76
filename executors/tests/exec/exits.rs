//! Tests the exit reasons of tasks and the cleanup of their processes.
//!
//! `fixture.start()` returns a stand-in for the agent, and `fixture.script(text)` describes a task that runs
//! a shell script. `Best` is the strongest isolation that the host supports, and `Plain` is none. Each task
//! is supervised by a *shim*, a process that survives when the agent is dropped.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use berth_executors::exec::IsolationChoice::{self, Best, Plain};
use berth_executors::executor::{Event, Executor, Recovered};
use berth_shim::clock;
use berth_shim::process::{Process, boot_id};
use berth_shim::record::{Contact, EXIT_FILE, RUN_FILE, Record, RunRecord};
use berth_types::reason::EndReason;
use berth_types::time::{Millis, Timestamp};
use nix::sys::signal::Signal;

use crate::fixture::{ExecFixture, TIMEOUT, has_cgroups, wait_for};

/// Returns the number of host processes whose command line contains `marker`.
fn count_processes(marker: &str) -> usize {
    let entries = fs::read_dir("/proc").unwrap().flatten();
    let lines = entries.filter_map(|entry| fs::read(entry.path().join("cmdline")).ok());
    lines.filter(|line| String::from_utf8_lossy(line).replace('\0', " ").contains(marker)).count()
}

/// Returns a `sleep` command with a duration that no other test uses, so that its process can be identified.
fn marker(number: u32) -> String {
    format!("sleep 3{number}{}", std::process::id())
}

pub(crate) fn run_record(dir: &Path) -> RunRecord {
    wait_for("the run record", || RunRecord::read(&dir.join(RUN_FILE)).unwrap().is_some());
    RunRecord::read(&dir.join(RUN_FILE)).unwrap().unwrap()
}

pub(crate) fn signal(pid: i32, signal: Signal) {
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), signal).unwrap();
}

fn check_daemons_are_killed(isolation: IsolationChoice) {
    let fixture = ExecFixture::new(isolation);
    let mut agent = fixture.start();
    let marker = marker(10);
    let script = format!(
        "for i in 1 2 3; do setsid sh -c '{marker} & {marker}' >/dev/null 2>&1 & done; sleep 0.1; exit 4"
    );
    let end = agent.run_to_completion(&fixture.script(&script));
    assert_eq!(end.reason, EndReason::FailedExit(4));
    assert_eq!(count_processes(&marker), 0);
}

#[test]
fn isolated_task_exit_kills_daemons() {
    check_daemons_are_killed(Best);
}

#[test]
fn plain_task_exit_kills_daemons() {
    check_daemons_are_killed(Plain);
}

/// Checks that a task dies with its shim. `number` only tells the processes of concurrent tests apart.
fn check_killed_shim(isolation: IsolationChoice, number: u32) {
    let fixture = ExecFixture::new(isolation);
    let mut agent = fixture.start();
    let marker = marker(number);
    let launch = fixture.script(&format!("{marker} & {marker}; wait"));

    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    wait_for("the task", || count_processes(&marker) >= 2);

    signal(run_record(&launch.dir).shim.pid, Signal::SIGKILL);
    let end = agent.wait_ended(&launch);
    assert_eq!(end.reason, EndReason::FailedSignal(9));
    wait_for("the task to die", || count_processes(&marker) == 0);
    assert!(launch.dir.join(EXIT_FILE).exists());
}

#[test]
fn killing_shim_of_isolated_task_reports_sigkill() {
    check_killed_shim(Best, 21);
}

#[test]
fn killing_shim_of_plain_task_reports_sigkill() {
    check_killed_shim(Plain, 22);
}

#[test]
fn task_stops_when_owner_process_exits() {
    for isolation in [Best, Plain] {
        let mut owner = Command::new("sleep").arg("300").spawn().unwrap();
        let mut fixture = ExecFixture::new(isolation);
        fixture.end_with = Some(Process::from_pid(i32::try_from(owner.id()).unwrap()).unwrap());
        let mut agent = fixture.start();

        let launch = fixture.script("trap '' TERM; while :; do sleep 300; done");
        agent.executor.start(launch.clone());
        agent.wait_started(&launch);

        let started = Instant::now();
        owner.kill().unwrap();
        owner.wait().unwrap();
        assert!(!agent.wait_ended(&launch).reason.is_success());
        assert!(started.elapsed() < Duration::from_secs(10));
    }
}

/// Records that the servers were reached just now. A shim counts its task's disconnect timeout from then.
fn write_contact(file: &Path) {
    let contact = Contact::new(clock::boot_ms(), boot_id().unwrap());
    contact.write_atomically(file).unwrap();
}

#[test]
fn disconnect_timeout_is_enforced_without_agent() {
    for isolation in [Best, Plain] {
        let fixture = ExecFixture::new(isolation);
        let mut agent = fixture.start();
        let contact = fixture.path().join("contact");
        write_contact(&contact);
        let mut launch = fixture.script("trap '' TERM; while :; do sleep 0.1; done");
        (launch.params.disconnect_timeout, launch.params.runtime.stop_grace) =
            (Some(Millis(1_000)), Millis(300));
        launch.contact = contact.clone();
        agent.executor.start(launch.clone());
        agent.wait_started(&launch);
        drop(agent);
        // Updating the contact file from any process keeps the task alive past its timeout.
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(4) {
            write_contact(&contact);
            std::thread::sleep(Duration::from_millis(50));
        }
        assert!(!launch.dir.join(EXIT_FILE).exists());
        let started = Instant::now();
        wait_for("the disconnect timeout", || launch.dir.join(EXIT_FILE).exists());
        assert!(
            started.elapsed() >= Duration::from_millis(1_000) && started.elapsed() < Duration::from_secs(10)
        );
        let mut restarted = fixture.start();
        match restarted.executor.recover(vec![launch.clone()]).unwrap().pop() {
            Some(Recovered::Ended { end, .. }) => assert_eq!(end.reason, EndReason::NodeLost),
            // The shim may still be running, but its exit record already marks the attempt as finished.
            Some(Recovered::Running { .. }) | None => panic!("expected a finished attempt"),
        }
        restarted.executor.remove(launch.attempt);
    }
}

/// The test takes the part of the watchdog, which may thaw a task before the shim's main loop does.
#[test]
fn task_that_finishes_right_after_its_thaw_succeeds() {
    if has_cgroups().is_none() {
        return;
    }

    let fixture = ExecFixture::new(Best);
    let mut agent = fixture.start();
    let mut launch = fixture.script("until [ -e finish ]; do sleep 0.01; done");
    launch.contact = fixture.path().join("contact");
    launch.params.disconnect_timeout = Some(Millis(1_000));
    launch.params.freeze_limit = Some(Millis(600_000));
    write_contact(&launch.contact);

    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    wait_for("the freeze", || !agent.executor.is_executing(launch.attempt, &launch.dir));

    fs::write(launch.dir.join("task/work/finish"), "").unwrap();
    let in_an_hour = Contact::new(clock::boot_ms() + 3_600_000, boot_id().unwrap());
    in_an_hour.write_atomically(&launch.contact).unwrap();
    // The main loop may have been faster, in which case the cgroup is gone.
    let _ = RunRecord::read(&launch.dir.join(RUN_FILE)).unwrap().unwrap().cgroups.freeze(false);
    assert_eq!(agent.wait_ended(&launch).reason, EndReason::Succeeded);
}

#[test]
fn reports_oom_kill_and_peak_memory() {
    if has_cgroups().is_none() {
        return;
    }
    let fixture = ExecFixture::new(Best);
    let mut launch = fixture.command(&["tail", "/dev/zero"]);
    launch.params.limits.memory_max = Some(32 << 20);
    let end = fixture.start().run_to_completion(&launch);
    assert_eq!(end.reason, EndReason::OomKilled);
    assert!(end.memory_peak > 16 << 20, "{end:?}");

    // The shell exits with 0, but one of its processes was killed.
    let mut launch = fixture.script("tail /dev/zero | wc -c");
    launch.params.limits.memory_max = Some(32 << 20);
    assert_eq!(fixture.start().run_to_completion(&launch).reason, EndReason::OomKilled);
}

#[test]
fn large_output_is_left_to_the_agent_and_symlinks_are_ignored() {
    let fixture = ExecFixture::new(Plain);
    let mut agent = fixture.start();

    // The executor reads at most 64 KiB plus one byte. That byte tells the agent that the output is larger.
    let exact = agent.run_to_completion(&fixture.script("head -c 65536 /dev/zero > $BERTH_OUTPUT"));
    assert_eq!((exact.reason, exact.output.len()), (EndReason::Succeeded, 65_536));
    let large = agent.run_to_completion(&fixture.script("head -c 99999 /dev/zero > $BERTH_OUTPUT"));
    assert_eq!((large.reason, large.output.len()), (EndReason::Succeeded, 65_537));

    let failed = agent.run_to_completion(&fixture.script("head -c 65537 /dev/zero > $BERTH_OUTPUT; exit 3"));
    assert_eq!(failed.reason, EndReason::FailedExit(3));

    // A symbolic link or a FIFO in place of the output file counts as no output.
    let link = fixture.script("exit 0");
    symlink("/etc/passwd", link.dir.join("output")).unwrap();
    assert_eq!(agent.run_to_completion(&link).output, b"");
    let fifo = fixture.script("mkfifo $BERTH_OUTPUT");
    assert_eq!(agent.run_to_completion(&fifo).output, b"");
}

#[test]
fn stop_before_start_event_terminates_task() {
    let fixture = ExecFixture::new(Best);
    let mut agent = fixture.start();
    let launch = fixture.script("exec sleep 300");
    agent.executor.start(launch.clone());
    agent.executor.stop(launch.attempt, Millis::from_secs(60));
    let mut event = agent.events.recv_timeout(TIMEOUT).unwrap();
    if let Event::Started { .. } = event {
        event = agent.events.recv_timeout(TIMEOUT).unwrap();
    }
    let Event::Ended { end, .. } = event else { panic!("{event:?}") };
    assert!(!end.reason.is_success());
}

#[test]
fn invalid_command_error_names_the_cause() {
    let fixture = ExecFixture::new(Best);
    let mut agent = fixture.start();
    for (command, word) in [
        (vec!["./missing.sh"], "missing.sh"),
        (vec!["/etc/passwd"], "denied"),
        (vec![""], "empty"),
        (vec!["sh", "a\0b"], "NUL"),
    ] {
        let launch = fixture.command(&command);
        agent.executor.start(launch.clone());
        let end = agent.wait_ended(&launch);
        let EndReason::StartFailed(cause) = &end.reason else { panic!("{:?}", end.reason) };
        assert!(cause.to_lowercase().contains(&word.to_lowercase()), "{cause}");
        assert_eq!(end.started, None::<Timestamp>);
    }
}
