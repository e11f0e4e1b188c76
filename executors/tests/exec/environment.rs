//! The environment of a task: limits, variables, processes and files.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::thread;
use std::time::{Duration, Instant};

use berth_executors::exec::IsolationChoice::{Best, Plain};
use berth_executors::executor::Executor;
use berth_shim::log::Stream;
use berth_types::assignment::{FileSource, LaunchFile};
use berth_types::job_spec::Network;
use berth_types::reason::{EndReason, Fault};
use berth_types::time::Millis;

use crate::fixture::{ExecFixture, has_cgroups};

#[test]
fn a_task_has_its_own_bound_of_open_files() {
    for isolation in [Best, Plain] {
        let mut ground = ExecFixture::new(isolation);
        ground.open_files = Some(321);
        let launch = ground.script("ulimit -Sn; ulimit -Hn");
        assert_eq!(ground.start().end_of(&launch).reason, EndReason::Succeeded);
        let text = String::from_utf8(ground.log_of(&launch, Stream::Stdout)).unwrap();
        assert!(text.starts_with("321\n") && !text.ends_with("\n321\n"), "{text}");
    }
}

#[test]
fn a_task_has_the_environment_that_programs_expect_and_the_job_has_the_last_word() {
    let ground = ExecFixture::new(Best);
    let mut agent = ground.start();
    let script = "echo $PATH; echo $HOME; echo $TMPDIR; cd; pwd; mktemp >/dev/null || echo no; env | wc -l";
    let mut launch = ground.script(script);
    launch.what.env.clear();
    assert_eq!(agent.end_of(&launch).reason, EndReason::Succeeded);
    let text = String::from_utf8(ground.log_of(&launch, Stream::Stdout)).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    let home = launch.dir.join("task/work").to_str().unwrap().to_owned();
    let sandboxed = nix::unistd::Uid::effective().is_root();
    let temporary = launch.dir.join("task/tmp").to_str().unwrap().to_owned();
    let temporary = if sandboxed { "/tmp".to_owned() } else { temporary };
    assert_eq!(lines[0], "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
    assert_eq!(lines[1..4], [home.as_str(), &temporary, &home]);
    assert_eq!(lines.len(), 5, "{text}");
    let mut launch = ground.script("echo $HOME");
    launch.what.env.push(("HOME".into(), "/elsewhere".into()));
    assert_eq!(agent.end_of(&launch).reason, EndReason::Succeeded);
    assert_eq!(ground.log_of(&launch, Stream::Stdout), b"/elsewhere\n");
}

#[test]
fn a_task_that_needs_the_files_of_earlier_tasks_does_not_begin_without_them() {
    let ground = ExecFixture::new(Plain);
    let mut agent = ground.start();
    let run_dir = ground.path().join("run-1");
    let launch = |needs| {
        let mut launch = ground.script("true");
        launch.what.run_dir = Some(run_dir.display().to_string());
        launch.what.needs_run_dir = needs;
        launch
    };
    let first = launch(true);
    agent.executor.start(first.clone());
    let end = agent.wait_ended(&first);
    assert!(end.reason.text().contains("is gone"), "{end:?}");
    assert_eq!(end.fault, Fault::Task);
    for needs in [false, true] {
        assert_eq!(agent.end_of(&launch(needs)).reason, EndReason::Succeeded);
    }
}

#[test]
fn an_isolated_task_sees_only_itself() {
    if has_cgroups().is_none() {
        return;
    }
    let ground = ExecFixture::new(Best);
    let launch = ground.script("echo $$; ls /proc | grep -c '^[0-9]'; ls /proc/self/fd; pwd");
    assert_eq!(ground.start().end_of(&launch).reason, EndReason::Succeeded);
    let text = String::from_utf8(ground.log_of(&launch, Stream::Stdout)).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines[0], "2", "the init is the first process: {text}");
    assert!(lines[1].parse::<u32>().unwrap() <= 5, "{text}");
    // The fourth descriptor is the directory that `ls` itself has open.
    assert_eq!(lines[2..6], ["0", "1", "2", "3"], "{text}");
    assert_eq!(lines[6], launch.dir.join("task/work").to_str().unwrap(), "{text}");
}

#[test]
fn a_task_finds_its_files_and_does_not_begin_without_one_from_elsewhere() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/tool", listener.local_addr().unwrap());
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let _ = stream.read(&mut [0; 4096]).unwrap();
            let answer = "HTTP/1.1 200 OK\r\ncontent-length: 3\r\nconnection: close\r\n\r\n";
            stream.write_all(format!("{answer}id\n").as_bytes()).unwrap();
        }
    });
    for isolation in [Best, Plain] {
        let ground = ExecFixture::new(isolation);
        let mut agent = ground.start();
        let launch = |sha256: &str| {
            let mut launch = ground
                .script("cat conf/app.ini; ls -l conf/app.ini | cut -c1-10; ./bin/tool; touch conf/more");
            // The listener is on the loopback of the machine.
            launch.what.handling.network = Some(Network::Host);
            let source = FileSource::Download { url: url.clone(), sha256: sha256.to_owned(), unpack: false };
            launch.what.files = vec![
                LaunchFile {
                    path: "conf/app.ini".into(),
                    executable: false,
                    source: FileSource::Text("a=1\n".into()),
                },
                LaunchFile { path: "bin/tool".into(), executable: true, source },
            ];
            launch
        };
        let wrong = launch(&"0".repeat(64));
        agent.executor.start(wrong.clone());
        let end = agent.wait_ended(&wrong);
        let text = end.reason.text().to_owned();
        let (_, sum) = text.split_once("another checksum: sha256:").expect(&text);
        assert_eq!((end.started, end.fault), (None, Fault::Task));
        let good = launch(sum);
        let end = agent.end_of(&good);
        let errors = String::from_utf8(ground.log_of(&good, Stream::Stderr)).unwrap();
        assert_eq!(end.reason, EndReason::Succeeded, "{errors}");
        let seen = String::from_utf8(ground.log_of(&good, Stream::Stdout)).unwrap();
        assert!(seen.starts_with("a=1\n-rw-r--r--\nuid="), "{seen}");
    }
}

#[test]
fn a_task_that_is_stopped_while_its_files_are_fetched_never_begins() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/never", listener.local_addr().unwrap());
    let ground = ExecFixture::new(Best);
    let mut agent = ground.start();
    let mut launch = ground.script("echo it ran");
    launch.what.handling.network = Some(Network::Host);
    let source = FileSource::Download { url, sha256: "0".repeat(64), unpack: false };
    launch.what.files = vec![LaunchFile { path: "tool".into(), executable: true, source }];
    agent.executor.start(launch.clone());
    let (_fetching, _) = listener.accept().unwrap();
    let asked = Instant::now();
    agent.executor.stop(launch.attempt, Millis::from_secs(60));
    let end = agent.wait_ended(&launch);
    assert_eq!(end.started, None, "{:?}", end.reason);
    assert!(
        asked.elapsed() < Duration::from_secs(30),
        "nobody waits for the grace of a program that is not there"
    );
}
