//! Tests the environment of a task: its limits, variables, processes and files.
//!
//! `fixture.start()` returns a stand-in for the agent, and `fixture.script(text)` describes a task that runs
//! a shell script. `Best` is the strongest isolation that the host supports, and `Plain` is none.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::thread;
use std::time::{Duration, Instant};

use berth_executors::exec::IsolationChoice::{Best, Plain};
use berth_executors::executor::{Executor, Health};
use berth_shim::log::Stream;
use berth_types::assignment::{FileSource, LaunchFile};
use berth_types::job_spec::Network;
use berth_types::model::Isolation;
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Millis;

use crate::fixture::{ExecFixture, has_cgroups};

#[test]
fn task_has_its_own_open_file_limit() {
    for isolation in [Best, Plain] {
        let mut fixture = ExecFixture::new(isolation);
        fixture.open_files = Some(321);
        let launch = fixture.script("ulimit -Sn; ulimit -Hn");
        assert_eq!(fixture.start().run_to_completion(&launch).reason, EndReason::Succeeded);
        let text = String::from_utf8(fixture.read_log(&launch, Stream::Stdout)).unwrap();

        // Only the soft limit is lowered, not the hard one.
        assert!(text.starts_with("321\n") && !text.ends_with("\n321\n"), "{text}");
    }
}

#[test]
fn default_environment_is_set_and_spec_overrides_it() {
    let fixture = ExecFixture::new(Best);
    let mut agent = fixture.start();
    let script = "echo $PATH; echo $HOME; echo $TMPDIR; cd; pwd; mktemp >/dev/null || echo no; env | wc -l";
    let mut launch = fixture.script(script);
    launch.params.env.clear();

    assert_eq!(agent.run_to_completion(&launch).reason, EndReason::Succeeded);
    let text = String::from_utf8(fixture.read_log(&launch, Stream::Stdout)).unwrap();
    let lines: Vec<&str> = text.lines().collect();

    let home = launch.dir.join("task/work").to_str().unwrap().to_owned();
    let sandboxed = matches!(agent.executor.health(), Health::Ready { missing, .. } if !missing.contains(&Isolation::Sandbox));
    let temporary = launch.dir.join("task/tmp").to_str().unwrap().to_owned();
    let home = if sandboxed { "/berth/task/work".to_owned() } else { home };
    let temporary = if sandboxed { "/tmp".to_owned() } else { temporary };

    assert_eq!(lines[0], "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
    assert_eq!(lines[1..4], [home.as_str(), &temporary, &home]);

    // A sixth line would be the "no" of a failed `mktemp`.
    assert_eq!(lines.len(), 5, "{text}");
    let mut launch = fixture.script("echo $HOME");
    launch.params.env.push(("HOME".into(), "/elsewhere".into()));
    assert_eq!(agent.run_to_completion(&launch).reason, EndReason::Succeeded);
    assert_eq!(fixture.read_log(&launch, Stream::Stdout), b"/elsewhere\n");
}

#[test]
fn start_fails_if_required_run_directory_is_missing() {
    let fixture = ExecFixture::new(Plain);
    let mut agent = fixture.start();
    let run_dir = fixture.path().join("run-1");
    let launch = |needs| {
        let mut launch = fixture.script("true");
        launch.params.run_dir = Some(run_dir.display().to_string());
        launch.params.needs_run_dir = needs;
        launch
    };

    let first = launch(true);
    agent.executor.start(first.clone());
    let end = agent.wait_ended(&first);
    assert!(end.reason.text().contains("is gone"), "{end:?}");
    assert_eq!(end.fault, FailureSource::Task);

    // A task that does not need earlier files creates the directory, after which the other one can start.
    for needs in [false, true] {
        assert_eq!(agent.run_to_completion(&launch(needs)).reason, EndReason::Succeeded);
    }
}

#[test]
fn isolated_task_sees_only_its_own_processes() {
    if has_cgroups().is_none() {
        return;
    }
    let fixture = ExecFixture::new(Best);
    let launch = fixture.script("echo $$; ls /proc | grep -c '^[0-9]'; ls /proc/self/fd; pwd");
    assert_eq!(fixture.start().run_to_completion(&launch).reason, EndReason::Succeeded);
    let text = String::from_utf8(fixture.read_log(&launch, Stream::Stdout)).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines[0], "2", "the init is PID 1: {text}");
    assert!(lines[1].parse::<u32>().unwrap() <= 5, "{text}");
    // The fourth descriptor is the directory that `ls` itself has open.
    assert_eq!(lines[2..6], ["0", "1", "2", "3"], "{text}");
    assert_eq!(lines[6], "/berth/task/work", "{text}");
}

#[test]
fn provides_files_and_fails_on_bad_download() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/tool", listener.local_addr().unwrap());
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let _ = stream.read(&mut [0; 4096]).unwrap();
            let response = "HTTP/1.1 200 OK\r\ncontent-length: 3\r\nconnection: close\r\n\r\n";
            stream.write_all(format!("{response}id\n").as_bytes()).unwrap();
        }
    });
    for isolation in [Best, Plain] {
        let fixture = ExecFixture::new(isolation);
        let mut agent = fixture.start();
        let launch = |sha256: &str| {
            let mut launch = fixture
                .script("cat conf/app.ini; ls -l conf/app.ini | cut -c1-10; ./bin/tool; touch conf/more");
            // The listener is on the host's loopback interface.
            launch.params.runtime.network = Some(Network::Host);
            let source = FileSource::Download { url: url.clone(), sha256: sha256.to_owned(), unpack: false };
            launch.params.files = vec![
                LaunchFile {
                    path: "conf/app.ini".into(),
                    executable: false,
                    source: FileSource::Text("a=1\n".into()),
                },
                LaunchFile { path: "bin/tool".into(), executable: true, source },
            ];
            launch
        };

        // The error for a wrong checksum names the actual one, which the second task then uses.
        let wrong = launch(&"0".repeat(64));
        agent.executor.start(wrong.clone());
        let end = agent.wait_ended(&wrong);
        let text = end.reason.text().to_owned();
        let (_, checksum) = text.split_once("got sha256:").expect(&text);
        assert_eq!((end.started, end.fault), (None, FailureSource::Task));

        let good = launch(checksum);
        let end = agent.run_to_completion(&good);
        let errors = String::from_utf8(fixture.read_log(&good, Stream::Stderr)).unwrap();
        assert_eq!(end.reason, EndReason::Succeeded, "{errors}");
        let seen = String::from_utf8(fixture.read_log(&good, Stream::Stdout)).unwrap();
        assert!(seen.starts_with("a=1\n-rw-r--r--\nuid="), "{seen}");
    }
}

#[test]
fn stop_during_download_prevents_start() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/never", listener.local_addr().unwrap());
    let fixture = ExecFixture::new(Best);
    let mut agent = fixture.start();

    let mut launch = fixture.script("echo it ran");
    launch.params.runtime.network = Some(Network::Host);
    let source = FileSource::Download { url, sha256: "0".repeat(64), unpack: false };
    launch.params.files = vec![LaunchFile { path: "tool".into(), executable: true, source }];

    // The listener accepts the connection but never answers, so the download hangs.
    agent.executor.start(launch.clone());
    let (_fetching, _) = listener.accept().unwrap();

    let stop_sent = Instant::now();
    agent.executor.stop(launch.attempt, Millis::from_secs(60));
    let end = agent.wait_ended(&launch);
    assert_eq!(end.started, None, "{:?}", end.reason);
    assert!(
        stop_sent.elapsed() < Duration::from_secs(30),
        "the grace period does not apply to a task that never started"
    );
}
