//! Tests that inject faults into containers, the Docker engine and the agent. They use a real engine.
//!
//! `fixture.start()` returns a stand-in for the agent, and `fixture.script(text)` describes a container that
//! runs a shell script. Dropping the agent leaves its containers running, and `recover` makes the next one
//! adopt them. `fixture.engine` calls Docker behind the agent's back. To make the engine come and go, tests
//! create and remove a symlink to its socket.
//!
//! A *disconnect timeout* stops a task whose node has had no contact with the servers for that long.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;
use std::time::Duration;

use berth_executors::devices::Devices;
use berth_executors::docker::{Config, DockerExecutor, ImageConfig, SWEEP_INTERVAL, VolumeConfig};
use berth_executors::executor::{Event, Executor, Health, Launch, Program, Recovered, Registration};
use berth_executors::inspect::{AttemptRef, ExecChannels, ExecSpec, Frame};
use berth_executors::policy::Policy;
use berth_shim::clock;
use berth_shim::log::{Chunk, LOG_DIR, Reader, Stream, UNKNOWN_GAP};
use berth_shim::process::{Process, boot_id};
use berth_shim::progress::Progress;
use berth_shim::record::{Contact, EXIT_FILE, ExitRecord, LogEnds, LogSizes, Record};
use berth_types::assignment::Volume;
use berth_types::id::{ClusterId, NodeEpoch};
use berth_types::job_spec::{Container, Network, Port};
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Millis;
use bollard::models::RestartPolicyNameEnum;
use bollard::query_parameters::{InspectContainerOptions, KillContainerOptions, RemoveContainerOptions};

use crate::fixture::{Agent, DockerFixture, wait_for};

/// Returns a fixture, or skips the test if no engine is available.
macro_rules! fixture {
    () => {
        match DockerFixture::new() {
            Some(ground) => ground,
            None => return,
        }
    };
}

pub(crate) fn stdout(fixture: &DockerFixture, launch: &Launch) -> String {
    String::from_utf8(fixture.read_log(launch, Stream::Stdout)).unwrap()
}

/// Returns all chunks of a stream, up to its end.
fn chunks(launch: &Launch, stream: Stream) -> Vec<Chunk> {
    let mut reader = Reader::new(&launch.dir, stream, 0);
    let mut buffer = vec![0; 65_536];
    let next = || Some(reader.read(&mut buffer).unwrap()).filter(|chunk| *chunk != Chunk::End);
    std::iter::from_fn(next).collect()
}

#[test]
fn container_reports_progress_on_socket_it_cannot_replace() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    let launch = fixture.script(
        "until [ -S $BERTH_SOCK ]; do sleep 0.1; done; ! touch ${BERTH_SOCK%/*}/x 2>/dev/null && echo there; exec sleep 300",
    );
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    wait_for("the socket", || stdout(&fixture, &launch) == "there\n");
    let task = UnixDatagram::unbound().unwrap();
    wait_for("the socket to accept a datagram", || {
        task.send_to(b"{\"done\":7,\"total\":9}", launch.dir.join("said/sock")).is_ok()
    });
    wait_for("the progress update", || {
        Progress::load(&launch.dir)
            .unwrap()
            .is_some_and(|progress| (progress.done, progress.total) == (7, Some(9)))
    });
    kill(&fixture, &launch);
}

fn kill(fixture: &DockerFixture, launch: &Launch) {
    let options = KillContainerOptions { signal: "SIGKILL".to_owned() };
    let name = fixture.container(launch);
    fixture.engine(async |docker| docker.kill_container(&name, Some(options)).await).unwrap();
}

fn is_running(fixture: &DockerFixture, launch: &Launch) -> bool {
    let name = fixture.container(launch);
    let options = None::<InspectContainerOptions>;
    let response = fixture.engine(async |docker| docker.inspect_container(&name, options).await);
    response.unwrap().state.unwrap().running.unwrap()
}

#[test]
fn reports_oom_kill() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    let mut launch = fixture.command(&["tail", "/dev/zero"]);
    launch.params.limits.memory_max = Some(16 << 20);
    assert_eq!(agent.run_to_completion(&launch).reason, EndReason::OomKilled);
    // The same exit code must not be reported as an OOM kill if none occurred.
    // 137 is 128 + 9, which is how Docker reports a SIGKILL.
    let launch = fixture.script("exit 137");
    assert_eq!(agent.run_to_completion(&launch).reason, EndReason::FailedSignal(9));
}

/// Returns a container launch with a disconnect timeout of four seconds.
fn with_disconnect_timeout(fixture: &DockerFixture) -> Launch {
    let contact = fixture.path().join("contact");
    let last_contact = Contact::new(clock::boot_ms(), boot_id().unwrap());
    fs::write(&contact, last_contact.encode()).unwrap();
    let mut launch = Launch { contact, ..fixture.script("exec sleep 300") };
    (launch.params.disconnect_timeout, launch.params.runtime.stop_grace) = (Some(Millis(4_000)), Millis(200));
    launch
}

/// Returns the processes that enforce disconnect timeouts for this fixture, oldest first.
fn monitors(fixture: &DockerFixture) -> Vec<Process> {
    let dir = fixture.path().join("disconnect-timeouts").display().to_string();
    let entries = fs::read_dir("/proc").unwrap().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let is_monitor =
        |pid: &i32| fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.contains(&dir));
    let mut found: Vec<Process> =
        pids.filter(is_monitor).filter_map(|pid| Process::from_pid(pid).ok()).collect();
    found.sort_by_key(|process| (process.start_ticks, process.pid));
    found
}

#[test]
fn disconnect_timeout_survives_loss_of_agent_and_monitor() {
    let fixture = fixture!();
    let expiring = with_disconnect_timeout(&fixture);
    let mut agent = fixture.start();
    agent.executor.start(expiring.clone());
    agent.wait_started(&expiring);
    wait_for("the standby monitor", || monitors(&fixture).len() == 2);
    drop(agent);
    monitors(&fixture)[0].open().unwrap().signal(9).unwrap();
    wait_for("the disconnect timeout", || !is_running(&fixture, &expiring));
}

#[test]
fn disconnect_timeout_kills_container_when_engine_hangs() {
    let fixture = fixture!();

    // The agent reaches the engine through a symlink, which the test can replace.
    let socket = fixture.path().join("docker.sock");
    symlink(fixture.host.strip_prefix("unix://").unwrap(), &socket).unwrap();
    let config = Config { host: Some(socket.display().to_string()), ..fixture.config() };
    let (sink, events) = sync_channel(16);
    let mut agent = Agent { executor: crate::fixture::connect(config, sink), events };

    let expiring = with_disconnect_timeout(&fixture);
    agent.executor.start(expiring.clone());
    agent.wait_started(&expiring);

    drop(agent);
    fs::remove_file(&socket).unwrap();
    // This socket accepts connections but never responds.
    let _hung = UnixListener::bind(&socket).unwrap();
    wait_for("the disconnect timeout", || !is_running(&fixture, &expiring));
}

#[test]
fn disconnect_timeout_is_enforced_without_agent() {
    let fixture = fixture!();
    let unlimited = fixture.script("exec sleep 300");
    let mut agent = fixture.start();
    agent.executor.start(unlimited.clone());
    agent.wait_started(&unlimited);
    // Start this container last, because its timeout runs from now on.
    let expiring = with_disconnect_timeout(&fixture);
    agent.executor.start(expiring.clone());
    agent.wait_started(&expiring);
    drop(agent);
    wait_for("the disconnect timeout", || !is_running(&fixture, &expiring));
    assert!(is_running(&fixture, &unlimited));
    let mut restarted = fixture.start();
    restarted.executor.recover(vec![expiring.clone()]).unwrap();
    assert_eq!(restarted.wait_ended(&expiring).reason, EndReason::NodeLost);
}

#[test]
fn externally_killed_container_reports_signal() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    let launch = fixture.script("echo up; exec sleep 300");
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    kill(&fixture, &launch);
    assert_eq!(agent.wait_ended(&launch).reason, EndReason::FailedSignal(9));
}

/// An engine stops its containers in this way when it shuts down, and when it restarts after a crash.
#[test]
fn container_stopped_by_engine_is_lost_even_if_it_exits_cleanly() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    let launch = fixture.script("trap 'exit 0' TERM; echo up; while :; do sleep 0.1; done");
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    wait_for("the trap", || stdout(&fixture, &launch).contains("up"));

    drop(agent);
    fixture.engine(async |docker| docker.stop_container(&fixture.container(&launch), None).await).unwrap();

    let mut restarted = fixture.start();
    restarted.executor.recover(vec![launch.clone()]).unwrap();
    assert_eq!(restarted.wait_ended(&launch).reason, EndReason::NodeLost);
}

#[test]
fn own_failure_is_not_mistaken_for_an_engine_crash() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    for (script, reason) in
        [("exit 255", EndReason::FailedExit(255)), ("kill 1; sleep 300", EndReason::FailedSignal(15))]
    {
        assert_eq!(agent.run_to_completion(&fixture.script(script)).reason, reason);
    }
}

#[test]
fn force_removed_container_reports_sigkill() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    let launch = fixture.command(&["sleep", "300"]);
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    let name = fixture.container(&launch);
    let options = RemoveContainerOptions { force: true, ..Default::default() };
    fixture.engine(async |docker| docker.remove_container(&name, Some(options)).await).unwrap();
    assert_eq!(agent.wait_ended(&launch).reason, EndReason::FailedSignal(9));
    // The engine's log was deleted with the container, so the amount of lost output is unknown.
    assert_eq!(chunks(&launch, Stream::Stderr), [Chunk::Gap { bytes: UNKNOWN_GAP }]);
}

#[test]
fn log_ends_with_gap_only_if_tail_was_lost() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    let launch = fixture.script("echo whole");
    agent.run_to_completion(&launch);
    assert_eq!(chunks(&launch, Stream::Stdout), [Chunk::Data { offset: 0, bytes: 6, written_ms: None }]);
    assert_eq!(chunks(&launch, Stream::Stderr), []);
    let ends = ExitRecord::read(&launch.dir.join(EXIT_FILE)).unwrap().unwrap().log_ends;
    assert_eq!(ends, LogEnds { stdout: Some(6), stderr: Some(0) });
    // Truncate the log, as if the disk had dropped its tail.
    fs::write(launch.dir.join(LOG_DIR).join("stdout.0"), "wh").unwrap();
    let expected = [Chunk::Data { offset: 0, bytes: 2, written_ms: None }, Chunk::Gap { bytes: 4 }];
    assert_eq!(chunks(&launch, Stream::Stdout), expected);
}

#[test]
fn missing_image_is_named_in_start_failure() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    let mut launch = fixture.script("true");
    launch.params.program = Program::Container { image: "berth-no-such:1".to_owned(), command: Vec::new() };
    agent.executor.start(launch.clone());
    match agent.wait_ended(&launch).reason {
        EndReason::StartFailed(cause) => {
            assert!(cause.contains("berth-no-such:1") && cause.contains("cannot pull"), "{cause}");
        }
        other => panic!("{other}"),
    }
}

#[test]
fn container_is_removed_only_after_acknowledgment() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    let launch = fixture.script("echo kept");
    agent.run_to_completion(&launch);
    assert_eq!(fixture.containers(), [fixture.container(&launch)]);
    agent.executor.remove(launch.attempt);
    wait_for("the removal", || fixture.containers().is_empty());
    assert_eq!(stdout(&fixture, &launch), "kept\n");
}

#[test]
fn sweep_removes_only_orphaned_containers() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    let launches = [(); 2].map(|()| fixture.script("exec sleep 300"));
    for launch in &launches {
        agent.executor.start(launch.clone());
        agent.wait_started(launch);
    }

    drop(agent);
    let config = Config { sweep_interval: Duration::from_millis(300), ..fixture.config() };
    let (sink, _events) = sync_channel(16);
    let mut restarted = crate::fixture::connect(config, sink);

    let [tracked, forgotten] = &launches;
    restarted.recover(vec![tracked.clone()]).unwrap();
    wait_for("the removal", || fixture.containers() == [fixture.container(tracked)]);
    assert!(is_running(&fixture, tracked), "{} is gone", fixture.container(forgotten));
}

/// Starts a container on behalf of an agent with the given journal ID and registration, and leaves it
/// running.
fn leave_container(fixture: &DockerFixture, agent: &str, home: Option<Registration>) -> String {
    let config = Config { agent: agent.to_owned(), ..fixture.config() };
    let (sink, events) = sync_channel(16);
    let mut executor = crate::fixture::connect(config, sink);
    home.into_iter().for_each(|home| executor.on_registered(home));
    let launch = fixture.command(&["sleep", "300"]);
    executor.start(launch.clone());
    let event = events.recv_timeout(crate::fixture::TIMEOUT).unwrap();
    assert!(matches!(event, Event::Started { .. }), "{event:?}");
    format!("berth-{agent}-{}", launch.name)
}

#[test]
fn sweep_removes_only_containers_of_previous_data_directory() {
    let fixture = fixture!();
    let home = |cluster, cluster_epoch, epoch| Registration {
        cluster: ClusterId(cluster),
        cluster_epoch,
        epoch: NodeEpoch(epoch),
    };
    let agents =
        ["wiped", "later", "restored", "other", "never"].map(|word| format!("{}-{word}", fixture.agent));
    let [wiped, newer, restored, other, never] = &agents;

    // The new agent registers as `home(1, 2, 8)`, and may remove only what an earlier registration of its
    // node has left. The others have a later node epoch, a later cluster epoch, another cluster, or none.
    let left_behind = leave_container(&fixture, wiped, Some(home(1, 2, 7)));
    let others = [
        leave_container(&fixture, newer, Some(home(1, 2, 9))),
        leave_container(&fixture, restored, Some(home(1, 3, 7))),
        leave_container(&fixture, other, Some(home(2, 2, 7))),
        leave_container(&fixture, never, None),
    ];
    let config = Config { sweep_interval: Duration::from_millis(100), ..fixture.config() };
    let (sink, _events) = sync_channel(16);
    let mut executor = crate::fixture::connect(config, sink);
    executor.recover(Vec::new()).unwrap();
    executor.on_registered(home(1, 2, 8));
    let exists = |name: &str| {
        let options = None::<InspectContainerOptions>;
        fixture.engine(async |docker| docker.inspect_container(name, options).await).is_ok()
    };
    wait_for("the removal", || !exists(&left_behind));
    // The sweep that removed the orphaned container also saw all the other containers, so it would have
    // removed them by now.
    let stay = others.iter().all(|name| exists(name));
    drop(executor);
    for name in &others {
        let options = RemoveContainerOptions { force: true, ..Default::default() };
        fixture.engine(async |docker| docker.remove_container(name, Some(options)).await).unwrap();
    }
    assert!(stay, "one of these was removed: {others:?}");
}

#[test]
fn result_includes_resource_usage() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    // The task uses CPU and memory until it is stopped, well after the first usage sample.
    let launch = fixture
        .script("trap 'exit 0' TERM; x=$(head -c 8000000 /dev/zero | tr '\\0' x); while :; do :; done");
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    thread::sleep(Duration::from_secs(4));
    agent.executor.stop(launch.attempt, Millis(10_000));
    let end = agent.wait_ended(&launch);
    assert!(end.cpu_ms >= 100 && end.memory_peak >= 4 << 20, "{end:?}");
}

#[test]
fn attempt_with_wiped_directory_is_not_started_twice() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    let launch = fixture.script("exit 0");
    agent.run_to_completion(&launch);
    fs::remove_dir_all(&launch.dir).unwrap();
    fs::create_dir_all(&launch.dir).unwrap();
    let mut restarted = fixture.start();
    restarted.executor.start(launch.clone());
    let end = restarted.wait_ended(&launch);
    assert_eq!(end.reason, EndReason::StartFailed("the attempt was already started".into()));
}

#[test]
fn log_resumes_after_restart_without_duplicates() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    let flag = fixture.path().join("run");
    fs::create_dir(&flag).unwrap();
    let script = "i=0; while [ $i -lt 2000 ]; do i=$((i+1)); echo $i; \
                  [ $i = 1000 ] && while [ ! -e $RUN/go ]; do sleep 0.05; done; done; echo end >&2";
    let mut launch = fixture.script(script);
    launch.params.run_dir = Some(flag.display().to_string());
    launch.params.env = vec![("RUN".to_owned(), flag.display().to_string())];

    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    wait_for("the first half", || stdout(&fixture, &launch).ends_with("1000\n"));

    // The container writes the second half while no agent is running.
    drop(agent);
    fs::write(flag.join("go"), "").unwrap();
    wait_for("the container to exit without an agent", || !is_running(&fixture, &launch));

    let mut restarted = fixture.start();
    let found = restarted.executor.recover(vec![launch.clone()]).unwrap();
    assert!(
        matches!(&found[..], [Recovered::Running { .. }]),
        "the attempt is running until its log is read: {found:?}"
    );
    assert_eq!(restarted.wait_ended(&launch).reason, EndReason::Succeeded);
    let expected: String = (1..=2000).map(|line| format!("{line}\n")).collect();
    assert_eq!(stdout(&fixture, &launch), expected);
    assert_eq!(fixture.read_log(&launch, Stream::Stderr), b"end\n");
}

#[test]
fn recovers_exit_status_of_container_that_exited_unobserved() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    let launches: Vec<Launch> = (0..3).map(|_| fixture.command(&["sleep", "300"])).collect();
    for launch in &launches {
        agent.executor.start(launch.clone());
        agent.wait_started(launch);
    }

    drop(agent);
    kill(&fixture, &launches[0]);
    wait_for("the kill", || !is_running(&fixture, &launches[0]));

    let mut restarted = fixture.start();
    let found = restarted.executor.recover(launches.clone()).unwrap();
    assert!(found.iter().all(|one| matches!(one, Recovered::Running { .. })), "{found:?}");
    assert_eq!(restarted.wait_ended(&launches[0]).reason, EndReason::FailedSignal(9));

    for launch in &launches[1..] {
        restarted.executor.stop(launch.attempt, Millis(0));
        assert!(matches!(restarted.wait_ended(launch).reason, EndReason::FailedSignal(9 | 15)));
    }
}

/// The body of a `container.rec`.
#[derive(serde::Serialize, serde::Deserialize)]
struct ContainerRecord(serde_json::Value);

impl Record for ContainerRecord {
    const KIND: &'static str = "container";
}

/// The container still runs, as it does if only the agent's own container was replaced.
#[test]
fn container_of_an_earlier_boot_is_removed_and_reported_as_lost() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    let launch = fixture.command(&["sleep", "300"]);
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    drop(agent);

    // Simulate a reboot: the record now says that the container started long ago, under another boot ID.
    let record = launch.dir.join("container.rec");
    let mut rewritten = ContainerRecord::read(&record).unwrap().unwrap();
    rewritten.0["boot_id"] = "e7c6a1d2-0000-4000-8000-000000000000".into();
    rewritten.0["started"] = 1_700_000_000_000_u64.into();
    rewritten.write(&record).unwrap();

    let mut restarted = fixture.start();
    match &restarted.executor.recover(vec![launch.clone()]).unwrap()[..] {
        [Recovered::Ended { end, .. }] => assert_eq!(end.reason, EndReason::NodeLost),
        other => panic!("{other:?}"),
    }
    assert!(fixture.containers().is_empty());
}

#[test]
fn container_is_confined_to_its_writable_paths() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    let run = fixture.path().join("run");
    fs::create_dir(&run).unwrap();
    fs::set_permissions(&run, fs::Permissions::from_mode(0o755)).unwrap();
    let script = "id -u; touch $RUN/a task-file /tmp/t && echo written; touch /etc/x /x 2>/dev/null || echo read-only; \
                  grep -E 'NoNewPrivs|CapEff|CapBnd' /proc/self/status; ls /sys/class/net; cat /proc/1/comm; pwd; \
                  stat -c %a /tmp";
    let mut launch = fixture.script(&format!("cd; {script}"));
    launch.params.run_dir = Some(run.display().to_string());
    launch.params.env = vec![("RUN".to_owned(), run.display().to_string())];
    assert_eq!(
        agent.run_to_completion(&launch).reason,
        EndReason::Succeeded,
        "{}",
        stdout(&fixture, &launch)
    );

    // In order: the user `nobody`, the two write checks, no capabilities and no way to gain any, the network
    // interfaces, the name of PID 1, the home directory, and the mode of `/tmp`.
    let nothing = "0000000000000000";
    let expected = format!(
        "65534\nwritten\nread-only\nCapEff:\t{nothing}\nCapBnd:\t{nothing}\nNoNewPrivs:\t1\neth0\nlo\ninit\n{}\n700\n",
        launch.dir.join("task/work").display()
    );
    assert_eq!(stdout(&fixture, &launch), expected);
    assert!(run.join("a").exists() && launch.dir.join("task/work/task-file").exists());

    let name = fixture.container(&launch);
    let options = None::<InspectContainerOptions>;
    let response = fixture.engine(async |docker| docker.inspect_container(&name, options).await).unwrap();
    let host = response.host_config.unwrap();

    // These are the fixture's limits. Its 0.1 cores are 102 of the 1,024 shares per core.
    assert_eq!((host.memory, host.memory_swap), (Some(64 << 20), Some(64 << 20)));
    assert_eq!((host.pids_limit, host.cpu_shares), (Some(64), Some(102)));
    assert_eq!((host.auto_remove, host.privileged), (Some(false), Some(false)));
    let Program::Container { image, .. } = &launch.params.program else { panic!("expected a Docker task") };
    assert_eq!((host.readonly_rootfs, host.init), (Some(false), Some(false)));
    assert_eq!(host.network_mode.as_deref(), Some("berth"));
    assert_eq!(host.security_opt.unwrap(), ["no-new-privileges:true"]);
    assert_eq!(host.cap_drop.unwrap(), ["ALL"]);
    assert_eq!(host.restart_policy.unwrap().name, Some(RestartPolicyNameEnum::NO));

    let log = host.log_config.unwrap();
    let sizes = LogSizes::default();
    assert_eq!(log.typ.as_deref(), Some("json-file"));
    let bounds = log.config.unwrap();
    assert_eq!(bounds["max-size"], sizes.segment_bytes.to_string());
    assert_eq!(bounds["max-file"], sizes.segments.to_string());

    let labels = response.config.unwrap().labels.unwrap();
    let expected = [
        ("agent", fixture.agent.as_str()),
        ("node", &fixture.agent),
        ("attempt", "1"),
        ("name", &launch.name),
        ("image", image),
    ];
    for (key, value) in expected {
        assert_eq!(labels[&format!("berth.{key}")], value);
    }
}

#[test]
fn network_mode_follows_spec_and_policy() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    let mut launch = fixture.script("ls /sys/class/net; ping -c 1 127.0.0.1 >/dev/null 2>&1; true");
    launch.params.runtime.network = Some(Network::None);
    assert_eq!(agent.run_to_completion(&launch).reason, EndReason::Succeeded);
    assert_eq!(stdout(&fixture, &launch), "lo\n");

    let mut launch = fixture.script("true");
    launch.params.runtime.network = Some(Network::Host);
    agent.executor.start(launch.clone());
    let end = agent.wait_ended(&launch);
    assert!(end.reason.text().contains("host_network"), "{end:?}");
    assert_eq!(end.fault, FailureSource::MissingProgram, "another node may allow it");
}

#[test]
fn container_uses_inspected_image_id() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    let launch = fixture.script("true");
    agent.run_to_completion(&launch);
    let Program::Container { image, .. } = &launch.params.program else { panic!("expected a Docker task") };
    let id = fixture
        .engine(async |docker| {
            docker.inspect_image(image, None::<bollard::query_parameters::InspectImageOptions>).await
        })
        .unwrap()
        .id
        .unwrap();
    let name = fixture.container(&launch);
    let options = None::<InspectContainerOptions>;
    let response = fixture.engine(async |docker| docker.inspect_container(&name, options).await).unwrap();
    // The container must be created from the image's ID, not from its tag.
    assert_eq!((response.config.unwrap().image.unwrap(), response.image.unwrap()), (id.clone(), id));
}

#[test]
fn unavailable_until_engine_appears() {
    let fixture = fixture!();
    let socket = fixture.path().join("docker.sock");
    let config = Config { host: Some(format!("unix://{}", socket.display())), ..fixture.config() };
    let (sink, events) = sync_channel(16);
    let mut executor = crate::fixture::connect(config, sink);
    match executor.health() {
        Health::Unavailable { reason } => {
            assert!(
                reason.contains(&socket.display().to_string()) && reason.contains("systemctl"),
                "{reason}"
            );
        }
        other @ Health::Ready { .. } => panic!("{other:?}"),
    }

    let launch = fixture.script("true");
    executor.start(launch.clone());
    match events.recv_timeout(Duration::from_secs(10)).unwrap() {
        Event::Ended { end, .. } => assert!(matches!(end.reason, EndReason::StartFailed(_)), "{end:?}"),
        other @ Event::Started { .. } => panic!("{other:?}"),
    }

    // The engine appears and disappears with a symlink to its socket.
    let ready = |executor: &DockerExecutor| matches!(executor.health(), Health::Ready { .. });
    symlink(fixture.host.strip_prefix("unix://").unwrap(), &socket).unwrap();
    wait_for("the engine", || ready(&executor));

    fs::remove_file(&socket).unwrap();
    wait_for("the engine to become unavailable", || !ready(&executor));
}

#[test]
fn recovers_running_task_when_engine_is_down_at_startup() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    let launch = fixture.script("trap 'exit 3' TERM; echo up; while :; do sleep 0.1; done");
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    wait_for("the trap", || stdout(&fixture, &launch).contains("up"));
    drop(agent);

    // The new socket does not exist yet, so the engine seems to be down.
    let socket = fixture.path().join("docker.sock");
    let config = Config { host: Some(socket.display().to_string()), ..fixture.config() };
    let (sink, events) = sync_channel(16);
    let mut restarted = crate::fixture::connect(config, sink);
    let found = restarted.recover(vec![launch.clone()]).unwrap();
    assert!(matches!(&found[..], [Recovered::Running { .. }]), "{found:?}");

    symlink(fixture.host.strip_prefix("unix://").unwrap(), &socket).unwrap();
    restarted.stop(launch.attempt, Millis(60_000));
    match events.recv_timeout(crate::fixture::TIMEOUT).unwrap() {
        Event::Ended { end, .. } => assert_eq!(end.reason, EndReason::FailedExit(3)),
        other @ Event::Started { .. } => panic!("{other:?}"),
    }
}

#[test]
fn volume_persists_across_users() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    for (user, expected) in [(1_900_000_001, ""), (1_900_000_002, "1900000001\n")] {
        let text = "cat /srv/data/users 2>/dev/null; set -e; umask 077; id -u >> /srv/data/users; test -O /srv/data/users";
        let mut launch = fixture.script(text);
        launch.params.user = Some(user);
        launch.params.volumes = vec![Volume {
            dir: "acme.data.1".to_owned(),
            path: "/srv/data".to_owned(),
            read_only: false,
            exists: false,
        }];

        let end = agent.run_to_completion(&launch);
        assert_eq!(
            end.reason,
            EndReason::Succeeded,
            "{}",
            String::from_utf8_lossy(&fixture.read_log(&launch, Stream::Stderr))
        );
        assert_eq!(stdout(&fixture, &launch), expected);
    }

    let left: Vec<_> = fs::read_dir(fixture.path().join("places")).unwrap().flatten().collect();
    assert!(left.is_empty(), "{left:?}");
    assert!(fixture.path().join("volumes/acme.data.1/files/users").exists());
}

/// Each run has its own UID, but its files on the host get the tenant's UID, so that later runs can use them.
#[test]
fn host_directory_files_belong_to_tenant_across_runs() {
    let fixture = fixture!();
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).unwrap();
    let policy = Policy { writable_paths: vec![dir.path().to_owned().into()], ..fixture.policy() };
    let mut agent = Agent::new(Config { policy, ..fixture.config() });

    let file = dir.path().join("users");
    for (user, expected) in [(1_900_000_001, "1900000001\n"), (1_900_000_002, "1900000001\n1900000002\n")] {
        let text = format!("umask 077; id -u >> {0} && cat {0}", file.display());
        let mut launch = fixture.script(&text);
        (launch.params.user, launch.params.tenant_user) = (Some(user), Some(2_113_929_217));
        assert_eq!(agent.run_to_completion(&launch).reason, EndReason::Succeeded);
        assert_eq!(stdout(&fixture, &launch), expected);
    }

    assert_eq!(fs::metadata(&file).unwrap().uid(), 2_113_929_217);
}

#[test]
fn published_port_works_and_survives_restart() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    let mut launch =
        fixture.script("echo $BERTH_PORT_WEB; touch /run/ready; exec nc -ll -p 8080 -e echo hello");
    launch.params.container = Container {
        tmpfs: vec!["/run".to_owned()],
        ports: vec![Port { name: "web".to_owned(), container: 8080, node: None, udp: false }],
        ..Container::default()
    };

    agent.executor.start(launch.clone());
    let Event::Started { ports, .. } = agent.events.recv_timeout(crate::fixture::TIMEOUT).unwrap() else {
        panic!("{}", String::from_utf8_lossy(&fixture.read_log(&launch, Stream::Stderr)));
    };
    assert_eq!(ports[0].name, "web");

    let responds = || {
        let mut text = String::new();
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, ports[0].port));
        stream.and_then(|mut stream| stream.read_to_string(&mut text)).is_ok_and(|_| text == "hello\n")
    };
    wait_for("a response from the container", responds);
    let expected = format!("{}\n", ports[0].port);
    wait_for("the port in the container's log", || stdout(&fixture, &launch) == expected);

    drop(agent);
    let mut next = fixture.start();
    match &next.executor.recover(vec![launch.clone()]).unwrap()[..] {
        [Recovered::Running { ports: found, .. }] => assert_eq!(*found, ports),
        other => panic!("{other:?}"),
    }

    next.executor.stop(launch.attempt, Millis(0));
    next.wait_ended(&launch);
}

#[test]
fn rejects_non_local_engine_host() {
    let (sink, _events) = sync_channel(1);
    let config = Config {
        trash: "/nowhere".into(),
        registry: None,
        firewall: berth_executors::networks::Firewall::new("test", Vec::new(), Vec::new()),
        secrets: berth_executors::secrets::Secrets::new("/nowhere".into(), None),
        host: Some("tcp://10.0.0.1:2375".to_owned()),
        agent: "test".to_owned(),
        node: "n".to_owned(),
        log: LogSizes::default(),
        sweep_interval: SWEEP_INTERVAL,
        disconnect_timeouts: None,
        images: ImageConfig { dir: None, retention: Duration::MAX, bytes_max: u64::MAX },
        layers: "/nowhere".into(),
        policy: Policy::default(),
        devices: Devices::default(),
        volumes: VolumeConfig {
            shim_program: "/nowhere".into(),
            dir: "/nowhere".into(),
            staging_dir: "/nowhere".into(),
        },
        uploads: "/nowhere".into(),
    };
    match crate::fixture::connect(config, sink).health() {
        Health::Unavailable { reason } => assert!(reason.contains("tcp://10.0.0.1:2375"), "{reason}"),
        other @ Health::Ready { .. } => panic!("{other:?}"),
    }
}

#[test]
fn exec_and_usage_work_in_container() {
    let fixture = fixture!();
    let mut agent = fixture.start();
    let mut launch = fixture.script("echo here > note; exec sleep 300");
    launch.params.container.work_dir = Some("/tmp".to_owned());
    agent.executor.start(launch.clone());
    assert!(matches!(agent.events.recv_timeout(crate::fixture::TIMEOUT).unwrap(), Event::Started { .. }));
    let inspector = agent.executor.inspector().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let target = AttemptRef { name: &launch.name, dir: &launch.dir };

    // A command runs in the task's working directory, and its streams and exit code are relayed.
    let frames = runtime.block_on(async {
        let (stdin, input) = tokio::sync::mpsc::channel(4);
        let (output, mut received) = tokio::sync::mpsc::channel(64);
        let command = ["sh", "-c", "cat note -; echo oops >&2; exit 7"].map(str::to_owned).into();
        let spec = ExecSpec { command, environment: Vec::new(), terminal: None };
        let session = inspector.exec(target, spec, ExecChannels { input, output });

        stdin.send(Frame::Input(b"typed\n".to_vec())).await.unwrap();
        stdin.send(Frame::EndOfInput).await.unwrap();

        let mut frames = Vec::new();
        let reading = async {
            while let Some(frame) = received.recv().await {
                frames.push(frame);
            }
        };
        tokio::join!(session, reading);
        frames
    });

    let written = |wanted: Stream| -> Vec<u8> {
        let written = frames.iter().filter_map(|frame| match frame {
            Frame::Output(stream, bytes) if *stream == wanted => Some(bytes.as_slice()),
            _ => None,
        });
        written.flatten().copied().collect()
    };

    assert_eq!(frames.first(), Some(&Frame::Started));
    assert_eq!(String::from_utf8_lossy(&written(Stream::Stdout)), "here\ntyped\n");
    assert_eq!(written(Stream::Stderr), b"oops\n");
    assert_eq!(frames.last(), Some(&Frame::Exited(7)));

    let used = runtime.block_on(inspector.usage(target)).unwrap();
    assert!(used.usage.memory > 0 && used.usage.pids > 0, "{used:?}");

    // When the client disconnects, the command's processes must end, so that their number drops back.
    runtime.block_on(async {
        let (_stdin, input) = tokio::sync::mpsc::channel(4);
        let (output, mut received) = tokio::sync::mpsc::channel(64);
        let command = ["sh", "-c", "sleep 1000 | cat; true"].map(str::to_owned).into();
        let spec = ExecSpec { command, environment: Vec::new(), terminal: None };

        let disconnect = async {
            assert_eq!(received.recv().await, Some(Frame::Started));
            drop(received);
        };
        tokio::join!(inspector.exec(target, spec, ExecChannels { input, output }), disconnect);

        while inspector.usage(target).await.unwrap().usage.pids > used.usage.pids {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });

    agent.executor.stop(launch.attempt, Millis(0));
    agent.wait_ended(&launch);
}

/// Forwards connections to the engine, but never answers a request to start a container. Sends a message for
/// each such request.
fn hang_starts(socket: &Path, engine: PathBuf) -> Receiver<()> {
    let (hung, starts) = sync_channel(1);
    intercept(socket, engine, move |request, client| {
        if !request.contains("/start") {
            return false;
        }
        let _ = hung.send(());
        let _ = io::copy(client, &mut io::sink());
        true
    });
    starts
}

/// Forwards connections to the engine, except those whose first request `handle` has dealt with.
fn intercept(
    socket: &Path,
    engine: PathBuf,
    handle: impl Fn(&str, &mut UnixStream) -> bool + Clone + Send + 'static,
) {
    let listener = UnixListener::bind(socket).unwrap();

    let forward = move |mut client: UnixStream| -> io::Result<u64> {
        let mut head = [0; 1024];
        let length = client.read(&mut head)?;
        if handle(&String::from_utf8_lossy(&head[..length]), &mut client) {
            return Ok(0);
        }

        let mut server = UnixStream::connect(&engine)?;
        server.write_all(&head[..length])?;
        let mut requests = client.try_clone()?;
        let mut to_server = server.try_clone()?;
        thread::spawn(move || io::copy(&mut requests, &mut to_server));
        io::copy(&mut server, &mut client)
    };

    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let forward = forward.clone();
            thread::spawn(move || forward(client));
        }
    });
}

#[test]
fn container_starts_although_another_agent_creates_the_network_at_the_same_time() {
    let fixture = fixture!();
    assert_eq!(fixture.start().run_to_completion(&fixture.script("true")).reason, EndReason::Succeeded);

    // The network exists now, so the real engine refuses to create it. It stays unlisted for the first two lookups.
    let socket = fixture.path().join("docker.sock");
    let lookups = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&lookups);
    intercept(&socket, fixture.host.trim_start_matches("unix://").into(), move |request, client| {
        let is_hidden = request.contains("/networks/berth") && counted.fetch_add(1, Ordering::Relaxed) < 2;
        is_hidden && client.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n").is_ok()
    });

    let mut agent = Agent::new(Config { host: Some(socket.display().to_string()), ..fixture.config() });
    let mut launch = fixture.script("true");
    launch.params.runtime.network = Some(Network::Outbound);
    assert_eq!(agent.run_to_completion(&launch).reason, EndReason::Succeeded);
    assert_eq!(lookups.load(Ordering::Relaxed), 3);
}

#[test]
fn hung_start_can_be_cancelled_and_never_runs_the_task() {
    let fixture = fixture!();
    let socket = fixture.path().join("docker.sock");
    let starts = hang_starts(&socket, fixture.host.trim_start_matches("unix://").into());
    let mut agent = Agent::new(Config { host: Some(socket.display().to_string()), ..fixture.config() });
    let launch = fixture.script("touch ran");
    agent.executor.start(launch.clone());
    starts.recv_timeout(crate::fixture::TIMEOUT).unwrap();
    agent.executor.stop(launch.attempt, Millis(0));
    assert!(matches!(agent.wait_ended(&launch).reason, EndReason::Cancelled(_)));
    // The engine gets to the request after all.
    let _ = fixture.engine(async |docker| docker.start_container(&fixture.container(&launch), None).await);
    wait_for("the container's exit", || !is_running(&fixture, &launch));
    assert!(!launch.dir.join("task/work/ran").exists());
}
