//! Failures of containers, the engine and the agent, against a real engine.

use std::fs;
use std::io::Read;
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::{UnixDatagram, UnixListener};
use std::sync::mpsc::sync_channel;
use std::time::{Duration, SystemTime};

use berth_executors::devices::Devices;
use berth_executors::docker::{Config, DockerExecutor, ImageConfig, SWEEP_EVERY, VolumeConfig};
use berth_executors::executor::{Event, Executor, Found, Health, Home, Launch, Program};
use berth_executors::inspect::{ExecSpec, Frame, Place, Talk};
use berth_executors::policy::Policy;
use berth_shim::clock;
use berth_shim::log::{Chunk, LOG_DIR, Reader, Stream, UNKNOWN_GAP};
use berth_shim::process::{Process, boot_id};
use berth_shim::progress::Progress;
use berth_shim::record::{
    Contact, EXIT_FILE, Error as RecordError, ExitRecord, Fields, LogEnds, LogSizes, Record,
};
use berth_types::assignment::Volume;
use berth_types::id::{ClusterId, NodeEpoch};
use berth_types::job_spec::{Container, Network, Port};
use berth_types::reason::{EndReason, Fault};
use berth_types::time::Millis;
use bollard::Docker;
use bollard::auth::DockerCredentials;
use bollard::models::RestartPolicyNameEnum;
use bollard::query_parameters::{
    InspectContainerOptions, KillContainerOptions, PushImageOptions, RemoveContainerOptions,
    RemoveImageOptions, TagImageOptions,
};
use futures_util::StreamExt;

use crate::fixture::{DockerFixture, wait_for};

/// The ground. Ends the test when there is no engine.
macro_rules! ground {
    () => {
        match DockerFixture::new() {
            Some(ground) => ground,
            None => return,
        }
    };
}

pub(crate) fn stdout(ground: &DockerFixture, launch: &Launch) -> String {
    String::from_utf8(ground.log_of(launch, Stream::Stdout)).unwrap()
}

/// Returns everything that a reader gets of a stream before its end.
fn chunks(launch: &Launch, stream: Stream) -> Vec<Chunk> {
    let (mut reader, mut buffer) = (Reader::new(&launch.dir, stream, 0), vec![0; 65_536]);
    let next = || Some(reader.read(&mut buffer).unwrap()).filter(|chunk| *chunk != Chunk::End);
    std::iter::from_fn(next).collect()
}

#[test]
fn a_container_says_how_far_it_is_at_a_socket_that_only_the_agent_can_replace() {
    let ground = ground!();
    let mut agent = ground.start();
    let launch = ground.script(
        "until [ -S $BERTH_SOCK ]; do sleep 0.1; done; ! touch ${BERTH_SOCK%/*}/x 2>/dev/null && echo there; exec sleep 300",
    );
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    wait_for("the socket", || stdout(&ground, &launch) == "there\n");
    let task = UnixDatagram::unbound().unwrap();
    wait_for("an ear", || task.send_to(b"{\"done\":7,\"total\":9}", launch.dir.join("said/sock")).is_ok());
    wait_for("its progress", || {
        Progress::of_attempt(&launch.dir).is_some_and(|said| (said.done, said.total) == (7, Some(9)))
    });
    kill(&ground, &launch);
}

fn kill(ground: &DockerFixture, launch: &Launch) {
    let options = KillContainerOptions { signal: "SIGKILL".to_owned() };
    let name = ground.container(launch);
    ground.engine(async |docker| docker.kill_container(&name, Some(options)).await).unwrap();
}

fn runs(ground: &DockerFixture, launch: &Launch) -> bool {
    let name = ground.container(launch);
    let options = None::<InspectContainerOptions>;
    let answer = ground.engine(async |docker| docker.inspect_container(&name, options).await);
    answer.unwrap().state.unwrap().running.unwrap()
}

#[test]
fn a_task_past_its_memory_limit_is_told_as_oom_killed() {
    let ground = ground!();
    let mut agent = ground.start();
    let mut launch = ground.command(&["tail", "/dev/zero"]);
    launch.what.limits.memory_max = Some(16 << 20);
    assert_eq!(agent.end_of(&launch).reason, EndReason::OomKilled);
    // The same exit code without an OOM.
    let launch = ground.script("exit 137");
    assert_eq!(agent.end_of(&launch).reason, EndReason::FailedSignal(9));
}

/// A container that goes on for four seconds without contact.
fn on_a_leash(ground: &DockerFixture) -> Launch {
    let contact = ground.path().join("contact");
    let noted = Contact { at_ms: clock::boot_ms(), boot_id: boot_id().unwrap() };
    fs::write(&contact, noted.encode()).unwrap();
    let mut launch = Launch { contact, ..ground.script("exec sleep 300") };
    (launch.what.leash, launch.what.handling.stop_grace) = (Some(Millis(4_000)), Millis(200));
    launch
}

/// The processes that keep the leashes of this ground, the oldest first.
fn keepers(ground: &DockerFixture) -> Vec<Process> {
    let dir = ground.path().join("leashes").display().to_string();
    let entries = fs::read_dir("/proc").unwrap().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let keeps =
        |pid: &i32| fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.contains(&dir));
    let mut found: Vec<Process> = pids.filter(keeps).filter_map(|pid| Process::of(pid).ok()).collect();
    found.sort_by_key(|process| (process.start_ticks, process.pid));
    found
}

#[test]
fn a_container_on_a_leash_ends_though_its_agent_is_gone_and_its_keeper_was_killed() {
    let ground = ground!();
    let leashed = on_a_leash(&ground);
    let mut agent = ground.start();
    agent.executor.start(leashed.clone());
    agent.wait_started(&leashed);
    wait_for("a keeper that stands by", || keepers(&ground).len() == 2);
    drop(agent);
    keepers(&ground)[0].open().unwrap().signal(9).unwrap();
    wait_for("the end of the leash", || !runs(&ground, &leashed));
}

#[test]
fn a_container_on_a_leash_ends_though_its_engine_hangs() {
    let ground = ground!();
    let socket = ground.path().join("docker.sock");
    symlink(ground.host.strip_prefix("unix://").unwrap(), &socket).unwrap();
    let config = Config { host: Some(socket.display().to_string()), ..ground.config() };
    let (sink, events) = sync_channel(16);
    let mut agent = crate::fixture::Agent { executor: crate::fixture::heard(config, sink), events };
    let leashed = on_a_leash(&ground);
    agent.executor.start(leashed.clone());
    agent.wait_started(&leashed);
    drop(agent);
    fs::remove_file(&socket).unwrap();
    // It takes connections and says nothing.
    let _silent = UnixListener::bind(&socket).unwrap();
    wait_for("the end of the leash", || !runs(&ground, &leashed));
}

#[test]
fn a_container_on_a_leash_ends_though_its_agent_is_gone() {
    let ground = ground!();
    let leashed = on_a_leash(&ground);
    let free = ground.script("exec sleep 300");
    let mut agent = ground.start();
    for launch in [&leashed, &free] {
        agent.executor.start(launch.clone());
        agent.wait_started(launch);
    }
    drop(agent);
    wait_for("the end of the leash", || !runs(&ground, &leashed));
    assert!(runs(&ground, &free));
    let mut later = ground.start();
    later.executor.recover(vec![leashed.clone()]);
    assert_eq!(later.wait_ended(&leashed).reason, EndReason::NodeLost);
}

#[test]
fn a_container_that_somebody_kills_ends_by_that_signal() {
    let ground = ground!();
    let mut agent = ground.start();
    let launch = ground.script("echo up; exec sleep 300");
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    kill(&ground, &launch);
    assert_eq!(agent.wait_ended(&launch).reason, EndReason::FailedSignal(9));
}

#[test]
fn a_container_that_somebody_removes_by_force_was_killed() {
    let ground = ground!();
    let mut agent = ground.start();
    let launch = ground.command(&["sleep", "300"]);
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    let (name, options) =
        (ground.container(&launch), RemoveContainerOptions { force: true, ..Default::default() });
    ground.engine(async |docker| docker.remove_container(&name, Some(options)).await).unwrap();
    assert_eq!(agent.wait_ended(&launch).reason, EndReason::FailedSignal(9));
    // The engine's log is gone with the container, and nothing else knows its content.
    assert_eq!(chunks(&launch, Stream::Stderr), [Chunk::Gap { bytes: UNKNOWN_GAP }]);
}

#[test]
fn a_whole_log_ends_without_a_gap_and_one_with_a_lost_tail_does_not() {
    let ground = ground!();
    let mut agent = ground.start();
    let launch = ground.script("echo whole");
    agent.end_of(&launch);
    assert_eq!(chunks(&launch, Stream::Stdout), [Chunk::Data { offset: 0, bytes: 6, written_ms: None }]);
    assert_eq!(chunks(&launch, Stream::Stderr), []);
    let ends = ExitRecord::read(&launch.dir.join(EXIT_FILE)).unwrap().unwrap().log_ends;
    assert_eq!(ends, LogEnds { stdout: Some(6), stderr: Some(0) });
    // The log is cut, as by a disk that did not take its tail.
    fs::write(launch.dir.join(LOG_DIR).join("stdout.0"), "wh").unwrap();
    let expected = [Chunk::Data { offset: 0, bytes: 2, written_ms: None }, Chunk::Gap { bytes: 4 }];
    assert_eq!(chunks(&launch, Stream::Stdout), expected);
}

#[test]
fn a_missing_image_is_a_start_failure_that_names_it() {
    let ground = ground!();
    let mut agent = ground.start();
    let mut launch = ground.script("true");
    launch.what.program = Program::Docker { image: "berth-no-such:1".to_owned(), command: Vec::new() };
    agent.executor.start(launch.clone());
    match agent.wait_ended(&launch).reason {
        EndReason::StartFailed(cause) => {
            assert!(cause.contains("berth-no-such:1") && cause.contains("cannot be pulled"), "{cause}");
        }
        other => panic!("{other}"),
    }
}

#[test]
fn a_container_goes_when_its_end_is_acknowledged_and_not_before() {
    let ground = ground!();
    let mut agent = ground.start();
    let launch = ground.script("echo kept");
    agent.end_of(&launch);
    assert_eq!(ground.containers(), [ground.container(&launch)]);
    agent.executor.remove(launch.attempt);
    wait_for("the removal", || ground.containers().is_empty());
    assert_eq!(stdout(&ground, &launch), "kept\n");
}

#[test]
fn a_container_of_no_known_attempt_is_removed_and_one_of_a_known_attempt_is_not() {
    let ground = ground!();
    let mut agent = ground.start();
    let launches = [(); 2].map(|()| ground.script("exec sleep 300"));
    for launch in &launches {
        agent.executor.start(launch.clone());
        agent.wait_started(launch);
    }
    drop(agent);
    let config = Config { sweep_every: Duration::from_millis(300), ..ground.config() };
    let (sink, _events) = sync_channel(16);
    let mut later = crate::fixture::heard(config, sink);
    let [known, forgotten] = &launches;
    later.recover(vec![known.clone()]);
    wait_for("the removal", || ground.containers() == [ground.container(known)]);
    assert!(runs(&ground, known), "{} is gone", ground.container(forgotten));
}

/// Starts a container as the agent with this journal and this registration would, and leaves it behind.
fn leave(ground: &DockerFixture, agent: &str, home: Option<Home>) -> String {
    let config = Config { agent: agent.to_owned(), ..ground.config() };
    let (sink, events) = sync_channel(16);
    let mut executor = crate::fixture::heard(config, sink);
    home.into_iter().for_each(|home| executor.welcomed(home));
    let launch = ground.command(&["sleep", "300"]);
    executor.start(launch.clone());
    let event = events.recv_timeout(crate::fixture::PATIENCE).unwrap();
    assert!(matches!(event, Event::Started { .. }), "{event:?}");
    format!("berth-{agent}-{}", launch.name)
}

#[test]
fn what_an_earlier_data_directory_of_the_node_left_behind_is_removed_and_nothing_else() {
    let ground = ground!();
    let home = |cluster, cluster_epoch, epoch| Home {
        cluster: ClusterId(cluster),
        cluster_epoch,
        epoch: NodeEpoch(epoch),
    };
    let agents =
        ["wiped", "later", "restored", "other", "never"].map(|word| format!("{}-{word}", ground.agent));
    let [wiped, later, restored, other, never] = &agents;
    let left_behind = leave(&ground, wiped, Some(home(1, 2, 7)));
    let others = [
        leave(&ground, later, Some(home(1, 2, 9))),
        leave(&ground, restored, Some(home(1, 3, 7))),
        leave(&ground, other, Some(home(2, 2, 7))),
        leave(&ground, never, None),
    ];
    let config = Config { sweep_every: Duration::from_millis(100), ..ground.config() };
    let (sink, _events) = sync_channel(16);
    let mut executor = crate::fixture::heard(config, sink);
    executor.recover(Vec::new());
    executor.welcomed(home(1, 2, 8));
    let exists = |name: &str| {
        let options = None::<InspectContainerOptions>;
        ground.engine(async |docker| docker.inspect_container(name, options).await).is_ok()
    };
    wait_for("the removal", || !exists(&left_behind));
    // Every container that was to be removed was listed as often as that one.
    let stay = others.iter().all(|name| exists(name));
    drop(executor);
    for name in &others {
        let options = RemoveContainerOptions { force: true, ..Default::default() };
        ground.engine(async |docker| docker.remove_container(name, Some(options)).await).unwrap();
    }
    assert!(stay, "one of them is gone: {others:?}");
}

#[test]
fn what_a_container_used_is_told_with_its_end() {
    let ground = ground!();
    let mut agent = ground.start();
    // The program works and holds memory until it is stopped, well after the first measurements.
    let launch =
        ground.script("trap 'exit 0' TERM; x=$(head -c 8000000 /dev/zero | tr '\\0' x); while :; do :; done");
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    std::thread::sleep(Duration::from_secs(4));
    agent.executor.stop(launch.attempt, Millis(10_000));
    let end = agent.wait_ended(&launch);
    assert!(end.cpu_ms >= 100 && end.memory_peak >= 4 << 20, "{end:?}");
}

#[test]
fn an_attempt_whose_directory_was_wiped_is_still_not_started_twice() {
    let ground = ground!();
    let mut agent = ground.start();
    let launch = ground.script("exit 0");
    agent.end_of(&launch);
    fs::remove_dir_all(&launch.dir).unwrap();
    fs::create_dir_all(&launch.dir).unwrap();
    let mut later = ground.start();
    later.executor.start(launch.clone());
    let end = later.wait_ended(&launch);
    assert_eq!(end.reason, EndReason::StartFailed("it was started once already".into()));
}

#[test]
fn a_log_goes_on_after_the_agent_was_away_and_has_each_line_once() {
    let ground = ground!();
    let mut agent = ground.start();
    let flag = ground.path().join("run");
    fs::create_dir(&flag).unwrap();
    let script = "i=0; while [ $i -lt 2000 ]; do i=$((i+1)); echo $i; \
                  [ $i = 1000 ] && while [ ! -e $RUN/go ]; do sleep 0.05; done; done; echo end >&2";
    let mut launch = ground.script(script);
    launch.what.run_dir = Some(flag.display().to_string());
    launch.what.env = vec![("RUN".to_owned(), flag.display().to_string())];
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    wait_for("the first half", || stdout(&ground, &launch).ends_with("1000\n"));
    drop(agent);
    fs::write(flag.join("go"), "").unwrap();
    wait_for("the end without an agent", || !runs(&ground, &launch));

    let mut later = ground.start();
    let found = later.executor.recover(vec![launch.clone()]);
    assert!(matches!(&found[..], [Found::Running { .. }]), "its log is read before it is over: {found:?}");
    assert_eq!(later.wait_ended(&launch).reason, EndReason::Succeeded);
    let expected: String = (1..=2000).map(|line| format!("{line}\n")).collect();
    assert_eq!(stdout(&ground, &launch), expected);
    assert_eq!(ground.log_of(&launch, Stream::Stderr), b"end\n");
}

#[test]
fn a_container_that_ended_while_nobody_watched_is_found_with_its_true_exit() {
    let ground = ground!();
    let mut agent = ground.start();
    let launches: Vec<Launch> = (0..3).map(|_| ground.command(&["sleep", "300"])).collect();
    for launch in &launches {
        agent.executor.start(launch.clone());
        agent.wait_started(launch);
    }
    drop(agent);
    kill(&ground, &launches[0]);
    wait_for("the kill", || !runs(&ground, &launches[0]));
    let mut later = ground.start();
    let found = later.executor.recover(launches.clone());
    assert!(found.iter().all(|one| matches!(one, Found::Running { .. })), "{found:?}");
    assert_eq!(later.wait_ended(&launches[0]).reason, EndReason::FailedSignal(9));
    for launch in &launches[1..] {
        later.executor.stop(launch.attempt, Millis(0));
        assert!(matches!(later.wait_ended(launch).reason, EndReason::FailedSignal(9 | 15)));
    }
}

/// `container.rec`, as an agent wrote it in another boot of the machine.
struct OfAnotherBoot {
    container: String,
}

impl Record for OfAnotherBoot {
    const KIND: &'static str = "container";

    fn fields(&self) -> Fields {
        let mut fields = Fields::default();
        fields.put("container", &self.container);
        fields.put("boot", "e7c6a1d2-0000-4000-8000-000000000000");
        fields.put("started", 1_700_000_000_000_u64);
        fields
    }

    fn from_fields(fields: &Fields) -> Result<Self, RecordError> {
        Ok(OfAnotherBoot { container: fields.need("container")? })
    }
}

#[test]
fn a_container_that_went_down_with_the_machine_was_lost_and_did_not_fail() {
    let ground = ground!();
    let mut agent = ground.start();
    let launch = ground.command(&["sleep", "300"]);
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    drop(agent);
    kill(&ground, &launch);
    wait_for("the kill", || !runs(&ground, &launch));
    let record = launch.dir.join("container.rec");
    let of_now = OfAnotherBoot::read(&record).unwrap().unwrap();
    of_now.write(&record).unwrap();

    let mut later = ground.start();
    match &later.executor.recover(vec![launch.clone()])[..] {
        [Found::Ended { end, .. }] => assert_eq!(end.reason, EndReason::NodeLost),
        other => panic!("{other:?}"),
    }
    assert_eq!(ground.containers(), [ground.container(&launch)]);
    later.executor.remove(launch.attempt);
    wait_for("the removal", || ground.containers().is_empty());
}

#[test]
fn a_task_is_confined_and_can_write_where_it_may() {
    let ground = ground!();
    let mut agent = ground.start();
    let run = ground.path().join("run");
    fs::create_dir(&run).unwrap();
    fs::set_permissions(&run, fs::Permissions::from_mode(0o755)).unwrap();
    let script = "id -u; touch $RUN/a task-file /tmp/t && echo written; touch /etc/x /x 2>/dev/null || echo read-only; \
                  grep -E 'NoNewPrivs|CapEff|CapBnd' /proc/self/status; ls /sys/class/net; cat /proc/1/comm; pwd; \
                  stat -c %a /tmp";
    let mut launch = ground.script(script);
    launch.what.run_dir = Some(run.display().to_string());
    launch.what.env = vec![("RUN".to_owned(), run.display().to_string())];
    assert_eq!(agent.end_of(&launch).reason, EndReason::Succeeded, "{}", stdout(&ground, &launch));
    let nothing = "0000000000000000";
    let expected = format!(
        "65534\nwritten\nread-only\nCapEff:\t{nothing}\nCapBnd:\t{nothing}\nNoNewPrivs:\t1\neth0\nlo\ndocker-init\n{}\n700\n",
        launch.dir.join("task/work").display()
    );
    assert_eq!(stdout(&ground, &launch), expected);
    assert!(run.join("a").exists() && launch.dir.join("task/work/task-file").exists());

    let (name, options) = (ground.container(&launch), None::<InspectContainerOptions>);
    let answer = ground.engine(async |docker| docker.inspect_container(&name, options).await).unwrap();
    let host = answer.host_config.unwrap();
    assert_eq!((host.memory, host.memory_swap), (Some(64 << 20), Some(64 << 20)));
    assert_eq!((host.pids_limit, host.cpu_shares), (Some(64), Some(102)));
    assert_eq!((host.auto_remove, host.privileged), (Some(false), Some(false)));
    let Program::Docker { image, .. } = &launch.what.program else { panic!("it is a container") };
    assert_eq!((host.readonly_rootfs, host.init), (Some(true), Some(true)));
    assert_eq!(host.network_mode.as_deref(), Some("berth"));
    assert_eq!(host.security_opt.unwrap(), ["no-new-privileges:true"]);
    assert_eq!(host.cap_drop.unwrap(), ["ALL"]);
    assert_eq!(host.restart_policy.unwrap().name, Some(RestartPolicyNameEnum::NO));
    let (log, sizes) = (host.log_config.unwrap(), LogSizes::default());
    assert_eq!(log.typ.as_deref(), Some("json-file"));
    let bounds = log.config.unwrap();
    assert_eq!(bounds["max-size"], sizes.segment_bytes.to_string());
    assert_eq!(bounds["max-file"], sizes.segments.to_string());
    let labels = answer.config.unwrap().labels.unwrap();
    let expected = [
        ("agent", ground.agent.as_str()),
        ("node", &ground.agent),
        ("attempt", "1"),
        ("name", &launch.name),
        ("image", image),
    ];
    for (key, value) in expected {
        assert_eq!(labels[&format!("berth.{key}")], value);
    }
}

#[test]
fn a_container_gets_the_network_that_its_spec_names_if_the_policy_allows_it() {
    let ground = ground!();
    let mut agent = ground.start();
    let mut launch = ground.script("ls /sys/class/net; ping -c 1 127.0.0.1 >/dev/null 2>&1; true");
    launch.what.handling.network = Some(Network::None);
    assert_eq!(agent.end_of(&launch).reason, EndReason::Succeeded);
    assert_eq!(stdout(&ground, &launch), "lo\n");
    let mut launch = ground.script("true");
    launch.what.handling.network = Some(Network::Host);
    agent.executor.start(launch.clone());
    let end = agent.wait_ended(&launch);
    assert!(end.reason.text().contains("host_network"), "{end:?}");
    assert_eq!(end.fault, Fault::Lacking, "another node may allow it");
}

/// A private registry of images, which ends with the test.
struct Registry(std::process::Child);

impl Registry {
    fn start(dir: &std::path::Path) -> (Registry, String) {
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let (config, users) = (dir.join("registry.yml"), dir.join("registry.users"));
        // The password is `secret`.
        fs::write(&users, "ann:$2b$04$iRYdDR2UshtKI53URvpJSekE4H3c.qq56swR4TQ8AsIRg0PcWV6Hy\n").unwrap();
        let text = format!(
            "version: 0.1\nstorage: {{ filesystem: {{ rootdirectory: {} }} }}\nhttp: {{ addr: \"{free}\" }}\n\
             auth: {{ htpasswd: {{ realm: test, path: {} }} }}\n",
            dir.join("registry").display(),
            users.display()
        );
        fs::write(&config, text).unwrap();
        let mut command = std::process::Command::new("docker-registry");
        command
            .arg("serve")
            .arg(config)
            .stdout(std::process::Stdio::null())
            .stderr(std::process::Stdio::null());
        let registry = Registry(command.spawn().unwrap());
        wait_for("the registry", || TcpStream::connect(free).is_ok());
        (registry, free.to_string())
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn an_image_that_the_node_does_not_have_is_pulled_once_for_all_that_wait() {
    let ground = ground!();
    let (_registry, address) = Registry::start(ground.path());
    let launch = ground.script("true");
    let Program::Docker { image, command } = launch.what.program.clone() else { panic!("it is a container") };
    let (repo, name) = (format!("{address}/berth/pulled"), format!("{address}/berth/pulled:1"));
    let remove = async |docker: &Docker| {
        let options = None::<RemoveImageOptions>;
        docker.remove_image(&name, options, None).await
    };
    ground.engine(async |docker| {
        let tag = TagImageOptions { repo: Some(repo.clone()), tag: Some("1".to_owned()) };
        docker.tag_image(&image, Some(tag)).await.unwrap();
        let login = DockerCredentials {
            username: Some("ann".into()),
            password: Some("secret".into()),
            ..Default::default()
        };
        let options = PushImageOptions { tag: Some("1".to_owned()), ..Default::default() };
        let pushed: Vec<_> = docker.push_image(&repo, Some(options), Some(login)).collect().await;
        assert!(pushed.iter().all(Result::is_ok), "{pushed:?}");
        remove(&docker).await.unwrap();
    });
    let (logins, (sink, events)) = (ground.path().join("logins.json"), sync_channel(16));
    let config = Config { logins: Some(logins.clone()), ..ground.config() };
    let mut agent = crate::fixture::Agent { executor: crate::fixture::heard(config, sink), events };
    let start = |executor: &mut DockerExecutor| {
        let mut launch = ground.script("true");
        launch.what.program = Program::Docker { image: name.clone(), command: command.clone() };
        executor.start(launch.clone());
        launch
    };
    let stranger = start(&mut agent.executor);
    let end = agent.wait_ended(&stranger);
    assert!(end.reason.text().contains("`registry_logins` have no login"), "{end:?}");
    // This is `ann:secret` in base 64.
    fs::write(&logins, format!(r#"{{"auths": {{"{address}": {{"auth": "YW5uOnNlY3JldA=="}}}}}}"#)).unwrap();
    let launches: Vec<Launch> = (0..4).map(|_| start(&mut agent.executor)).collect();
    let mut ended = 0;
    while ended < launches.len() {
        if let Event::Ended { end, .. } = agent.events.recv_timeout(Duration::from_secs(90)).unwrap() {
            assert_eq!(end.reason, EndReason::Succeeded);
            ended += 1;
        }
    }
    launches.iter().for_each(|launch| agent.executor.remove(launch.attempt));
    wait_for("the removal", || ground.containers().is_empty());
    drop(agent);
    // As if no task had used it for two hours.
    let notes: Vec<_> = fs::read_dir(ground.path().join("images")).unwrap().flatten().collect();
    assert_eq!(notes.len(), 1);
    let note = fs::File::options().write(true).open(notes[0].path()).unwrap();
    note.set_modified(SystemTime::now() - Duration::from_secs(7200)).unwrap();
    let (sink, _events) = sync_channel(16);
    let mut later =
        crate::fixture::heard(Config { sweep_every: Duration::from_millis(200), ..ground.config() }, sink);
    later.recover(Vec::new());
    let there = || ground.engine(async |docker| docker.inspect_image(&name).await).is_ok();
    wait_for("the end of the image", || !there());
}

#[test]
fn a_container_is_made_of_the_very_image_that_was_looked_at() {
    let ground = ground!();
    let mut agent = ground.start();
    let launch = ground.script("true");
    agent.end_of(&launch);
    let Program::Docker { image, .. } = &launch.what.program else { panic!("it is a container") };
    let id = ground.engine(async |docker| docker.inspect_image(image).await).unwrap().id.unwrap();
    let (name, options) = (ground.container(&launch), None::<InspectContainerOptions>);
    let answer = ground.engine(async |docker| docker.inspect_container(&name, options).await).unwrap();
    // The image that was asked for, and the one that the engine uses.
    assert_eq!((answer.config.unwrap().image.unwrap(), answer.image.unwrap()), (id.clone(), id));
}

#[test]
fn without_an_engine_it_is_unavailable_until_there_is_one() {
    let ground = ground!();
    let socket = ground.path().join("docker.sock");
    let config = Config { host: Some(format!("unix://{}", socket.display())), ..ground.config() };
    let (sink, events) = sync_channel(16);
    let mut executor = crate::fixture::heard(config, sink);
    match executor.health() {
        Health::Unavailable { reason } => {
            assert!(
                reason.contains(&socket.display().to_string()) && reason.contains("systemctl"),
                "{reason}"
            );
        }
        other @ Health::Ready { .. } => panic!("{other:?}"),
    }
    let launch = ground.script("true");
    executor.start(launch.clone());
    match events.recv_timeout(Duration::from_secs(10)).unwrap() {
        Event::Ended { end, .. } => assert!(matches!(end.reason, EndReason::StartFailed(_)), "{end:?}"),
        other @ Event::Started { .. } => panic!("{other:?}"),
    }
    let ready = |executor: &DockerExecutor| matches!(executor.health(), Health::Ready { .. });
    symlink(ground.host.strip_prefix("unix://").unwrap(), &socket).unwrap();
    wait_for("the engine", || ready(&executor));
    fs::remove_file(&socket).unwrap();
    wait_for("the loss of the engine", || !ready(&executor));
}

#[test]
fn a_running_task_outlasts_a_time_without_engine_at_the_agents_start() {
    let ground = ground!();
    let mut agent = ground.start();
    let launch = ground.script("trap 'exit 3' TERM; echo up; while :; do sleep 0.1; done");
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    wait_for("the trap", || stdout(&ground, &launch).contains("up"));
    drop(agent);
    let socket = ground.path().join("docker.sock");
    let config = Config { host: Some(socket.display().to_string()), ..ground.config() };
    let (sink, events) = sync_channel(16);
    let mut later = crate::fixture::heard(config, sink);
    let found = later.recover(vec![launch.clone()]);
    assert!(matches!(&found[..], [Found::Running { .. }]), "{found:?}");
    symlink(ground.host.strip_prefix("unix://").unwrap(), &socket).unwrap();
    later.stop(launch.attempt, Millis(60_000));
    match events.recv_timeout(crate::fixture::PATIENCE).unwrap() {
        Event::Ended { end, .. } => assert_eq!(end.reason, EndReason::FailedExit(3)),
        other @ Event::Started { .. } => panic!("{other:?}"),
    }
}

#[test]
fn a_volume_keeps_what_containers_of_several_users_leave_in_it() {
    let ground = ground!();
    let mut agent = ground.start();
    for (user, expected) in [(1_900_000_001, ""), (1_900_000_002, "1900000001\n")] {
        let text = "cat /srv/data/users 2>/dev/null; set -e; umask 077; id -u >> /srv/data/users; test -O /srv/data/users";
        let mut launch = ground.script(text);
        launch.what.user = Some(user);
        launch.what.volumes =
            vec![Volume { dir: "acme.data.1".to_owned(), path: "/srv/data".to_owned(), read_only: false }];
        let end = agent.end_of(&launch);
        assert_eq!(
            end.reason,
            EndReason::Succeeded,
            "{}",
            String::from_utf8_lossy(&ground.log_of(&launch, Stream::Stderr))
        );
        assert_eq!(stdout(&ground, &launch), expected);
    }
    let left: Vec<_> = fs::read_dir(ground.path().join("places")).unwrap().flatten().collect();
    assert!(left.is_empty(), "{left:?}");
    assert!(ground.path().join("volumes/acme.data.1/users").exists());
}

#[test]
fn what_a_container_leaves_in_a_directory_of_the_node_belongs_to_the_next_one_of_its_tenant() {
    let ground = ground!();
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).unwrap();
    let policy = Policy { writable_paths: vec![dir.path().to_owned()], ..Policy::default() };
    let (sink, events) = sync_channel(16);
    let executor = crate::fixture::heard(Config { policy, ..ground.config() }, sink);
    let mut agent = crate::fixture::Agent { executor, events };
    let file = dir.path().join("users");
    for (user, expected) in [(1_900_000_001, "1900000001\n"), (1_900_000_002, "1900000001\n1900000002\n")] {
        let text = format!("umask 077; id -u >> {0} && cat {0}", file.display());
        let mut launch = ground.script(&text);
        (launch.what.user, launch.what.tenant_user) = (Some(user), Some(2_113_929_217));
        assert_eq!(agent.end_of(&launch).reason, EndReason::Succeeded);
        assert_eq!(stdout(&ground, &launch), expected);
    }
    assert_eq!(fs::metadata(&file).unwrap().uid(), 2_113_929_217);
}

#[test]
fn a_published_port_leads_to_the_container_also_for_the_next_agent() {
    let ground = ground!();
    let mut agent = ground.start();
    let mut launch =
        ground.script("echo $BERTH_PORT_WEB; touch /run/ready; exec nc -ll -p 8080 -e echo hello");
    launch.what.container = Container {
        tmpfs: vec!["/run".to_owned()],
        ports: vec![Port { name: "web".to_owned(), container: 8080, node: None, udp: false }],
        ..Container::default()
    };
    agent.executor.start(launch.clone());
    let Event::Started { ports, .. } = agent.events.recv_timeout(crate::fixture::PATIENCE).unwrap() else {
        panic!("{}", String::from_utf8_lossy(&ground.log_of(&launch, Stream::Stderr)));
    };
    assert_eq!(ports[0].name, "web");
    let answer = || {
        let mut text = String::new();
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, ports[0].port));
        stream.and_then(|mut stream| stream.read_to_string(&mut text)).is_ok_and(|_| text == "hello\n")
    };
    wait_for("an answer of the container", answer);
    let told = format!("{}\n", ports[0].port);
    wait_for("the port in the log of the container", || stdout(&ground, &launch) == told);
    drop(agent);
    let mut next = ground.start();
    match &next.executor.recover(vec![launch.clone()])[..] {
        [Found::Running { ports: found, .. }] => assert_eq!(*found, ports),
        other => panic!("{other:?}"),
    }
    next.executor.stop(launch.attempt, Millis(0));
    next.wait_ended(&launch);
}

#[test]
fn a_host_that_is_no_local_socket_is_refused() {
    let (sink, _events) = sync_channel(1);
    let config = Config {
        secrets: berth_executors::secrets::Secrets::new("/nowhere".into(), None),
        host: Some("tcp://10.0.0.1:2375".to_owned()),
        agent: "test".to_owned(),
        node: "n".to_owned(),
        log: LogSizes::default(),
        sweep_every: SWEEP_EVERY,
        leashes: None,
        logins: None,
        images: ImageConfig { dir: None, keep: Duration::MAX, bytes_max: u64::MAX },
        policy: Policy::default(),
        devices: Devices::default(),
        volumes: VolumeConfig {
            shim_program: "/nowhere".into(),
            dir: "/nowhere".into(),
            places: "/nowhere".into(),
        },
        uploads: "/nowhere".into(),
    };
    match crate::fixture::heard(config, sink).health() {
        Health::Unavailable { reason } => assert!(reason.contains("tcp://10.0.0.1:2375"), "{reason}"),
        other @ Health::Ready { .. } => panic!("{other:?}"),
    }
}

#[test]
fn a_visitor_runs_a_program_in_the_container_and_sees_what_it_uses() {
    let ground = ground!();
    let mut agent = ground.start();
    let launch = ground.script("echo here > note; exec sleep 300");
    agent.executor.start(launch.clone());
    assert!(matches!(agent.events.recv_timeout(crate::fixture::PATIENCE).unwrap(), Event::Started { .. }));
    let visits = agent.executor.visits().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let place = Place { name: &launch.name, dir: &launch.dir };
    let frames = runtime.block_on(async {
        let ((typed, input), (output, mut told)) =
            (tokio::sync::mpsc::channel(4), tokio::sync::mpsc::channel(64));
        let command = ["sh", "-c", "cat note -; echo oops >&2; exit 7"].map(str::to_owned).into();
        let order = ExecSpec { command, environment: Vec::new(), terminal: None };
        let visit = visits.exec(place, order, Talk { input, output });
        typed.send(Frame::Input(b"typed\n".to_vec())).await.unwrap();
        typed.send(Frame::EndOfInput).await.unwrap();
        let mut frames = Vec::new();
        let reading = async {
            while let Some(frame) = told.recv().await {
                frames.push(frame);
            }
        };
        tokio::join!(visit, reading);
        frames
    });
    let written = |wanted: Stream| -> Vec<u8> {
        let written = frames.iter().filter_map(|frame| match frame {
            Frame::Output(stream, bytes) if *stream == wanted => Some(bytes.as_slice()),
            _ => None,
        });
        written.flatten().copied().collect()
    };
    assert_eq!(frames.first(), Some(&Frame::Begun));
    assert_eq!(String::from_utf8_lossy(&written(Stream::Stdout)), "here\ntyped\n");
    assert_eq!(written(Stream::Stderr), b"oops\n");
    assert_eq!(frames.last(), Some(&Frame::Ended(7)));
    let used = runtime.block_on(visits.usage(place)).unwrap();
    assert!(used.usage.memory > 0 && used.usage.pids > 0, "{used:?}");
    runtime.block_on(async {
        let ((_typed, input), (output, mut told)) =
            (tokio::sync::mpsc::channel(4), tokio::sync::mpsc::channel(64));
        let command = ["sh", "-c", "sleep 1000 | cat; true"].map(str::to_owned).into();
        let order = ExecSpec { command, environment: Vec::new(), terminal: None };
        let leaving = async {
            assert_eq!(told.recv().await, Some(Frame::Begun));
            drop(told);
        };
        tokio::join!(visits.exec(place, order, Talk { input, output }), leaving);
        while visits.usage(place).await.unwrap().usage.pids > used.usage.pids {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    agent.executor.stop(launch.attempt, Millis(0));
    agent.wait_ended(&launch);
}
