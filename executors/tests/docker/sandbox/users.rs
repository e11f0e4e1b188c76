//! Tests of what the users of a container can do, and of what the kernel charges to them.

use std::fs;
use std::os::unix::fs::MetadataExt;

use berth_executors::executor::{Executor, Launch};
use berth_executors::inspect::{AttemptRef, ExecChannels, ExecSpec, Frame, Resize};
use berth_shim::log::Stream;
use berth_shim::record::{RUN_FILE, Record, RunRecord};
use berth_types::assignment::{FileSource, LaunchFile};
use tar::EntryType;
use tokio::sync::mpsc::channel;

use super::tasks::{with_volume, without_image};
use super::{Agent, Host, Layer, RUN_USER};
use crate::fixture::TIMEOUT;

/// Runs a command in a running task on a terminal, and returns its exit code and its output.
fn exec_on_terminal(agent: &Agent<'_>, launch: &Launch, command: &[&str]) -> (i32, String) {
    let command = command.iter().map(ToString::to_string).collect();
    let spec =
        ExecSpec { command, environment: Vec::new(), terminal: Some(Resize { rows: 24, columns: 80 }) };
    let (_input_sender, input) = channel(1);
    let (output, mut frames) = channel(64);

    let attempt = AttemptRef { name: &launch.name, dir: &launch.dir };
    let session =
        agent.executor.inner.inspector().unwrap().exec(attempt, spec, ExecChannels { input, output });
    agent.executor.runtime.block_on(async { tokio::time::timeout(TIMEOUT, session).await.unwrap() });

    let mut printed = Vec::new();
    loop {
        match frames.try_recv().unwrap() {
            Frame::Started => {}
            Frame::Output(_, bytes) => printed.extend(bytes),
            Frame::Exited(code) => return (code, String::from_utf8(printed).unwrap()),
            other => panic!("{other:?}"),
        }
    }
}

/// Opening one of the FIFOs would block forever.
#[test]
fn start_and_exec_read_no_configuration_of_the_image() {
    let Some(host) = Host::new() else { return };
    let names = ["nsswitch.conf", "ld.so.cache", "ld.so.preload", "localtime", "host.conf"];
    let add_fifo = |layer: Layer, name| layer.entry(EntryType::Fifo, &format!("etc/{name}"), 0o644, 0, b"");
    host.registry.push("traps", "{}", &[names.into_iter().fold(Layer::base(), add_fifo)]);
    let mut agent = host.start();
    let script = "rm /etc/passwd /etc/group; mkfifo /etc/passwd /etc/group; echo up; sleep 600";
    let launch = host.script("traps", script);
    agent.start_until_up(&launch);

    let printed = exec_on_terminal(&agent, &launch, &["sh", "-c", "tty; stty size; echo > /dev/pts/0"]);
    assert_eq!(printed, (0, "/dev/pts/0\r\n24 80\r\n\r\n".to_owned()));
    assert_eq!(exec_on_terminal(&agent, &launch, &["missing"]).0, 127);
    agent.kill(&launch);
}

/// The kernel charges queued signals and inotify instances to the owner of a user namespace too.
#[test]
fn user_namespace_belongs_to_the_run() {
    let Some(host) = Host::new() else { return };
    host.registry.push("app", r#"{"User": "app"}"#, &[Layer::base()]);
    let mut agent = host.start();
    let mut launch = host.script("app", "echo up; sleep 600");
    launch.params.user = Some(RUN_USER + 2);
    agent.start_until_up(&launch);
    let init = RunRecord::read(&launch.dir.join(RUN_FILE)).unwrap().unwrap().task.pid;

    // A stopped process leaves its signals queued.
    let script = format!("kill -STOP {init}; for i in $(seq 300); do kill -40 {init}; done");
    assert!(std::process::Command::new("bash").args(["-c", &script]).status().unwrap().success());

    // An `exec` task is outside the namespace, so it sees the count of its user on the host.
    let mut observer = without_image(host.script("", "sed -n 's/SigQ:.//p' /proc/self/status"));
    observer.params.user = launch.params.user;
    let queued = agent.output(&observer);
    assert!(queued.split('/').next().unwrap().parse::<u32>().unwrap() >= 300, "{queued}");
    agent.kill(&launch);
}

#[test]
fn program_with_file_capabilities_starts_but_gets_no_raw_socket_or_device() {
    let Some(host) = Host::new() else { return };
    let mut agent = host.start();

    // This is `cap_net_raw,cap_mknod=ep`, as `struct vfs_cap_data`.
    let capabilities = [0x0200_0001_u32, 1 << 13 | 1 << 27, 0, 0, 0].map(u32::to_le_bytes).concat();
    let record = [b"57 SCHILY.xattr.security.capability=".as_slice(), &capabilities, b"\n"].concat();
    let mut archive = tar::Builder::new(Vec::new());
    let busybox = fs::read("/bin/busybox").unwrap();
    for (kind, contents) in [(EntryType::XHeader, &record), (EntryType::Regular, &busybox)] {
        let mut header = tar::Header::new_ustar();
        header.set_entry_type(kind);
        header.set_mode(0o755);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(contents.len() as u64);
        archive.append_data(&mut header, "busybox", contents.as_slice()).unwrap();
    }
    let layers = [Layer::base(), Layer(archive.into_inner().unwrap())];

    for user in ["root", "app"] {
        host.registry.push(user, &format!(r#"{{"User": "{user}"}}"#), &layers);
        let script = "/busybox grep -c 'CapEff:.*8..2...$' /proc/self/status
                      /busybox arping -c 1 -I lo 127.0.0.1 2>&1 | grep -o 'not permitted'
                      /busybox mknod /dev/shm/zero c 1 5 2>&1 | grep -o 'not permitted'";
        assert_eq!(agent.output(&host.script(user, script)), "1\nnot permitted\nnot permitted\n", "{user}");
    }
}

/// The list of differences from Docker names this limit and this remedy.
#[test]
fn archive_with_a_large_owner_unpacks_without_its_owners() {
    let Some(host) = Host::new() else { return };
    let archive = Layer::default().entry(EntryType::Regular, "file", 0o644, 197_609, b"text");
    host.registry.push(
        "tar",
        "{}",
        &[Layer::base().entry(EntryType::Regular, "a.tar", 0o644, 0, &archive.0)],
    );

    let script =
        "tar x --no-same-owner -f a.tar; cat file; chown 197609 file 2>&1 | grep -o ' Invalid argument'";
    assert_eq!(host.start().output(&host.script("tar", script)), "text Invalid argument\n");
}

#[test]
fn log_names_what_a_task_cannot_read_in_a_volume_or_the_run_directory() {
    let Some(host) = Host::new() else { return };
    let mut agent = host.start();
    let run_dir = host.path("runs/one").display().to_string();

    for dir in ["/data", &run_dir] {
        let mut run = |mut launch: Launch| {
            launch.params.run_dir = Some(run_dir.clone());
            let launch = with_volume(launch, "/data");
            (agent.run(&launch).reason.is_success(), host.printed(&launch, Stream::Stderr))
        };
        let list = || without_image(host.script("", &format!("ls {dir}/18/pgdata")));
        run(host.script(
            "base",
            &format!("mkdir -p {dir}/18; mkdir -m 700 {dir}/18/pgdata; chown app {dir}/18/pgdata"),
        ));

        let (has_succeeded, log) = run(list());
        assert!(!has_succeeded && log.contains(&format!("`{dir}/18/pgdata` belongs to user 1000")), "{log}");

        // This is the remedy that the log names.
        assert_eq!(run(host.script("base", &format!("chmod -R a+rX {dir}/18"))), (true, String::new()));
        assert_eq!(run(list()), (true, String::new()));
    }
}

#[test]
fn upstream_archive_is_unpacked_for_the_containers_user() {
    let Some(host) = Host::new() else { return };
    let mut agent = host.start();

    for (user, path) in [("root", "/src"), ("app", "/src"), ("app", "in/src")] {
        host.registry.push(user, &format!(r#"{{"User": "{user}"}}"#), &[Layer::base()]);
        let mut launch =
            host.script(user, &format!("echo two >> {path}/sub/f; cat {path}/sub/f; ls -A {path}"));
        let source = FileSource::Output { directory: false, unpack: true };
        launch.params.files.push(LaunchFile { path: path.to_owned(), executable: false, source });

        // The agent stages an input under its position among the files.
        let inputs = launch.dir.join(berth_shim::INPUTS_DIR);
        fs::create_dir_all(&inputs).unwrap();
        let pack = "mkdir sub; echo one > sub/f; tar -czf 0 sub; rm -r sub";
        let status = std::process::Command::new("sh").args(["-ec", pack]).current_dir(inputs).status();
        assert!(status.unwrap().success());

        assert_eq!(agent.output(&launch), "one\ntwo\nsub\n");
    }
}

#[test]
fn files_without_secrets_are_ordinary_files() {
    let Some(host) = Host::new() else { return };
    let mut agent = host.start();
    let file = |path: &str| LaunchFile {
        path: path.to_owned(),
        executable: false,
        source: FileSource::Text("a\n".to_owned()),
    };

    let image = [Layer::base().file("etc/old.ini", "from the image\n")];
    for (user, paths) in [("root", "conf.ini /etc/old.ini"), ("app", "conf.ini sub/conf.ini /tmp/conf.ini")] {
        host.registry.push(user, &format!(r#"{{"User": "{user}"}}"#), &image);
        let script =
            format!("for f in {paths}; do sed -i s/a/b/ $f; mv $f $f.2; grep -qx b $f.2; rm $f.2; done");
        let mut launch = host.script(user, &script);
        launch.params.container.work_dir = Some("/opt".to_owned());
        launch.params.files = paths.split(' ').map(file).collect();
        agent.output(&launch);
    }

    // A volume outlives the task, so the file only covers the one that is there.
    agent.output(&with_volume(host.script("base", "echo kept > /data/conf.ini"), "/data"));
    let mut launch = with_volume(host.script("base", "cat /data/conf.ini"), "/data");
    launch.params.files.push(file("/data/conf.ini"));
    assert_eq!(agent.output(&launch), "a\n");
    assert_eq!(host.path("volumes/data/files/conf.ini").metadata().unwrap().size(), 5);
}
