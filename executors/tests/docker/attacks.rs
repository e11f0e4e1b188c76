//! Tests that try to escape from a container.
//!
//! The Docker engine prepares a container as root, so a hostile image tries to make it act on host paths.
//! `fixture.start()` returns a stand-in for the agent. `agent.rejection(launch)` expects a task not to start,
//! and returns the cause. `ENV A=b` is a placeholder for images that need no Dockerfile instruction.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, symlink};
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;

use berth_executors::docker::{Config, engine_dirs};
use berth_executors::executor::{Executor, Health, Launch, Program};
use berth_executors::policy::{Grant, Tenants};
use berth_executors::policy::{Policy, PortRange};
use berth_executors::secrets::Secrets;
use berth_shim::log::Stream;
use berth_test_support::Capability;
use berth_types::assignment::{FileSource, LaunchFile, Part, Volume};
use berth_types::job_spec::Port;
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Millis;

use crate::attack_scripts;
use crate::faults::stdout;
use crate::fixture::{Agent, DockerFixture, connect, wait_for};
use crate::images::Logins;

/// The UID of the first of two test runs.
const A: u32 = 1_900_000_021;
const B: u32 = 1_900_000_022;

fn privileged_fixture() -> Option<DockerFixture> {
    let fixture = DockerFixture::new()?;
    Capability::Sandboxes.require().then_some(fixture)
}

fn with_policy(fixture: &DockerFixture, policy: Policy) -> Agent {
    Agent::new(Config { policy, ..fixture.config() })
}

fn script(fixture: &DockerFixture, user: u32, text: &str) -> Launch {
    let mut launch = fixture.script(text);
    launch.params.user = Some(user);
    launch
}

/// Runs a task, asserts that it succeeds, and returns its stdout.
fn run(fixture: &DockerFixture, agent: &mut Agent, launch: &Launch) -> String {
    assert_eq!(agent.run_to_completion(launch).reason, EndReason::Succeeded, "{}", stdout(fixture, launch));
    stdout(fixture, launch)
}

fn on_host(fixture: &DockerFixture, script: &str) {
    let output = Command::new("sh").args(["-ec", script]).env("DOCKER_HOST", &fixture.host).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// A BusyBox image for one test.
struct Image<'a> {
    fixture: &'a DockerFixture,
    name: String,
}

impl Image<'_> {
    /// Builds an image. `script` modifies the image's files, and `line` is a Dockerfile instruction to apply.
    fn new<'a>(fixture: &'a DockerFixture, script: &str, line: &str) -> Image<'a> {
        let root = tempfile::tempdir().unwrap();
        let name = format!("berth-test:of{}", root.path().file_name().unwrap().display());
        let setup = format!(
            "cd {}; chmod 755 .; mkdir bin etc; cp $(which busybox) bin/sh; {script}",
            root.path().display()
        );
        on_host(fixture, &format!("{setup}; tar -c . | docker import -c '{line}' - {name}"));
        Image { fixture, name }
    }

    fn script(&self, text: &str) -> Launch {
        let mut launch = script(self.fixture, A, "");
        let command = ["/bin/sh", "-c", text].map(str::to_owned).into();
        launch.params.program = Program::Container { image: self.name.clone(), command };
        launch
    }
}

impl Drop for Image<'_> {
    fn drop(&mut self) {
        on_host(self.fixture, &format!("docker rmi --force {} || true", self.name));
    }
}

#[test]
fn working_directory_is_entered_as_the_tasks_user() {
    let Some(fixture) = privileged_fixture() else { return };
    let home = tempfile::tempdir_in("/var/tmp").unwrap();
    let share = home.path().display();

    // Only root can reach this directory. A task that cannot enter its working directory exits with 126.
    let inner = format!("{}/closed/open", home.path().display());
    on_host(&fixture, &format!("mkdir -p {inner}; chmod 700 {share}/closed; chmod 777 {share}"));
    let mut agent = with_policy(
        &fixture,
        Policy { writable_paths: vec![home.path().to_owned().into()], ..fixture.policy() },
    );
    for (files, line) in [
        ("true".to_owned(), format!("WORKDIR {inner}")),
        (format!("ln -s {inner}/new link"), "WORKDIR /link".to_owned()),
    ] {
        let image = Image::new(&fixture, &files, &line);
        let launch = image.script("true");
        assert_eq!(agent.run_to_completion(&launch).reason, EndReason::FailedExit(126), "{line}");
        let stderr = String::from_utf8(fixture.read_log(&launch, Stream::Stderr)).unwrap();
        assert!(stderr.contains("permission denied"), "{line}: {stderr}");
    }
    assert_eq!(fs::read_dir(inner).unwrap().count(), 0);

    // A missing working directory is created, and belongs to the task's user (`test -O`).
    for dir in [format!("{share}/new/dir"), "/not/in/image".to_owned()] {
        let mut launch = script(&fixture, A, "test -O . && pwd");
        launch.params.container.work_dir = Some(dir.clone());
        assert_eq!(run(&fixture, &mut agent, &launch), format!("{dir}\n"));
    }
}

#[test]
fn image_cannot_make_engine_create_files_in_host_directory() {
    let Some(fixture) = privileged_fixture() else { return };
    let home = tempfile::tempdir_in("/var/tmp").unwrap();
    let share = home.path().display();
    let mut agent = with_policy(
        &fixture,
        Policy { writable_paths: vec![home.path().to_owned().into()], ..fixture.policy() },
    );
    for (files, line) in [
        ("true".to_owned(), format!("VOLUME {share}/new")),
        (format!("ln -s {share} link"), "VOLUME /link/a/b/c/".to_owned()),
        (format!("ln -s {share}/new tmp"), "ENV A=b".to_owned()),
        (format!("mkdir app; ln -s {share} app/conf"), "WORKDIR /app".to_owned()),
        // The engine's `stat` shows only the harmless end of this chain, which the mount then hides.
        (
            format!("mkdir -p .{share}; ln -s /harmless .{share}/hop; ln -s {share}/hop link"),
            "VOLUME /link/a/b/c".to_owned(),
        ),
    ] {
        let image = Image::new(&fixture, &files, &line);
        let mut launch = image.script("true");
        let source = FileSource::Text(String::new());
        launch.params.files =
            vec![LaunchFile { path: "conf/a/b/file".to_owned(), executable: false, source }];
        let cause = agent.rejection(&launch);
        assert!(cause.contains("leads into the mount"), "{files}; {line}: {cause}");
    }
    assert_eq!(fs::read_dir(home.path()).unwrap().count(), 0);

    // A symlink that stays within the image is allowed.
    let image = Image::new(&fixture, "mkdir run var; ln -s ../run var/run", "VOLUME /var/run/app");
    run(&fixture, &mut agent, &image.script("test -d /run/app"));
}

#[test]
fn rejects_fifo_that_would_hang_engine() {
    let Some(fixture) = privileged_fixture() else { return };
    let mut agent = fixture.start();
    for files in [
        "mkfifo etc/group",
        "mkfifo etc/passwd",
        "mkfifo pipe; ln -s /pipe etc/group",
        "mkfifo etc/nsswitch.conf",
        "truncate -s 5M etc/group",
    ] {
        let image = Image::new(&fixture, files, "ENV A=b");
        assert!(agent.rejection(&image.script("true")).contains("is not a regular file"), "{files}");
    }
    // An earlier task can leave a FIFO in a volume, which would hide the image's regular file.
    let image = Image::new(&fixture, "mkdir data; touch data/group; ln -s /data/group etc/group", "ENV A=b");
    for path in ["/data", "/etc"] {
        let mut launch = image.script("true");
        launch.params.volumes = vec![Volume {
            dir: "acme.data.1".to_owned(),
            path: path.to_owned(),
            read_only: false,
            exists: false,
        }];
        assert!(agent.rejection(&launch).contains("leads into the mount"), "{path}");
    }
}

#[test]
fn unpacked_archive_cannot_choose_what_the_engine_mounts() {
    let Some(fixture) = privileged_fixture() else { return };
    let mut agent = fixture.start();
    let file = |path: &str, source| LaunchFile { path: path.to_owned(), executable: false, source };

    // The archive is the first file. Its symlink has the name under which the agent stores the second.
    let unpacking_at = |path: &str, mut launch: Launch| {
        let archive = file(path, FileSource::Output { directory: false, unpack: true });
        launch.params.files = vec![archive, file("/opt/text", FileSource::Text("text".to_owned()))];

        let inputs = launch.dir.join(berth_shim::INPUTS_DIR);
        fs::create_dir_all(&inputs).unwrap();
        let pack = "ln -s / 1; tar -cf 0 1; rm 1";
        assert!(Command::new("sh").args(["-ec", pack]).current_dir(inputs).status().unwrap().success());
        launch
    };

    let harmless = unpacking_at("/src", script(&fixture, A, "readlink /src/1"));
    assert_eq!(run(&fixture, &mut agent, &harmless).trim(), "/");

    let over_other_files = unpacking_at(".berth-files", script(&fixture, A, "true"));
    assert!(agent.rejection(&over_other_files).contains("is reserved for the system"));

    let image = Image::new(&fixture, "true", "VOLUME /src/1/volume");
    assert!(agent.rejection(&unpacking_at("/src", image.script("true"))).contains("leads into the mount"));
}

#[test]
fn static_port_is_denied_by_default() {
    let Some(fixture) = privileged_fixture() else { return };
    let mut launch = script(&fixture, A, "true");
    launch.params.container.ports =
        vec![Port { name: "ssh".to_owned(), container: 80, node: Some(22), udp: false }];
    assert!(fixture.start().rejection(&launch).contains("`static_ports`"));
}

#[test]
fn container_cannot_modify_host() {
    let Some(fixture) = privileged_fixture() else { return };
    // The last command is harmless and must succeed, which proves that the script detects successes.
    let launch =
        script(&fixture, A, &attack_scripts::host_attacks(&["arping -c 1 -I eth0 -U 192.0.2.1", "true"]));
    assert_eq!(run(&fixture, &mut fixture.start(), &launch), "true\n");
}

#[test]
fn container_cannot_access_another_run() {
    let Some(fixture) = privileged_fixture() else { return };
    let mut agent = fixture.start();

    // The victim serves a secret over HTTP, and prints its own address first.
    let serve = "cd $HOME; mkdir site; echo secret > site/index.html; httpd -p 8080 -h site; hostname -i; wget -qO- $(hostname -i):8080";
    let victim = script(&fixture, A, &format!("set -e; {serve}; {}", attack_scripts::VICTIM));
    agent.executor.start(victim.clone());
    agent.wait_started(&victim);
    wait_for("the secret", || stdout(&fixture, &victim).ends_with("up\n"));

    let address = stdout(&fixture, &victim).lines().next().unwrap().to_owned();
    let attacker = format!("timeout 3 wget -qO- {address}:8080; {}", attack_scripts::attacker(&victim));
    let text = run(&fixture, &mut agent, &script(&fixture, B, &attacker));
    assert!(!text.contains("secret") && !text.contains("container.rec"), "{text}");

    agent.executor.stop(victim.attempt, Millis(10_000));
    assert_eq!(agent.wait_ended(&victim).reason, EndReason::FailedSignal(15));
}

#[test]
fn container_reaches_public_but_not_host_local_addresses() {
    let Some(fixture) = privileged_fixture() else { return };

    // Give the host a non-private and a link-local address. Only the first may be reachable.
    let addresses = "203.0.113.77 169.254.77.77";
    let change =
        |how| on_host(&fixture, &format!("for one in {addresses}; do ip addr {how} $one/32 dev lo; done"));

    let listener = TcpListener::bind("0.0.0.0:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || listener.incoming().for_each(drop));

    let text = format!(
        "for one in {addresses} 127.0.0.1; do nc -w 3 $one {port} < /dev/null && echo $one; done; true"
    );
    change("replace");
    let launch = script(&fixture, A, &text);
    fixture.start().run_to_completion(&launch);
    change("del");
    assert_eq!(stdout(&fixture, &launch), "203.0.113.77\n");
}

#[test]
fn image_cannot_choose_its_user() {
    let Some(fixture) = privileged_fixture() else { return };
    let image = Image::new(&fixture, "echo app:x:0:0::/:/bin/sh > etc/passwd", "USER app");
    let message = run(&fixture, &mut fixture.start(), &image.script("id"));
    assert!(message.starts_with(&format!("uid={A}(berth) gid={A}")), "{message}");
}

#[test]
fn custom_user_shares_run_directory_only_through_its_group() {
    let Some(fixture) = privileged_fixture() else { return };
    let mut agent = with_policy(&fixture, Policy { users: vec![4711.into()], ..fixture.policy() });
    let dir = fixture.path().join("runs/one");
    let mut launch = script(&fixture, A, &format!("touch {}/file && id -u", dir.display()));
    (launch.params.run_dir, launch.params.security.user) = (Some(dir.display().to_string()), Some(4711));
    assert_eq!(run(&fixture, &mut agent, &launch), "4711\n");
    let found = fs::metadata(&dir).unwrap();
    assert_eq!((found.uid(), found.gid(), found.mode() & 0o777), (A, A, 0o770));
}

#[test]
fn container_reads_policy_host_paths() {
    let Some(fixture) = privileged_fixture() else { return };
    let scripts = tempfile::tempdir().unwrap();
    on_host(&fixture, &format!("cd {}; chmod 777 .; echo hello > word", scripts.path().display()));
    // The second path would hide the image's binaries, and the third holds the agent's data.
    let host_paths =
        [scripts.path(), "/bin".as_ref(), fixture.path()].map(|path| path.to_owned().into()).into();
    fs::write(fixture.path().join("journal"), "secret").unwrap();
    let mut agent = with_policy(&fixture, Policy { host_paths, ..fixture.policy() });
    let scripts = scripts.path().display();
    let data = fixture.path().display();
    let text = format!("cat {scripts}/word && ! touch {scripts}/new && ! test -e {data}/journal");
    assert_eq!(run(&fixture, &mut agent, &script(&fixture, A, &text)), "hello\n");
}

#[test]
fn invalid_spec_is_not_a_node_failure() {
    let Some(fixture) = privileged_fixture() else { return };
    let occupied = TcpListener::bind("0.0.0.0:0").unwrap();
    let node = Some(occupied.local_addr().unwrap().port());
    let mut launches = [(); 3].map(|()| script(&fixture, A, "true"));
    launches[0].params.container.work_dir = Some("/bin/busybox".to_owned());
    launches[1].params.container.work_dir = Some("/bin/busybox/below".to_owned());
    launches[2].params.container.ports =
        vec![Port { name: "http".to_owned(), container: 80, node, udp: false }];
    let mut agent = with_policy(
        &fixture,
        Policy {
            static_ports: vec![Grant { value: PortRange(1..=u16::MAX), tenants: Tenants::all() }],
            ..fixture.policy()
        },
    );
    for (launch, expected) in
        launches.iter().zip(["not a directory", "not a directory", "is already in use on the node"])
    {
        let cause = agent.rejection(launch);
        assert!(cause.contains(expected), "{cause}");
    }
}

#[test]
fn dead_engine_is_neither_node_nor_task_failure() {
    let Some(fixture) = privileged_fixture() else { return };

    // Reach the engine through a symlink, whose removal looks like the engine's death.
    let socket = fixture.path().join("docker.sock");
    symlink(fixture.host.strip_prefix("unix://").unwrap(), &socket).unwrap();
    let host = Some(socket.display().to_string());
    let (sink, events) = sync_channel(16);
    let mut agent = Agent { executor: connect(Config { host, ..fixture.config() }, sink), events };
    fs::remove_file(&socket).unwrap();
    wait_for("the executor to become unavailable", || {
        matches!(agent.executor.health(), Health::Unavailable { .. })
    });
    let launch = script(&fixture, A, "true");
    agent.executor.start(launch.clone());
    assert_eq!(agent.wait_ended(&launch).fault, FailureSource::Restart);
}

#[test]
fn secret_file_in_working_directory_is_read_only() {
    let Some(fixture) = privileged_fixture() else { return };
    let dir = fixture.path().join("secrets");
    fs::create_dir(&dir).unwrap();
    let secrets = Secrets::new(dir.clone(), Some(Arc::new(Logins)));
    let mut agent = Agent::new(Config { secrets, ..fixture.config() });

    let mut launch = script(&fixture, A, "chmod u+w pw; echo more | tee -a pw > /dev/null; cat pw; echo");
    launch.params.container.work_dir = Some("/app".to_owned());
    let source = FileSource::SecretText(vec![Part::Secret("right".into())]);
    launch.params.files = vec![LaunchFile { path: "pw".to_owned(), executable: false, source }];

    let output = run(&fixture, &mut agent, &launch);
    on_host(&fixture, &format!("umount --lazy {} || true", dir.display()));
    assert!(!output.trim().is_empty() && !output.contains("more"), "{output}");
}

#[test]
fn secret_variable_reaches_the_task_but_not_the_engine() {
    let Some(fixture) = privileged_fixture() else { return };
    let dir = fixture.path().join("secrets");
    fs::create_dir(&dir).unwrap();
    let secrets = Secrets::new(dir.clone(), Some(Arc::new(Logins)));
    let mut agent = Agent::new(Config { secrets, ..fixture.config() });
    // The init's own environment is the one in the container's configuration.
    let mut launch = script(&fixture, A, "echo \"task $PW\"; tr '\\0' '\\n' < /proc/1/environ | grep ^PW=");
    launch.params.secret_env =
        vec![("PW".to_owned(), vec![Part::Text("is ".into()), Part::Secret("right".into())])];
    let output = run(&fixture, &mut agent, &launch);
    on_host(&fixture, &format!("umount --lazy {} || true", dir.display()));
    let lines: Vec<&str> = output.lines().collect();
    assert!(matches!(lines[..], [task, "PW="] if task.len() > "task is ".len()), "{output}");
}

#[test]
fn log_of_the_engine_has_no_output_of_a_task_with_secrets() {
    let Some(fixture) = privileged_fixture() else { return };
    let dir = fixture.path().join("secrets");
    fs::create_dir(&dir).unwrap();
    let secrets = Secrets::new(dir.clone(), Some(Arc::new(Logins)));
    let mut agent = Agent::new(Config { secrets, ..fixture.config() });

    let text = "echo \"out $PW\"; echo \"err $PW\" >&2; echo \"init $PW\" > /proc/1/fd/1; seq 100000; printf end; \
                while :; do echo >&2; done &";
    let mut launch = script(&fixture, A, text);
    launch.params.secret_env = vec![("PW".to_owned(), vec![Part::Secret("right".into())])];
    let output = run(&fixture, &mut agent, &launch);
    let check = format!(
        "log=$(docker inspect --format '{{{{.LogPath}}}}' {}); test -s $log && ! grep -E 'out |err |init ' $log",
        fixture.container(&launch)
    );
    on_host(&fixture, &format!("umount --lazy {} || true; {check}", dir.display()));

    let numbers: Vec<String> = (1..=100_000).map(|number| number.to_string()).collect();
    assert!(output.starts_with("out *") && output.contains("*\ninit *"), "{}", &output[..100]);
    assert!(output.ends_with(&format!("*\n{}\nend", numbers.join("\n"))));
    assert!(fixture.read_log(&launch, Stream::Stderr).starts_with(b"err *"));
}

#[test]
fn containers_cannot_take_all_pids_of_the_host() {
    let Some(fixture) = privileged_fixture() else { return };
    let mut agent = fixture.start();
    let mut launch = script(&fixture, A, "exec sleep 300");
    launch.params.limits.pids = u64::from(u32::MAX);
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    // The container's cgroup has a limit, and so does its parent.
    let check = r#"
        dir=/sys/fs/cgroup/pids$(sed -n 's/^[0-9]*:pids://p' /proc/$pid/cgroup)
        test -d /sys/fs/cgroup/pids || dir=/sys/fs/cgroup$(sed -n 's/^0:://p' /proc/$pid/cgroup)
        test $(cat $dir/pids.max) -lt $(cat $dir/../pids.max)
        test $(cat $dir/../pids.max) -lt $(($(cat /proc/sys/kernel/pid_max) / 2))"#;
    let pid = format!("pid=$(docker inspect --format '{{{{.State.Pid}}}}' {})", fixture.container(&launch));
    on_host(&fixture, &format!("{pid}{check}"));
}

#[test]
fn writable_layer_and_image_volumes_are_recorded_for_the_disk_quota() {
    let Some(fixture) = privileged_fixture() else { return };
    let image = Image::new(&fixture, "mkdir -m 777 data open", "VOLUME /data");
    let launch = image.script("echo > /data/in-volume; echo > /open/in-layer");
    run(&fixture, &mut fixture.start(), &launch);
    let dirs = engine_dirs(&launch.dir);
    assert_eq!(dirs.len(), 2, "{dirs:?}");
    assert!(dirs[0].join("in-volume").exists() && dirs[1].join("open/in-layer").exists(), "{dirs:?}");
}
