//! Tests of the thread that watches shims (the processes that supervise tasks) and reports starts and ends.
//!
//! Ordinary programs stand in for the shims. One that ends without an exit record counts as killed (signal
//! 9).

use berth_shim::process::Pidfd;
use berth_types::time::Timestamp;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::process::Command as Program;
use std::thread;

use berth_shim::process::{Process, boot_id};
use berth_shim::record::{LAUNCH_SPEC_FILE, LogSizes, RUN_FILE, Record, RunRecord};

use super::*;
use crate::exec::isolation::Isolation;
use crate::exec::{Config, IsolationChoice};
use crate::policy::Policy;

fn test_host() -> Host {
    let config = Config {
        secrets: crate::secrets::Secrets::new("/nowhere".into(), None),
        shim_program: "/nowhere".into(),
        transfer_program: None,
        cgroup_root: String::new(),
        isolation: IsolationChoice::Plain,
        root_dir: "/nowhere/root".into(),
        volumes: "/nowhere/volumes".into(),
        python: Default::default(),
        registry: None,
        firewall: crate::networks::Firewall::new("test", Vec::new(), Vec::new()),
        uploads: "/nowhere".into(),
        policy: Policy::default(),
        devices: Default::default(),
        end_with: None,
        open_files: None,
        log: LogSizes::default(),
        launchers: 1,
    };
    let isolation = Isolation::probe(&config);
    Host {
        references: Default::default(),
        identities: crate::exec::Identities::new(&config.policy, None),
        python: crate::exec::PythonTasks::new(Default::default(), berth_shim::DEFAULT_PATH),
        config,
        isolation: Arc::new(isolation).into(),
        recovered_networks: Default::default(),
        unreadable: Default::default(),
        boot_id: boot_id().unwrap(),
        containers: Default::default(),
        stuck: Default::default(),
        fork_server: None,
        slots: Default::default(),
        launches: crate::exec::LaunchQueue::new(1),
    }
}

#[test]
#[expect(clippy::zombie_processes, reason = "the watcher reaps it")]
fn reported_start_counts_even_without_run_record() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().to_owned();
    let (sink, events) = sync_channel(16);
    let (watcher, handle) = Watcher::new(Arc::new(test_host()), sink);
    let watching = thread::spawn(move || watcher.run());
    File::create(dir.join(LAUNCH_SPEC_FILE)).unwrap();
    let (status_reader, status_writer) = io::pipe().unwrap();

    // This shim reports a start at time 5 on its status pipe, and dies before it has written any record.
    let shim = Program::new("/bin/sh")
        .args(["-c", "echo started 5; kill -9 $$"])
        .stdout(status_writer)
        .spawn()
        .unwrap();
    let pid = i32::try_from(shim.id()).unwrap();

    let attempt = AttemptHandle(1);
    handle.send(Request::Expect { attempt, name: "a".into(), dir, stopped: Arc::default() });
    let spawned = Spawned {
        pid: Some(pid),
        shim: Pidfd::of_child(pid).unwrap(),
        status: status_reader,
        reusable: None,
    };
    handle.send(Request::Spawned { attempt, spawned });

    let timeout = Duration::from_secs(20);
    let at = Timestamp(5);
    assert_eq!(events.recv_timeout(timeout), Ok(Event::Started { attempt, at, ports: Vec::new() }));
    match events.recv_timeout(timeout) {
        Ok(Event::Ended { end, .. }) => {
            assert_eq!((end.reason, end.started), (EndReason::FailedSignal(9), Some(at)));
        }
        other => panic!("{other:?}"),
    }

    drop(handle);
    watching.join().unwrap();
}

#[test]
#[expect(clippy::zombie_processes, reason = "the watcher reaps it")]
fn polls_shim_that_epoll_cannot_watch() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().to_owned();
    let (sink, events) = sync_channel(16);
    let (watcher, handle) = Watcher::new(Arc::new(test_host()), sink);
    let watching = thread::spawn(move || watcher.run());

    // Simulate a running shim by holding its lock in this process.
    let order = File::create(dir.join(LAUNCH_SPEC_FILE)).unwrap();
    order.lock().unwrap();
    let mut shim = Program::new("/bin/cat")
        .stdin(std::process::Stdio::piped())
        .stderr(order.try_clone().unwrap())
        .spawn()
        .unwrap();
    drop(order);
    let pid = i32::try_from(shim.id()).unwrap();
    let process = Process::from_pid(pid).unwrap();
    let record = RunRecord {
        shim: process,
        task: process,
        boot_id: boot_id().unwrap(),
        cgroups: Default::default(),
        started_ms: 5,
        started_boot_ms: 5,
    };
    record.write(&dir.join(RUN_FILE)).unwrap();

    // Use a regular file, which cannot be registered with epoll.
    let unpollable = OwnedFd::from(File::open(dir.join(RUN_FILE)).unwrap());
    let attempt = AttemptHandle(1);
    let stopped = Arc::default();
    handle.send(Request::Expect { attempt, name: "a".into(), dir, stopped });
    let spawned = Spawned {
        pid: Some(pid),
        shim: Pidfd::of_child(pid).unwrap(),
        status: unpollable.into(),
        reusable: None,
    };
    handle.send(Request::Spawned { attempt, spawned });
    let timeout = Duration::from_secs(20);
    let at = Timestamp(5);
    assert_eq!(events.recv_timeout(timeout), Ok(Event::Started { attempt, at, ports: Vec::new() }));

    // `cat` exits at the end of its input, which releases the lock that it holds through its stderr.
    drop(shim.stdin.take());
    match events.recv_timeout(timeout) {
        Ok(Event::Ended { end, .. }) => assert_eq!(end.reason, EndReason::FailedSignal(9)),
        other => panic!("{other:?}"),
    }
    drop(handle);
    watching.join().unwrap();
}
