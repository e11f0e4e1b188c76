//! Sandbox escape attempts from inside a task.

use std::fs;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::PathBuf;
use std::process::Command;

use berth_executors::exec::IsolationChoice::Best;
use berth_executors::executor::{Executor, Health, Launch, Program};
use berth_executors::policy::Policy;
use berth_shim::log::Stream;
use berth_types::assignment::Volume;
use berth_types::job_spec::Rights;
use berth_types::reason::{EndReason, Fault};

use crate::attack_scripts;
use crate::fixture::{Agent, ExecFixture};

/// The users of two runs.
const A: u32 = 1_900_000_001;
const B: u32 = 1_900_000_002;

/// Starts an agent; `None` if this user cannot have sandboxes.
fn ground() -> Option<(ExecFixture, Agent)> {
    let ground = ExecFixture::new(Best);
    let agent = ground.start();
    match agent.executor.health() {
        Health::Ready { missing, .. } if missing.is_empty() => Some((ground, agent)),
        health => {
            assert!(!nix::unistd::Uid::effective().is_root(), "root has sandboxes: {health:?}");
            eprintln!("SKIPPED: no sandbox to attack: {health:?}");
            None
        }
    }
}

fn script(ground: &ExecFixture, user: u32, script: &str) -> Launch {
    let mut launch = ground.script(script);
    launch.what.user = Some(user);
    launch
}

/// Runs a script as the task of a run, and returns what it printed.
fn run(ground: &ExecFixture, agent: &mut Agent, user: u32, text: &str) -> String {
    // Only a task on a base has a parent that it does not see.
    let is_on_base = crate::fixture::IN_ARRAY.get() && nix::unistd::Uid::effective().is_root();
    let launch = script(ground, user, &format!("test $PPID = {} || exit 99; {text}", u8::from(!is_on_base)));
    let end = agent.end_of(&launch);
    let errors = String::from_utf8(ground.log_of(&launch, Stream::Stderr)).unwrap();
    assert_eq!(end.reason, EndReason::Succeeded, "{text}: {errors}");
    String::from_utf8(ground.log_of(&launch, Stream::Stdout)).unwrap()
}

#[test]
fn tasks_of_an_array_are_kept_as_well_as_others() {
    crate::fixture::IN_ARRAY.set(true);
    a_task_is_nobody_on_the_machine();
    a_task_cannot_change_the_machine();
    the_kernel_refuses_what_the_filter_names();
    a_task_reaches_nothing_of_another_run();
    tasks_of_a_run_share_its_directory_and_other_users_of_the_machine_do_not();
    programs_find_what_they_need();
    a_task_opens_its_own_streams_by_name();
    a_task_sees_its_image_in_place_of_the_machine_and_no_image_reaches_out();
}

#[test]
fn the_agents_data_is_hidden_from_tasks_of_an_array_wherever_it_is() {
    crate::fixture::IN_ARRAY.set(true);
    for parent in ["/opt", "/var/tmp", "/run"].into_iter().filter(|_| nix::unistd::Uid::effective().is_root())
    {
        let ground = ExecFixture::below(parent, Best);
        fs::write(ground.path().join("journal"), "secret").unwrap();
        let (mut agent, data) = (ground.start(), ground.path().display());
        for _ in 0..2 {
            let seen =
                run(&ground, &mut agent, A, &format!("echo 1 > file; ls {data}; ls {data}/attempts | wc -l"));
            assert_eq!(seen, "attempts\n1\n", "{parent}");
        }
    }
}

#[test]
fn a_sibling_that_a_task_has_made_does_not_keep_its_shim() {
    crate::fixture::IN_ARRAY.set(true);
    // The ground fails at its end if a shim is left.
    let Some((ground, mut agent)) = ground() else { return };
    let (call, flags) = (nix::libc::SYS_clone, nix::libc::CLONE_PARENT | nix::libc::SIGCHLD);
    let program = format!(
        "import ctypes, time; ctypes.CDLL(None).syscall({call}, {flags}, 0, 0, 0, 0) or time.sleep(300)"
    );
    run(&ground, &mut agent, A, &format!("exec python3 -c '{program}'"));
    assert_eq!(run(&ground, &mut agent, A, "cat /proc/[0-9]*/comm | grep -c python; true"), "0\n");
}

#[test]
fn a_task_opens_its_own_streams_by_name() {
    let Some((ground, mut agent)) = ground() else { return };
    let text = "set -e; cat /dev/stdin; echo a > /dev/stdout; echo b | tee /dev/stderr";
    assert_eq!(run(&ground, &mut agent, A, text), "a\nb\n");
}

#[test]
fn a_task_is_nobody_on_the_machine() {
    let Some((ground, mut agent)) = ground() else { return };
    let text = run(
        &ground,
        &mut agent,
        A,
        "test $(whoami) = berth && id -u; id -g; id -G; grep -E '^(Cap|NoNew|Seccomp:)' /proc/self/status",
    );
    let lines: Vec<&str> = text.lines().collect();
    let user = A.to_string();
    assert_eq!(lines[..3], [user.as_str(); 3], "{text}");
    for line in &lines[3..8] {
        assert!(line.starts_with("Cap") && line.ends_with("0000000000000000"), "{line}");
    }
    assert_eq!(lines[8..], ["NoNewPrivs:\t1", "Seccomp:\t2"]);
}

#[test]
fn a_task_cannot_change_the_machine() {
    let Some((ground, mut agent)) = ground() else { return };
    let more = [
        "ls /sys/kernel",
        "date -s 2000-01-01",
        "kill -9 1",
        "cat /proc/1/environ | grep -q .",
        "ls /proc/1/root/",
        "python3 -c 'import socket; socket.socket(socket.AF_VSOCK)'",
        "python3 -c 'import socket; socket.socket(socket.AF_INET, socket.SOCK_RAW, 1)'",
        // This one shows that the script can fail.
        "true",
    ];
    assert_eq!(run(&ground, &mut agent, A, &attack_scripts::on_the_machine(&more)), "true\n");
    let seen = run(&ground, &mut agent, A, "echo c > /proc/sysrq-trigger; ls /proc | grep -c '^[0-9]'; ls /");
    let mut lines = seen.lines();
    assert!(lines.next().unwrap().parse::<u32>().unwrap() <= 5, "{seen}");
    assert!(!lines.any(|line| ["home", "root", "sys", "boot"].contains(&line)), "{seen}");
}

#[test]
fn the_kernel_refuses_what_the_filter_names() {
    use nix::libc;
    let Some((ground, mut agent)) = ground() else { return };
    // Without the filter, each of these would succeed with such arguments, or fail with another error.
    let calls = [
        libc::SYS_ptrace,
        libc::SYS_process_vm_readv,
        libc::SYS_io_uring_setup,
        libc::SYS_bpf,
        libc::SYS_perf_event_open,
        libc::SYS_add_key,
        libc::SYS_setns,
        libc::SYS_clone3,
    ];
    let text = format!(
        "perl -e 'for (@{{{calls:?}}}) {{ $! = 0; syscall($_, 0, 0, 0, 0, 0, 0); print $! + 0, q( ) }}'"
    );
    assert_eq!(run(&ground, &mut agent, A, &text), "1 1 1 1 1 1 1 38 ");
    if cfg!(target_arch = "x86_64") {
        let of_x32 = "perl -e 'syscall(0x40000027)'; echo $?";
        assert_eq!(run(&ground, &mut agent, A, of_x32), format!("{}\n", 128 + libc::SIGSYS));
    }
}

#[test]
fn a_task_that_fills_its_shared_memory_uses_up_its_own_limit() {
    let Some((ground, mut agent)) = ground() else { return };
    let mut launch = script(&ground, A, "head -c 200M /dev/zero > /dev/shm/fill; exec sleep 300");
    launch.what.limits.memory_max = Some(32 << 20);
    assert_eq!(agent.end_of(&launch).reason, EndReason::OomKilled);
}

#[test]
fn a_task_that_asks_for_a_user_shares_the_directory_of_its_run_and_opens_it_to_nobody_else() {
    let Some((mut ground, agent)) = ground() else { return };
    drop(agent);
    ground.policy.users = vec![4711];
    let dir = ground.path().join("runs/one");
    let mut launch = script(&ground, A, &format!("touch {}/file", dir.display()));
    (launch.what.run_dir, launch.what.rights.user) = (Some(dir.display().to_string()), Some(4711));
    assert_eq!(ground.start().end_of(&launch).reason, EndReason::Succeeded);
    let found = fs::metadata(&dir).unwrap();
    assert_eq!((found.uid(), found.gid(), found.permissions().mode() & 0o777), (A, A, 0o770));
}

#[test]
fn a_task_reaches_nothing_of_another_run() {
    let Some((ground, mut agent)) = ground() else { return };
    let secret = script(&ground, A, attack_scripts::VICTIM);
    agent.executor.start(secret.clone());
    agent.wait_started(&secret);
    crate::fixture::wait_for("the secret", || ground.log_of(&secret, Stream::Stdout).ends_with(b"up\n"));
    let text = run(&ground, &mut agent, B, &attack_scripts::thief(&secret));
    assert!(!text.contains("secret") && !text.contains("order.rec"), "{text}");
    agent.executor.stop(secret.attempt, berth_types::time::Millis(100));
    assert!(matches!(agent.wait_ended(&secret).reason, EndReason::FailedSignal(15)));
}

#[test]
fn tasks_of_a_run_share_its_directory_and_other_users_of_the_machine_do_not() {
    let Some((ground, mut agent)) = ground() else { return };
    let dir = ground.path().join("runs/one");
    let mut launches = ["echo hello > $RUN/file", "cat $RUN/file"].map(|text| script(&ground, A, text));
    for launch in &mut launches {
        launch.what.run_dir = Some(dir.display().to_string());
        launch.what.env.push(("RUN".into(), dir.display().to_string()));
        assert_eq!(agent.end_of(launch).reason, EndReason::Succeeded);
    }
    assert_eq!(ground.log_of(&launches[1], Stream::Stdout), b"hello\n");
    let found = fs::metadata(&dir).unwrap();
    assert_eq!((found.uid(), found.gid(), found.permissions().mode() & 0o777), (A, A, 0o700));
}

#[test]
fn a_task_sees_what_the_policy_names_and_learns_what_it_does_not_see() {
    let mut ground = ExecFixture::new(Best);
    let dir = ground.path().join("scripts");
    fs::create_dir(&dir).unwrap();
    let program = dir.join("hello.sh");
    fs::write(&program, "#!/bin/sh\necho hello\ntouch \"$0\" 2>/dev/null || echo fixed\n").unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let path = program.to_str().unwrap();

    let mut agent = ground.start();
    if !matches!(agent.executor.health(), Health::Ready { missing, .. } if missing.is_empty()) {
        return;
    }
    let launch = ground.command(&[path]);
    agent.executor.start(launch.clone());
    let reason = agent.wait_ended(&launch).reason.text().to_owned();
    assert!(reason.contains("tasks do not see it") && reason.contains("host_paths"), "{reason}");
    drop(agent);

    ground.policy.host_paths.push(dir.clone());
    let launch = ground.command(&[path]);
    assert_eq!(ground.start().end_of(&launch).reason, EndReason::Succeeded);
    assert_eq!(ground.log_of(&launch, Stream::Stdout), b"hello\nfixed\n");
}

#[test]
fn the_agents_data_is_hidden_though_it_is_below_a_directory_that_tasks_see() {
    let mut ground = ExecFixture::new(Best);
    fs::set_permissions(ground.path(), fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(ground.path().join("journal"), "secret").unwrap();
    for writable in [false, true] {
        let paths = vec![ground.path().to_owned()];
        ground.policy = match writable {
            true => Policy { writable_paths: paths, ..Policy::default() },
            false => Policy { host_paths: paths, ..Policy::default() },
        };
        let mut agent = ground.start();
        if !matches!(agent.executor.health(), Health::Ready { missing, .. } if missing.is_empty()) {
            return;
        }
        let seen = run(&ground, &mut agent, A, &format!("echo 1 > file; ls {}", ground.path().display()));
        assert_eq!(seen.lines().count(), 1, "the way to its own directory: {seen}");
    }
}

#[test]
fn programs_find_what_they_need() {
    let Some((ground, mut agent)) = ground() else { return };
    for need in [
        "python3 -c 'import ssl, json, sqlite3, multiprocessing; multiprocessing.Lock(); print(1)'",
        "perl -e 'print 1'",
        "TZ=Europe/Berlin date | grep -q CE",
        "getent passwd root",
        "head -c 9 /dev/urandom > /dev/null; echo 1 > /dev/null; test -e /dev/fd/0 && test -e /dev/stdin",
        "touch /tmp/a /var/tmp/b /dev/shm/c && test \"$TMPDIR\" = /tmp",
        "echo hi > \"$HOME/x\" && echo a=b > \"$BERTH_OUTPUT\"",
        "grep -q . /etc/resolv.conf",
        "bash -c 'diff <(echo 1) <(echo 1)'",
        "nproc && free && ps",
    ] {
        run(&ground, &mut agent, A, &format!("({need}) >/dev/null"));
    }
}

#[test]
fn a_volume_outlives_its_run_and_belongs_to_each_run_that_uses_it() {
    let Some((ground, mut agent)) = ground() else { return };
    let volume =
        |read_only| Volume { dir: "acme.data.1".to_owned(), path: "/var/lib/data".to_owned(), read_only };
    let with_volume = |user: u32, read_only: bool, text: &str| {
        let mut launch = script(&ground, user, text);
        launch.what.volumes = vec![volume(read_only)];
        launch
    };
    let first = with_volume(
        A,
        false,
        "umask 077; echo one > /var/lib/data/file; stat -c %u /var/lib/data /var/lib/data/file",
    );
    assert_eq!(agent.end_of(&first).reason, EndReason::Succeeded);
    assert_eq!(ground.log_of(&first, Stream::Stdout), format!("{A}\n{A}\n").into_bytes());

    let second = with_volume(
        B,
        false,
        "cat /var/lib/data/file; echo two >> /var/lib/data/file; stat -c %u /var/lib/data/file",
    );
    assert_eq!(agent.end_of(&second).reason, EndReason::Succeeded);
    assert_eq!(ground.log_of(&second, Stream::Stdout), format!("one\n{B}\n").into_bytes());

    let reader = with_volume(B, true, "wc -l < /var/lib/data/file; ! echo three >> /var/lib/data/file");
    assert_eq!(agent.end_of(&reader).reason, EndReason::Succeeded);
    assert_eq!(ground.log_of(&reader, Stream::Stdout), b"2\n");

    let on_disk = fs::metadata(ground.path().join("volumes/acme.data.1/file")).unwrap();
    assert!(![0, A, B].contains(&on_disk.uid()), "{on_disk:?}");
    let text = format!("cat {} 2>&1 | head -c 300", ground.path().join("volumes/acme.data.1/file").display());
    let seen = run(&ground, &mut agent, A, &text);
    assert!(!seen.contains("one"), "{seen}");
}

#[test]
fn what_a_run_leaves_in_a_directory_of_the_node_belongs_to_the_next_run_of_its_tenant() {
    let mut ground = ExecFixture::new(Best);
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).unwrap();
    ground.policy = Policy { writable_paths: vec![dir.path().to_owned()], ..Policy::default() };
    let mut agent = ground.start();
    if !nix::unistd::Uid::effective().is_root() {
        return;
    }
    let (file, other) = (dir.path().join("file"), dir.path().join("other"));
    fs::write(&other, "of a person").unwrap();
    let mut of_tenant = |user: u32, tenant: u32, text: &str| {
        let mut launch = script(&ground, user, text);
        launch.what.tenant_user = Some(tenant);
        let end = agent.end_of(&launch);
        (end.reason, String::from_utf8(ground.log_of(&launch, Stream::Stdout)).unwrap())
    };
    let (file, other) = (file.display(), other.display());
    let first = of_tenant(A, 2_113_929_217, &format!("umask 077; echo one > {file}; stat -c %u {file}"));
    assert_eq!(first, (EndReason::Succeeded, format!("{A}\n")));
    let text = format!("echo two >> {file} && cat {file}; stat -c %u {other}; ! echo mine 2>&- > {other}");
    assert_eq!(of_tenant(B, 2_113_929_217, &text), (EndReason::Succeeded, "one\ntwo\n0\n".to_owned()));
    let strange = of_tenant(A, 2_113_929_218, &format!("! cat {file} 2>&-"));
    assert_eq!(strange, (EndReason::Succeeded, String::new()));
    assert_eq!(fs::metadata(dir.path().join("file")).unwrap().uid(), 2_113_929_217);
}

#[test]
fn no_link_of_a_tenant_leads_a_volume_onto_the_machine() {
    let Some((mut ground, agent)) = ground() else { return };
    drop(agent);
    let share = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("/", share.path().join("link")).unwrap();
    ground.policy.writable_paths = vec![share.path().to_owned()];
    let mut agent = ground.start();
    let with = |paths: &[&str]| {
        let mut launch = script(&ground, A, "ln -s / /var/run/a/link");
        let volume = |(number, path): (usize, &&str)| Volume {
            dir: number.to_string(),
            path: (*path).into(),
            read_only: false,
        };
        launch.what.volumes = paths.iter().enumerate().map(volume).collect();
        launch
    };
    assert_eq!(agent.end_of(&with(&["/var/run/a"])).reason, EndReason::Succeeded);
    for hostile in
        [with(&["/run/a", "/var/run/a/link/mnt"]), with(&[&format!("{}/link/mnt", share.path().display())])]
    {
        agent.executor.start(hostile.clone());
        let end = agent.wait_ended(&hostile);
        assert!(end.reason.text().contains("volume") && end.fault == Fault::Lacking, "{end:?}");
    }
}

#[test]
fn a_volume_that_cannot_be_shown_is_named() {
    let Some((ground, mut agent)) = ground() else { return };
    let mut launch = script(&ground, A, "true");
    launch.what.volumes = vec![Volume {
        dir: "acme.data.1".to_owned(),
        path: "/usr/no/such/place".to_owned(),
        read_only: false,
    }];
    agent.executor.start(launch.clone());
    match agent.wait_ended(&launch).reason {
        EndReason::StartFailed(why) => assert!(why.contains("/usr/no/such/place"), "{why}"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_task_has_a_network_of_its_own_with_a_way_out_and_none_to_the_machine() {
    let Some((ground, mut agent)) = ground() else { return };
    let world = World::new();
    let of_machine = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let name = format!("berth-test-{}", std::process::id());
    let _unnamed = UnixListener::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    let text = format!(
        "import socket\n\
         def ask(host, port):\n    \
             try: return socket.create_connection((host, port), 3).recv(99).decode()\n    \
             except OSError as error: return 'refused'\n\
         own = socket.create_server(('127.0.0.1', {port}))\n\
         print(ask('{world}', 80))\n\
         print(ask('169.254.1.1', {port}))\n\
         print(ask('169.254.169.254', 80))\n\
         print(socket.socket(socket.AF_UNIX).connect_ex('\\0{name}') > 0)\n",
        world = World::ADDRESS,
        port = of_machine.local_addr().unwrap().port(),
    );
    let script = ground.path().join("ask.py");
    fs::write(&script, text).unwrap();
    let mut launch = ground.command(&["python3", "-c", &fs::read_to_string(&script).unwrap()]);
    launch.what.user = Some(A);
    let end = agent.end_of(&launch);
    let said = |stream| String::from_utf8(ground.log_of(&launch, stream)).unwrap();
    assert_eq!(end.reason, EndReason::Succeeded, "{}", said(Stream::Stderr));
    // The other machine sees this one, and not the task.
    assert_eq!(said(Stream::Stdout), format!("{}\nrefused\nrefused\nTrue\n", World::MACHINE));
    drop(world);
}

/// Another machine, which tells each caller the address from which it comes.
struct World(std::process::Child);

impl World {
    const ADDRESS: &str = "203.0.113.2";
    const MACHINE: &str = "203.0.113.1";

    fn new() -> World {
        let ip = |arguments: &str| {
            let done = Command::new("ip").args(arguments.split(' ')).status().unwrap();
            assert!(done.success(), "ip {arguments}");
        };
        ip("netns add berth-test-world");
        ip("link add world type veth peer name eth0 netns berth-test-world");
        ip(&format!("addr add {}/24 dev world", World::MACHINE));
        ip("link set world up");
        ip(&format!("-n berth-test-world addr add {}/24 dev eth0", World::ADDRESS));
        ip("-n berth-test-world link set eth0 up");
        let text = "import socket\n\
             server = socket.create_server(('', 80))\n\
             while True:\n    \
                 caller, address = server.accept()\n    \
                 caller.sendall(address[0].encode())\n    \
                 caller.close()\n";
        let python = ["netns", "exec", "berth-test-world", "python3", "-c", text];
        let server = World(Command::new("ip").args(python).spawn().unwrap());
        crate::fixture::wait_for("the other machine", || TcpStream::connect((World::ADDRESS, 80)).is_ok());
        server
    }
}

impl Drop for World {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
        let _ = Command::new("ip").args(["netns", "del", "berth-test-world"]).status();
    }
}

#[test]
fn a_task_has_the_rights_that_its_node_allows_and_no_others() {
    let Some((mut ground, agent)) = ground() else { return };
    drop(agent);
    let wanted = Rights {
        user: Some(0),
        capabilities: vec!["CHOWN".into(), "NET_RAW".into()],
        devices: vec!["/dev/kmsg".into()],
        all_system_calls: true,
        privileged: false,
    };
    let text = "id -u; grep -E '^(CapEff|Seccomp:)' /proc/self/status; touch f; chown 12345 f; stat -c %u f; ls /dev/kmsg";
    let launch = |rights: &Rights| {
        let mut launch = script(&ground, A, text);
        launch.what.rights = rights.clone();
        launch
    };
    let refused = launch(&wanted);
    let mut agent = ground.start();
    agent.executor.start(refused.clone());
    let end = agent.wait_ended(&refused);
    assert!(end.reason.text().contains("policy would need `users = [0]`"), "{end:?}");
    let allowed = launch(&wanted);
    drop(agent);
    ground.policy.users = vec![0];
    ground.policy.capabilities = wanted.capabilities.clone();
    ground.policy.devices = wanted.devices.clone();
    ground.policy.all_system_calls = true;
    let mut agent = ground.start();
    let end = agent.end_of(&allowed);
    let seen = String::from_utf8(ground.log_of(&allowed, Stream::Stdout)).unwrap();
    let errors = String::from_utf8(ground.log_of(&allowed, Stream::Stderr)).unwrap();
    assert_eq!(end.reason, EndReason::Succeeded, "{seen}{errors}");
    assert_eq!(seen, "0\nCapEff:\t0000000000002001\nSeccomp:\t0\n12345\n/dev/kmsg\n", "{errors}");
}

/// Makes the root file system `plain` with a shell, and the layout `layers`, whose upper layer is hostile.
const IMAGES: &str = r#"set -e
mkdir -p plain/etc plain/old upper/old upper/out upper/etc layers/blobs/sha256 outside
cp -L --parents /bin/sh $(ldd /bin/sh | grep -o '/[^ ]*') plain
mkdir plain/tools; ln -s /bin/sh plain/tools/shell
touch plain/gone plain/old/a outside/file upper/.wh.gone upper/.wh... upper/old/.wh..wh..opq upper/old/b upper/out/.wh.file upper/out/new
for name in out var berth; do ln -s "$PWD/outside" plain/$name; done
echo 'app:x:7:7::/:/bin/sh' > plain/etc/passwd; ln -s /etc/shadow upper/etc/passwd
cd layers; touch oci-layout
blob() { cat > new; sum=$(sha256sum new | cut -c-64); mv new blobs/sha256/$sum; echo "{\"digest\": \"sha256:$sum\"}"; }
layers="$(tar -C ../plain -cz . | blob), $(tar -C ../upper -c . | blob)"
config=$(echo '{"config": {"Env": ["PATH=/tools", "WORD=of the image"]}}' | blob)
manifest=$(echo "{\"config\": $config, \"layers\": [$layers]}" | blob)
echo "{\"manifests\": [$manifest, {\"platform\": {\"architecture\": \"unknown\"}}]}" > index.json
cp -r . ../damaged; echo | tee -a ../damaged/blobs/sha256/*
"#;

#[test]
fn a_task_sees_its_image_in_place_of_the_machine_and_no_image_reaches_out() {
    let Some((mut ground, agent)) = ground() else { return };
    drop(agent);
    let images = tempfile::tempdir().unwrap();
    assert!(Command::new("sh").args(["-c", IMAGES]).current_dir(&images).status().unwrap().success());
    ground.policy.image_dir = Some(images.path().to_owned());
    let mut agent = ground.start();
    let launch = |image: &str, shell: &str| {
        let text = "echo $WORD /gon? /old/* /usr/bin/en?; read user < /etc/passwd; echo $user; \
                    echo > file && echo > /tmp/file && test -f /etc/resolv.conf && ! echo > /old/file";
        let mut launch = script(&ground, A, "");
        let command = [shell, "-c", text].map(str::to_owned).into();
        launch.what.program = Program::Exec { command, image: Some(image.to_owned()) };
        launch.what.env.clear();
        launch
    };
    for (launch, seen) in [
        (launch("plain", "sh"), "/gone /old/a /usr/bin/en?\napp:x:7:7::/:/bin/sh\n"),
        (launch("layers", "shell"), "of the image /gon? /old/b /usr/bin/en?\n\n"),
    ] {
        assert_eq!(agent.end_of(&launch).reason, EndReason::Succeeded);
        assert_eq!(String::from_utf8(ground.log_of(&launch, Stream::Stdout)).unwrap(), seen);
    }
    let names =
        |dir: PathBuf| Vec::from_iter(fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name()));
    assert_eq!(names(images.path().join("outside")), ["file"]);
    for (name, why) in [("absent", "is not in"), ("..", "is not in"), ("damaged", "another checksum")] {
        let refused = launch(name, "sh");
        agent.executor.start(refused.clone());
        assert!(agent.wait_ended(&refused).reason.text().contains(why));
    }
    assert_eq!(names(ground.path().join("unpacked")).len(), 1);
    drop(agent);
    ground.start().executor.recover(Vec::new());
    assert!(names(ground.path().join("unpacked")).is_empty());
}
