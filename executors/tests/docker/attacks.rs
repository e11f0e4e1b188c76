//! Escape attempts from inside a container.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, symlink};
use std::process::Command;
use std::sync::mpsc::sync_channel;

use berth_executors::docker::Config;
use berth_executors::executor::{Executor, Health, Launch, Program};
use berth_executors::policy::Policy;
use berth_types::job_spec::Port;
use berth_types::reason::{EndReason, Fault};
use berth_types::time::Millis;
use nix::unistd::Uid;

use crate::attack_scripts;
use crate::faults::stdout;
use crate::fixture::{Agent, DockerFixture, heard, wait_for};

/// The users of two runs.
const A: u32 = 1_900_000_021;
const B: u32 = 1_900_000_022;

fn ground() -> Option<DockerFixture> {
    DockerFixture::new().filter(|_| Uid::effective().is_root())
}

fn with_policy(ground: &DockerFixture, policy: Policy) -> Agent {
    let (sink, events) = sync_channel(16);
    Agent { executor: heard(Config { policy, ..ground.config() }, sink), events }
}

fn script(ground: &DockerFixture, user: u32, text: &str) -> Launch {
    let mut launch = ground.script(text);
    launch.what.user = Some(user);
    launch
}

/// Returns what it printed.
fn run(ground: &DockerFixture, agent: &mut Agent, launch: &Launch) -> String {
    assert_eq!(agent.end_of(launch).reason, EndReason::Succeeded, "{}", stdout(ground, launch));
    stdout(ground, launch)
}

fn on_machine(ground: &DockerFixture, script: &str) {
    let done = Command::new("sh").args(["-ec", script]).env("DOCKER_HOST", &ground.host).output().unwrap();
    assert!(done.status.success(), "{script}: {done:?}");
}

/// An image with BusyBox, for one test.
struct Image<'a> {
    ground: &'a DockerFixture,
    name: String,
}

impl Image<'_> {
    /// A `script` changes its files, and a `line` as of a Dockerfile its settings.
    fn new<'a>(ground: &'a DockerFixture, script: &str, line: &str) -> Image<'a> {
        let root = tempfile::tempdir().unwrap();
        let name = format!("berth-test:of{}", root.path().file_name().unwrap().display());
        let make = format!(
            "cd {}; chmod 755 .; mkdir bin etc; cp $(which busybox) bin/sh; {script}",
            root.path().display()
        );
        on_machine(ground, &format!("{make}; tar -c . | docker import -c '{line}' - {name}"));
        Image { ground, name }
    }

    fn script(&self, text: &str) -> Launch {
        let mut launch = script(self.ground, A, "");
        let command = ["/bin/sh", "-c", text].map(str::to_owned).into();
        launch.what.program = Program::Docker { image: self.name.clone(), command };
        launch
    }
}

impl Drop for Image<'_> {
    fn drop(&mut self) {
        on_machine(self.ground, &format!("docker rmi --force {} || true", self.name));
    }
}

fn refusal(agent: &mut Agent, launch: &Launch) -> String {
    agent.executor.start(launch.clone());
    agent.wait_ended(launch).reason.text().to_owned()
}

#[test]
fn the_engine_opens_no_closed_directory_of_the_node_for_a_container() {
    let Some(ground) = ground() else { return };
    let home = tempfile::tempdir_in("/var/tmp").unwrap();
    let (share, inner) = (home.path().display(), format!("{}/closed/open", home.path().display()));
    on_machine(&ground, &format!("mkdir -p {inner}; chmod 700 {share}/closed; chmod 777 {share}"));
    let mut agent =
        with_policy(&ground, Policy { writable_paths: vec![home.path().into()], ..Policy::default() });
    for (files, line, words) in [
        ("true".to_owned(), format!("WORKDIR {inner}"), "lies inside"),
        ("true".to_owned(), format!("VOLUME {inner}/new"), "lies inside"),
        ("true".to_owned(), format!("WORKDIR /proc/self/root{inner}"), "lies inside"),
        (format!("ln -s {inner} link"), "WORKDIR /link".to_owned(), "is a link"),
        (format!("ln -s {inner} link"), "VOLUME /link/".to_owned(), "is a link"),
        (
            "mkdir other; ln -s /other var".to_owned(),
            format!("WORKDIR {}", inner.replace("/var/", "/other/")),
            "is a link",
        ),
    ] {
        let image = Image::new(&ground, &files, &line);
        let said = refusal(&mut agent, &image.script("true"));
        assert!(said.contains(words), "{line}: {said}");
    }
    let mut launch = script(&ground, A, "ls");
    launch.what.container.work_dir = Some(share.to_string());
    assert_eq!(run(&ground, &mut agent, &launch), "closed\n");
}

#[test]
fn an_image_that_would_make_the_engine_wait_for_ever_is_refused() {
    let Some(ground) = ground() else { return };
    let mut agent = ground.start();
    for files in ["mkfifo etc/group", "mkfifo etc/passwd", "mkfifo pipe; ln -s /pipe etc/group"] {
        let image = Image::new(&ground, files, "ENV A=b");
        assert!(refusal(&mut agent, &image.script("true")).contains("is no plain file"), "{files}");
    }
}

#[test]
fn a_container_cannot_change_the_machine() {
    let Some(ground) = ground() else { return };
    // The last one shows that the script can fail.
    let launch =
        script(&ground, A, &attack_scripts::on_the_machine(&["arping -c 1 -I eth0 -U 192.0.2.1", "true"]));
    assert_eq!(run(&ground, &mut ground.start(), &launch), "true\n");
}

#[test]
fn a_container_reaches_nothing_of_another_run() {
    let Some(ground) = ground() else { return };
    let mut agent = ground.start();
    let serve = "mkdir site; echo secret > site/index.html; httpd -p 8080 -h site; hostname -i; wget -qO- $(hostname -i):8080";
    let victim = script(&ground, A, &format!("set -e; {serve}; {}", attack_scripts::VICTIM));
    agent.executor.start(victim.clone());
    agent.wait_started(&victim);
    wait_for("the secret", || stdout(&ground, &victim).ends_with("up\n"));
    let address = stdout(&ground, &victim).lines().next().unwrap().to_owned();
    let thief = format!("timeout 3 wget -qO- {address}:8080; {}", attack_scripts::thief(&victim));
    let text = run(&ground, &mut agent, &script(&ground, B, &thief));
    assert!(!text.contains("secret") && !text.contains("container.rec"), "{text}");
    agent.executor.stop(victim.attempt, Millis(10_000));
    assert_eq!(agent.wait_ended(&victim).reason, EndReason::FailedSignal(15));
}

#[test]
fn a_container_reaches_an_address_of_the_machine_and_none_that_is_only_for_the_machine() {
    let Some(ground) = ground() else { return };
    let addresses = "203.0.113.77 169.254.77.77";
    let change =
        |how| on_machine(&ground, &format!("for one in {addresses}; do ip addr {how} $one/32 dev lo; done"));
    let listener = TcpListener::bind("0.0.0.0:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || listener.incoming().for_each(drop));
    let text = format!(
        "for one in {addresses} 127.0.0.1; do nc -w 3 $one {port} < /dev/null && echo $one; done; true"
    );
    change("replace");
    let launch = script(&ground, A, &text);
    ground.start().end_of(&launch);
    change("del");
    assert_eq!(stdout(&ground, &launch), "203.0.113.77\n");
}

#[test]
fn an_image_does_not_choose_its_user() {
    let Some(ground) = ground() else { return };
    let image = Image::new(&ground, "echo app:x:0:0::/:/bin/sh > etc/passwd", "USER app");
    let said = run(&ground, &mut ground.start(), &image.script("id"));
    assert!(said.starts_with(&format!("uid={A}(berth) gid={A}")), "{said}");
}

#[test]
fn a_container_that_asks_for_a_user_shares_the_directory_of_its_run_and_opens_it_to_nobody_else() {
    let Some(ground) = ground() else { return };
    let mut agent = with_policy(&ground, Policy { users: vec![4711], ..Policy::default() });
    let dir = ground.path().join("runs/one");
    let mut launch = script(&ground, A, &format!("touch {}/file && id -u", dir.display()));
    (launch.what.run_dir, launch.what.rights.user) = (Some(dir.display().to_string()), Some(4711));
    assert_eq!(run(&ground, &mut agent, &launch), "4711\n");
    let found = fs::metadata(&dir).unwrap();
    assert_eq!((found.uid(), found.gid(), found.mode() & 0o777), (A, A, 0o770));
}

#[test]
fn a_container_reads_the_paths_that_the_policy_names() {
    let Some(ground) = ground() else { return };
    let scripts = tempfile::tempdir().unwrap();
    on_machine(&ground, &format!("cd {}; chmod 777 .; echo hello > word", scripts.path().display()));
    // The second would cover the programs of the image, and the third has the agent's data.
    let host_paths = vec![scripts.path().to_owned(), "/bin".into(), ground.path().to_owned()];
    fs::write(ground.path().join("journal"), "secret").unwrap();
    let mut agent = with_policy(&ground, Policy { host_paths, ..Policy::default() });
    let (scripts, data) = (scripts.path().display(), ground.path().display());
    let text = format!("cat {scripts}/word && ! touch {scripts}/new && ! test -e {data}/journal");
    assert_eq!(run(&ground, &mut agent, &script(&ground, A, &text)), "hello\n");
}

#[test]
fn what_a_spec_gets_wrong_is_no_fault_of_the_node() {
    let Some(ground) = ground() else { return };
    let taken = TcpListener::bind("0.0.0.0:0").unwrap();
    let node = Some(taken.local_addr().unwrap().port());
    let mut launches = [(); 3].map(|()| script(&ground, A, "true"));
    launches[0].what.container.work_dir = Some("/bin/busybox".to_owned());
    launches[1].what.container.work_dir = Some("/bin/busybox/below".to_owned());
    launches[2].what.container.ports =
        vec![Port { name: "http".to_owned(), container: 80, node, udp: false }];
    let mut agent = ground.start();
    for (launch, words) in launches.iter().zip(["not a directory", "not a directory", "of the node is taken"])
    {
        agent.executor.start(launch.clone());
        let end = agent.wait_ended(launch);
        assert!(end.fault == Fault::Lacking && end.reason.text().contains(words), "{end:?}");
    }
}

#[test]
fn an_engine_that_has_died_is_no_fault_of_the_node_or_the_task() {
    let Some(ground) = ground() else { return };
    let socket = ground.path().join("docker.sock");
    symlink(ground.host.strip_prefix("unix://").unwrap(), &socket).unwrap();
    let (host, (sink, events)) = (Some(socket.display().to_string()), sync_channel(16));
    let mut agent = Agent { executor: heard(Config { host, ..ground.config() }, sink), events };
    fs::remove_file(&socket).unwrap();
    wait_for("the news", || matches!(agent.executor.health(), Health::Unavailable { .. }));
    let launch = script(&ground, A, "true");
    agent.executor.start(launch.clone());
    assert_eq!(agent.wait_ended(&launch).fault, Fault::Restart);
}
