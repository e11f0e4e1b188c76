//! Tests that volumes, secrets, ports and the rest work in a container as in any task.
//!
//! `host.script(image, text)` describes a container that runs a shell script, and `agent.output` runs it,
//! expects success and returns its stdout. `registry.push(tag, config, layers)` adds an image. The image
//! `base` has a shell and the users `root` and `app` (UID 1000).

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::thread;

use berth_executors::executor::{Executor, Launch, Program, Recovered};
use berth_executors::policy::{Switch, Tenants};
use berth_shim::record::{RUN_FILE, Record, RunRecord};
use berth_types::assignment::{FileSource, LaunchFile, Part, Volume};
use berth_types::job_spec::Port;
use berth_types::model::ContainerRuntime;
use berth_types::reason::EndReason;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Host, Layer, wait_for};

pub(super) fn with_volume(mut launch: Launch, path: &str) -> Launch {
    launch.params.volumes.push(Volume {
        dir: "data".to_owned(),
        path: path.to_owned(),
        read_only: false,
        exists: false,
    });
    launch
}

pub(super) fn without_image(mut launch: Launch) -> Launch {
    if let Program::Container { command, .. } = launch.params.program {
        launch.params.program = Program::Exec { command };
    }
    launch
}

/// A tenant that is granted the Docker engine gets it. Others get the sandbox, unless the task needs a
/// capability that the sandbox does not offer.
#[test]
fn runtime_is_chosen_in_order() {
    let Some(mut host) = Host::new() else { return };
    host.policy.docker_engine = Switch { tenants: Tenants::named(&["trusted"]) };
    let agent = host.start();

    for (tenant, capability, expected) in [
        ("trusted", "CHOWN", ContainerRuntime::Engine),
        ("other", "CHOWN", ContainerRuntime::Sandbox),
        ("other", "NET_RAW", ContainerRuntime::RestrictedEngine),
    ] {
        let mut launch = host.docker.script("true");
        launch.params.labels.tenant = tenant.to_owned();
        launch.params.security.capabilities.push(capability.to_owned());
        assert_eq!(agent.pull(&launch).unwrap().runtime, expected);
    }
}

#[test]
fn every_kind_of_task_can_use_the_same_volume() {
    let Some(host) = Host::new() else { return };
    host.registry.push("app", r#"{"User": "app"}"#, &[Layer::base().file("data/seed", "seed\n")]);
    let mut agent = host.start();
    let mut run = |launch| agent.output(&with_volume(launch, "/data"));

    // The new volume starts with the image's files. A private file then stays usable for a task without an
    // image, for root, and for `app` even after root has given it to another user.
    run(host.script("app", "cp /data/seed /data/log; chmod 600 /data/log"));
    run(without_image(host.script("", "echo exec >> /data/log")));
    assert_eq!(run(host.script("base", "stat -c %u /data/log; chown -R 999:999 /data")), "1000\n");
    assert_eq!(run(host.script("base", "stat -c %u /data/log")), "999\n");
    assert_eq!(run(host.script("app", "cat /data/log")), "seed\nexec\n");
}

#[test]
fn everything_works_after_a_change_of_user() {
    let Some(host) = Host::new() else { return };
    let dir = host.path("runs/one").display().to_string();
    let in_run = |script: &str| {
        let mut launch = host.script("base", &format!("cd {dir}; {script}"));
        launch.params.run_dir = Some(dir.clone());
        launch
    };
    let mut agent = host.start();
    agent.output(&without_image(in_run("echo input > in")));

    let mut launch = in_run(
        "echo a=1 > $BERTH_OUTPUT; echo > /proc/1/fd/1
         su app -c 'set -e; cat in /etc/login > out; touch /tmp/a /dev/shm/a; echo > /dev/stdout; echo b=2 >> $BERTH_OUTPUT'",
    );
    let source = FileSource::SecretText(vec![Part::Secret("right".to_owned())]);
    launch.params.files.push(LaunchFile { path: "/etc/login".to_owned(), executable: false, source });
    let end = agent.run(&launch);

    assert_eq!((end.reason, end.output.as_slice()), (EndReason::Succeeded, b"a=1\nb=2\n".as_slice()));
    assert_eq!(agent.output(&without_image(in_run("cat out"))), "input\nann:secret");
}

#[test]
fn published_ports_outlast_the_agent_and_end_with_the_task() {
    let Some(host) = Host::new() else { return };
    let script = "nc -ll -p 80 -e cat & until netstat -lt | grep -q :80; do sleep 0.05; done; echo up; wait";
    let mut launch = host.script("base", script);
    launch.params.container.ports =
        vec![Port { name: "tcp".to_owned(), container: 80, node: None, udp: false }];

    // This agent is dropped at once, and the next one adopts the container.
    host.start().start_until_up(&launch);

    let mut agent = host.start();
    let [Recovered::Running { ports, .. }] = &agent.executor.recover(vec![launch.clone()]).unwrap()[..]
    else {
        panic!("the container is not running");
    };

    let stream = TcpStream::connect(("127.0.0.1", ports[0].port)).unwrap();
    let sent: Vec<u8> = (0..=250).cycle().take(8 << 20).collect();
    let mut echoed = Vec::new();
    thread::scope(|scope| {
        scope.spawn(|| (&stream).write_all(&sent).and_then(|()| stream.shutdown(Shutdown::Write)).unwrap());
        (&stream).read_to_end(&mut echoed).unwrap();
    });
    assert!(echoed == sent);

    agent.kill(&launch);
    wait_for("the port to close", || TcpStream::connect(("127.0.0.1", ports[0].port)).is_err());
    assert!(!launch.dir.join(berth_shim::WRITABLE_LAYER_DIR).exists());
}

#[test]
fn container_stopped_by_shutdown_is_lost_even_if_it_exits_cleanly() {
    let Some(host) = Host::new() else { return };
    let mut agent = host.start();
    let launch = host.script("base", "trap 'exit 0' TERM; sleep 600 & echo up; wait");
    agent.start_until_up(&launch);

    let run = RunRecord::read(&launch.dir.join(RUN_FILE)).unwrap().unwrap();
    kill(Pid::from_raw(run.shim.pid), Signal::SIGTERM).unwrap();
    assert_eq!(agent.wait_ended(&launch).reason, EndReason::NodeLost);
}
