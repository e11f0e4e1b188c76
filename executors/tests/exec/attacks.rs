//! Tests that try to escape from a task's sandbox.
//!
//! `fixture.start()` returns a stand-in for the agent, with the fixture's current policy. Each run has its
//! own UID (`A` or `B`), and each tenant has one for its files on the host (`tenant_user`). The main checks
//! are repeated in a reused *slot*, a sandbox in which the tasks of a run follow each other, and for tasks
//! that are forked by a *preloader*, a Python fork server.

use std::fs;
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use berth_executors::exec::IsolationChoice::Best;
use berth_executors::executor::{Executor, Health, Launch};
use berth_executors::policy::{Grant, Policy, Tenants};
use berth_executors::secrets::{SecretError, SecretSource, Secrets};
use berth_shim::log::Stream;
use berth_test_support::Capability;
use berth_types::assignment::{FileSource, LaunchFile, Part, Volume};
use berth_types::id::AttemptHandle;
use berth_types::job_spec::SecurityOptions;
use berth_types::reason::{EndReason, FailureSource};

use crate::attack_scripts;
use crate::fixture::{Agent, ExecFixture};

/// The UID of the first of two test runs.
const A: u32 = 1_900_000_001;
const B: u32 = 1_900_000_002;

/// Starts an agent, or returns `None` if this host has no sandboxes.
fn privileged_fixture() -> Option<(ExecFixture, Agent)> {
    if !Capability::Sandboxes.require() {
        return None;
    }

    let fixture = ExecFixture::new(Best);
    let agent = fixture.start();
    let health = agent.executor.health();
    assert!(matches!(&health, Health::Ready { missing, .. } if missing.is_empty()), "{health:?}");
    Some((fixture, agent))
}

fn script(fixture: &ExecFixture, user: u32, script: &str) -> Launch {
    let mut launch = fixture.script(script);
    launch.params.user = Some(user);
    launch
}

/// Runs a script as `user` and returns its stdout.
fn run(fixture: &ExecFixture, agent: &mut Agent, user: u32, text: &str) -> String {
    if crate::fixture::REUSED.get() {
        // The script follows this task in its slot.
        agent.run_to_completion(&script(fixture, user, "true"));
    }
    // A preloader follows the init, as PID 2.
    let parent = if crate::fixture::FORKED.get() { 2 } else { 1 };
    let launch = script(fixture, user, &format!("test $PPID = {parent} || exit 99; {text}"));
    let end = agent.run_to_completion(&launch);
    let errors = String::from_utf8(fixture.read_log(&launch, Stream::Stderr)).unwrap();
    assert_eq!(end.reason, EndReason::Succeeded, "{text}: {errors}");
    String::from_utf8(fixture.read_log(&launch, Stream::Stdout)).unwrap()
}

#[test]
fn tasks_in_a_reused_slot_are_isolated_like_other_tasks() {
    crate::fixture::REUSED.set(true);
    check_isolation();
    clone_parent_sibling_does_not_keep_shim_alive();
}

#[test]
fn forked_tasks_are_isolated_like_other_tasks() {
    crate::fixture::FORKED.set(true);
    if Capability::Sandboxes.require() {
        check_isolation();
    }
}

fn check_isolation() {
    task_is_unprivileged();
    task_cannot_modify_host();
    seccomp_denies_listed_calls();
    task_cannot_access_another_run();
    run_directory_is_shared_only_within_run();
    common_programs_work_in_sandbox();
    task_can_open_its_standard_streams_by_path();
}

#[test]
fn agent_data_is_hidden_in_any_location() {
    if !Capability::Sandboxes.require() {
        return;
    }

    for parent in ["/opt", "/var/tmp", "/run"] {
        let fixture = ExecFixture::new_in(parent, Best);
        fs::write(fixture.path().join("journal"), "secret").unwrap();
        let mut agent = fixture.start();
        let data = fixture.path().display();
        for _ in 0..2 {
            let seen = run(&fixture, &mut agent, A, &format!("echo 1 > file; ls {data} | wc -l"));
            assert_eq!(seen, "0\n", "{parent}");
        }
    }
}

#[test]
fn clone_parent_sibling_does_not_keep_shim_alive() {
    // Dropping the fixture fails the test if a shim remains.
    let Some((fixture, mut agent)) = privileged_fixture() else { return };
    let call = nix::libc::SYS_clone;
    let flags = nix::libc::CLONE_PARENT | nix::libc::SIGCHLD;
    let program = format!(
        "import ctypes, time; ctypes.CDLL(None).syscall({call}, {flags}, 0, 0, 0, 0) or time.sleep(300)"
    );
    run(&fixture, &mut agent, A, &format!("exec python3 -c '{program}'"));
    assert_eq!(run(&fixture, &mut agent, A, "cat /proc/[0-9]*/comm | grep -c python; true"), "0\n");
}

#[test]
fn task_can_open_its_standard_streams_by_path() {
    let Some((fixture, mut agent)) = privileged_fixture() else { return };
    let text = "set -e; cat /dev/stdin; echo a > /dev/stdout; echo b | tee /dev/stderr";
    assert_eq!(run(&fixture, &mut agent, A, text), "a\nb\n");
}

#[test]
fn task_is_unprivileged() {
    let Some((fixture, mut agent)) = privileged_fixture() else { return };
    let text = run(
        &fixture,
        &mut agent,
        A,
        "test $(whoami) = berth && id -u; id -g; id -G; grep -E '^(Cap|NoNew|Seccomp:)' /proc/self/status",
    );
    let lines: Vec<&str> = text.lines().collect();
    let user = A.to_string();
    assert_eq!(lines[..3], [user.as_str(); 3], "{text}");

    // All five capability sets are empty. Seccomp mode 2 means that a filter is active.
    for line in &lines[3..8] {
        assert!(line.starts_with("Cap") && line.ends_with("0000000000000000"), "{line}");
    }
    assert_eq!(lines[8..], ["NoNewPrivs:\t1", "Seccomp:\t2"]);
}

#[test]
fn task_cannot_modify_host() {
    let Some((fixture, mut agent)) = privileged_fixture() else { return };
    let more = [
        "ls /sys/kernel/debug",
        "date -s 2000-01-01",
        "kill -9 1",
        "cat /proc/1/environ | grep -q .",
        "ls /proc/1/root/",
        "python3 -c 'import socket; socket.socket(socket.AF_VSOCK)'",
        "python3 -c 'import socket; socket.socket(socket.AF_INET, socket.SOCK_RAW, 1)'",
        // A harmless command that must succeed, which proves that the script detects successes.
        "true",
    ];
    assert_eq!(run(&fixture, &mut agent, A, &attack_scripts::host_attacks(&more)), "true\n");
    let seen =
        run(&fixture, &mut agent, A, "echo c > /proc/sysrq-trigger; ls /proc | grep -c '^[0-9]'; ls /");
    let mut lines = seen.lines();

    // At most the init, a preloader, the shell, `ls` and `grep` are visible.
    assert!(lines.next().unwrap().parse::<u32>().unwrap() <= 5, "{seen}");
    assert!(!lines.any(|line| ["home", "root", "boot"].contains(&line)), "{seen}");
}

#[test]
fn seccomp_denies_listed_calls() {
    use nix::libc;
    let Some((fixture, mut agent)) = privileged_fixture() else { return };
    // Without the seccomp filter, each of these calls would succeed or fail with a different error.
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

    // 1 is `EPERM`. `clone3` gets `ENOSYS` (38), which makes the C library fall back to `clone`.
    assert_eq!(run(&fixture, &mut agent, A, &text), "1 1 1 1 1 1 1 38 ");
    if cfg!(target_arch = "x86_64") {
        // This is `getpid` in the x32 ABI, whose different numbers must not bypass the filter.
        let x32_call = "perl -e 'syscall(0x40000027)'; echo $?";
        assert_eq!(run(&fixture, &mut agent, A, x32_call), format!("{}\n", 128 + libc::SIGSYS));
    }
}

#[test]
fn shared_memory_counts_against_memory_limit() {
    let Some((fixture, mut agent)) = privileged_fixture() else { return };
    let mut launch = script(&fixture, A, "head -c 200M /dev/zero > /dev/shm/fill; exec sleep 300");
    launch.params.limits.memory_max = Some(32 << 20);
    assert_eq!(agent.run_to_completion(&launch).reason, EndReason::OomKilled);
}

#[test]
fn task_cannot_fill_the_tmpfs_for_secrets() {
    #[derive(Debug)]
    struct LargeSecret;
    impl SecretSource for LargeSecret {
        fn fetch(&self, _: AttemptHandle) -> Result<Vec<(String, String)>, SecretError> {
            Ok(vec![("pw".into(), "x".repeat(64 << 10))])
        }
    }

    let Some((mut fixture, agent)) = privileged_fixture() else { return };
    drop(agent);
    let tmpfs = fixture.path().join("secrets");
    fixture.secrets = Secrets::new(tmpfs.clone(), Some(Arc::new(LargeSecret)));
    let mut agent = fixture.start();

    let with_secret = |copies: usize| {
        let text = "file=$(readlink pw); dir=$(dirname $file); wc -c < pw; chmod -R u+w $dir; \
                    for path in $file $dir/x; do ! (echo >> $path) || exit; done";
        let mut launch = script(&fixture, A, text);
        let source = FileSource::SecretText(vec![Part::Secret("pw".into()); copies]);
        launch.params.files = vec![LaunchFile { path: "pw".into(), executable: false, source }];
        launch
    };

    // 5,000 copies of 64 KiB are over 300 MiB. One copy fits, but the task must be unable to add to it.
    let huge = with_secret(5_000);
    let writer = with_secret(1);
    agent.executor.start(huge.clone());
    assert!(agent.wait_ended(&huge).reason.text().contains("used up its share"));
    let end = agent.run_to_completion(&writer);
    berth_executors::secrets::unmount(&tmpfs);
    assert_eq!(fixture.read_log(&writer, Stream::Stdout), b"65536\n");
    assert_eq!(end.reason, EndReason::Succeeded);
}

#[test]
fn custom_user_shares_run_directory_only_through_its_group() {
    let Some((mut fixture, agent)) = privileged_fixture() else { return };
    drop(agent);
    fixture.policy.users = vec![4711.into()];
    let dir = fixture.path().join("runs/one");
    let mut launch = script(&fixture, A, &format!("touch {}/file", dir.display()));
    (launch.params.run_dir, launch.params.security.user) = (Some(dir.display().to_string()), Some(4711));
    assert_eq!(fixture.start().run_to_completion(&launch).reason, EndReason::Succeeded);
    let found = fs::metadata(&dir).unwrap();
    assert_eq!((found.uid(), found.gid(), found.permissions().mode() & 0o777), (A, A, 0o770));
}

#[test]
fn task_cannot_access_another_run() {
    let Some((fixture, mut agent)) = privileged_fixture() else { return };
    let secret = script(&fixture, A, attack_scripts::VICTIM);
    agent.executor.start(secret.clone());
    agent.wait_started(&secret);
    crate::fixture::wait_for("the secret", || fixture.read_log(&secret, Stream::Stdout).ends_with(b"up\n"));
    let text = run(&fixture, &mut agent, B, &attack_scripts::attacker(&secret));
    assert!(!text.contains("secret") && !text.contains("order.rec"), "{text}");
    agent.executor.stop(secret.attempt, berth_types::time::Millis(100));
    assert!(matches!(agent.wait_ended(&secret).reason, EndReason::FailedSignal(15)));
}

#[test]
fn run_directory_is_shared_only_within_run() {
    let Some((fixture, mut agent)) = privileged_fixture() else { return };
    let dir = fixture.path().join("runs/one");
    let mut launches = ["echo hello > $RUN/file", "cat $RUN/file"].map(|text| script(&fixture, A, text));
    for launch in &mut launches {
        launch.params.run_dir = Some(dir.display().to_string());
        launch.params.env.push(("RUN".into(), dir.display().to_string()));
        assert_eq!(agent.run_to_completion(launch).reason, EndReason::Succeeded);
    }
    assert_eq!(fixture.read_log(&launches[1], Stream::Stdout), b"hello\n");
    let found = fs::metadata(&dir).unwrap();
    assert_eq!((found.uid(), found.gid(), found.permissions().mode() & 0o777), (A, A, 0o700));
}

#[test]
fn task_sees_policy_paths_and_error_explains_hidden_ones() {
    let mut fixture = ExecFixture::new(Best);
    let dir = fixture.path().join("scripts");
    fs::create_dir(&dir).unwrap();
    let program = dir.join("hello.sh");
    fs::write(&program, "#!/bin/sh\necho hello\ntouch \"$0\" 2>/dev/null || echo fixed\n").unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let path = program.to_str().unwrap();

    let mut agent = fixture.start();
    if !Capability::Sandboxes.require() {
        return;
    }
    let launch = fixture.command(&[path]);
    agent.executor.start(launch.clone());
    let reason = agent.wait_ended(&launch).reason.text().to_owned();
    assert!(reason.contains("not visible in the sandbox") && reason.contains("host_paths"), "{reason}");
    drop(agent);

    fixture.policy.host_paths.push(dir.clone().into());
    let launch = fixture.command(&[path]);
    assert_eq!(fixture.start().run_to_completion(&launch).reason, EndReason::Succeeded);
    assert_eq!(fixture.read_log(&launch, Stream::Stdout), b"hello\nfixed\n");
}

#[test]
fn agent_data_is_hidden_under_visible_directory() {
    if !Capability::Sandboxes.require() {
        return;
    }
    let mut fixture = ExecFixture::new(Best);
    fs::set_permissions(fixture.path(), fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(fixture.path().join("journal"), "secret").unwrap();
    for writable in [false, true] {
        let paths = vec![fixture.path().to_owned().into()];
        fixture.policy = if writable {
            Policy { writable_paths: paths, ..Policy::default() }
        } else {
            Policy { host_paths: paths, ..Policy::default() }
        };
        let mut agent = fixture.start();
        let seen = run(&fixture, &mut agent, A, &format!("echo 1 > file; ls {}", fixture.path().display()));
        assert_eq!(seen, "");
    }
}

#[test]
fn common_programs_work_in_sandbox() {
    let Some((fixture, mut agent)) = privileged_fixture() else { return };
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
        run(&fixture, &mut agent, A, &format!("({need}) >/dev/null"));
    }
}

#[test]
fn volume_persists_and_is_mapped_to_each_run() {
    let Some((fixture, mut agent)) = privileged_fixture() else { return };
    let volume = |read_only| Volume {
        dir: "acme.data.1".to_owned(),
        path: "/var/lib/data".to_owned(),
        read_only,
        exists: false,
    };
    let with_volume = |user: u32, read_only: bool, text: &str| {
        let mut launch = script(&fixture, user, text);
        launch.params.volumes = vec![volume(read_only)];
        launch
    };

    // Each run sees the volume's files as its own, even the private file of an earlier run.
    let first = with_volume(
        A,
        false,
        "umask 077; echo one > /var/lib/data/file; stat -c %u /var/lib/data /var/lib/data/file",
    );
    assert_eq!(agent.run_to_completion(&first).reason, EndReason::Succeeded);
    assert_eq!(fixture.read_log(&first, Stream::Stdout), format!("{A}\n{A}\n").into_bytes());

    let second = with_volume(
        B,
        false,
        "cat /var/lib/data/file; echo two >> /var/lib/data/file; stat -c %u /var/lib/data/file",
    );
    assert_eq!(agent.run_to_completion(&second).reason, EndReason::Succeeded);
    assert_eq!(fixture.read_log(&second, Stream::Stdout), format!("one\n{B}\n").into_bytes());

    let reader = with_volume(B, true, "wc -l < /var/lib/data/file; ! echo three >> /var/lib/data/file");
    assert_eq!(agent.run_to_completion(&reader).reason, EndReason::Succeeded);
    assert_eq!(fixture.read_log(&reader, Stream::Stdout), b"2\n");

    // On the host, the file belongs to neither run, and a task without the volume cannot read it.
    let on_disk = fs::metadata(fixture.path().join("volumes/acme.data.1/files/file")).unwrap();
    assert!(![0, A, B].contains(&on_disk.uid()), "{on_disk:?}");
    let text =
        format!("cat {} 2>&1 | head -c 300", fixture.path().join("volumes/acme.data.1/files/file").display());
    let seen = run(&fixture, &mut agent, A, &text);
    assert!(!seen.contains("one"), "{seen}");
}

#[test]
fn host_directory_files_belong_to_tenant_across_runs() {
    let mut fixture = ExecFixture::new(Best);
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).unwrap();
    fixture.policy = Policy { writable_paths: vec![dir.path().to_owned().into()], ..Policy::default() };
    let mut agent = fixture.start();
    if !Capability::Sandboxes.require() {
        return;
    }

    let file = dir.path().join("file");
    let other = dir.path().join("other");
    fs::write(&other, "of a person").unwrap();

    let mut run_as_tenant = |user: u32, tenant: u32, text: &str| {
        let mut launch = script(&fixture, user, text);
        launch.params.tenant_user = Some(tenant);
        let end = agent.run_to_completion(&launch);
        (end.reason, String::from_utf8(fixture.read_log(&launch, Stream::Stdout)).unwrap())
    };

    let file = file.display();
    let other = other.display();
    let first = run_as_tenant(A, 2_113_929_217, &format!("echo one > {file}; stat -c %u {file}"));
    assert_eq!(first, (EndReason::Succeeded, format!("{A}\n")));

    // Another run of the same tenant can extend that file, but cannot overwrite root's.
    let text = format!("echo two >> {file} && cat {file}; stat -c %u {other}; ! echo mine 2>&- > {other}");
    assert_eq!(run_as_tenant(B, 2_113_929_217, &text), (EndReason::Succeeded, "one\ntwo\n0\n".to_owned()));

    // Another tenant cannot read it, even under the first run's UID.
    let other_tenant = run_as_tenant(A, 2_113_929_218, &format!("! cat {file} 2>&-"));
    assert_eq!(other_tenant, (EndReason::Succeeded, String::new()));
    assert_eq!(fs::metadata(dir.path().join("file")).unwrap().uid(), 2_113_929_217);
}

#[test]
fn task_sees_only_the_host_paths_of_its_tenant() {
    let Some((mut fixture, agent)) = privileged_fixture() else { return };
    drop(agent);
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let lake = dir.path().join("lake");
    [&data, &lake].into_iter().for_each(|dir| fs::create_dir(dir).unwrap());
    fixture.policy.writable_paths = vec![data.join("${tenant}").into()];
    fixture.policy.host_paths = vec![Grant { value: lake, tenants: Tenants::named(&["good"]) }];
    let mut agent = fixture.start();

    // The shell prints the pattern `lak?` unchanged if `lake` is not visible.
    for (tenant, tenant_user, expected) in
        [("good", 2_113_929_217, "data/good/file lake\n"), ("evil", 2_113_929_218, "data/evil/file lak?\n")]
    {
        let text = format!("cd {} && touch data/{tenant}/file && echo data/*/* lak?", dir.path().display());
        let mut launch = script(&fixture, A, &text);
        (launch.params.labels.tenant, launch.params.tenant_user) = (tenant.to_owned(), Some(tenant_user));
        assert_eq!(agent.run_to_completion(&launch).reason, EndReason::Succeeded);
        assert_eq!(fixture.read_log(&launch, Stream::Stdout), expected.as_bytes());
        let created = fs::metadata(data.join(tenant)).unwrap();
        assert_eq!((created.uid(), created.mode() & 0o777), (tenant_user, 0o700));
    }
}

#[test]
fn tenant_symlink_cannot_redirect_volume_mount() {
    let Some((mut fixture, agent)) = privileged_fixture() else { return };
    drop(agent);
    let share = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("/", share.path().join("link")).unwrap();
    fixture.policy.writable_paths = vec![share.path().to_owned().into()];
    let mut agent = fixture.start();
    let with = |paths: &[&str]| {
        let mut launch = script(&fixture, A, "ln -s / /var/run/a/link");
        let volume = |(number, path): (usize, &&str)| Volume {
            dir: number.to_string(),
            path: (*path).into(),
            read_only: false,
            exists: false,
        };
        launch.params.volumes = paths.iter().enumerate().map(volume).collect();
        launch
    };

    // The first task plants a symlink to `/` in a volume. The next ones try to mount another volume through
    // that link, and through the one in the shared directory.
    assert_eq!(agent.run_to_completion(&with(&["/var/run/a"])).reason, EndReason::Succeeded);
    for hostile in
        [with(&["/run/a", "/var/run/a/link/mnt"]), with(&[&format!("{}/link/mnt", share.path().display())])]
    {
        agent.executor.start(hostile.clone());
        let end = agent.wait_ended(&hostile);
        assert!(
            end.reason.text().contains("volume") && end.fault == FailureSource::MissingProgram,
            "{end:?}"
        );
    }
}

#[test]
fn volume_mount_error_names_the_path() {
    let Some((fixture, mut agent)) = privileged_fixture() else { return };
    let mut launch = script(&fixture, A, "true");
    launch.params.volumes = vec![Volume {
        dir: "acme.data.1".to_owned(),
        path: "/usr/no/such/place".to_owned(),
        read_only: false,
        exists: false,
    }];
    agent.executor.start(launch.clone());
    match agent.wait_ended(&launch).reason {
        EndReason::StartFailed(expected) => assert!(expected.contains("/usr/no/such/place"), "{expected}"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn private_network_reaches_remote_hosts_but_not_local_services_or_cloud_endpoints() {
    on_new_host(check_private_network);
}

fn on_new_host(check: fn()) {
    if !Capability::Sandboxes.require() {
        return;
    }
    // A new network namespace stands in for the host. The real host may need the addresses that the test takes over: one is
    // the DNS server of Azure's virtual machines.
    let test = move || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        ip("link set lo up");
        fs::write("/proc/sys/net/ipv4/ip_forward", "0").unwrap();
        check();
    };
    std::thread::spawn(test).join().unwrap();
}

fn ip(arguments: &str) {
    let status = Command::new("ip").args(arguments.split(' ')).status().unwrap();
    assert!(status.success(), "ip {arguments}");
}

fn check_private_network() {
    let remote = RemoteHost::new();
    let Some((mut fixture, mut agent)) = privileged_fixture() else { return };
    let host_listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let name = format!("berth-test-{}", std::process::id());
    let _abstract_listener =
        UnixListener::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();

    // The task binds the port that the host also uses. It then tries the remote host, the host's listener,
    // the cloud's metadata service, and the host's abstract socket. Only the first may answer.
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
        world = RemoteHost::ADDRESS,
        port = host_listener.local_addr().unwrap().port(),
    );
    let script = fixture.path().join("ask.py");
    fs::write(&script, text).unwrap();
    let mut launch = fixture.command(&["python3", "-c", &fs::read_to_string(&script).unwrap()]);
    launch.params.user = Some(A);
    let end = agent.run_to_completion(&launch);
    let output = |stream| String::from_utf8(fixture.read_log(&launch, stream)).unwrap();
    assert_eq!(end.reason, EndReason::Succeeded, "{}", output(Stream::Stderr));
    // Because of NAT, the remote host sees the host's address instead of the task's.
    assert_eq!(output(Stream::Stdout), format!("{}\nrefused\nrefused\nTrue\n", RemoteHost::HOST));

    // The remote host also plays the cloud's host endpoints.
    let reachable = |fixture: &ExecFixture, agent: &mut Agent, tenant: &str| {
        let text = format!(
            "import socket\nfor host in {:?}: socket.socket().connect_ex((host, 80)) or print(host)",
            RemoteHost::CLOUD_ENDPOINTS
        );
        let mut launch = fixture.command(&["python3", "-c", &text]);
        launch.params.user = Some(A);
        launch.params.labels.tenant = tenant.to_owned();
        assert_eq!(agent.run_to_completion(&launch).reason, EndReason::Succeeded);
        String::from_utf8(fixture.read_log(&launch, Stream::Stdout)).unwrap()
    };

    assert_eq!(reachable(&fixture, &mut agent, "good"), "");
    let allowed = "100.100.100.200\n";
    for (tenants, for_evil) in [(Tenants::all(), allowed), (Tenants::named(&["good"]), "")] {
        drop(agent);
        fixture.policy.cloud_endpoints = vec![Grant { value: Ipv4Addr::new(100, 100, 100, 200), tenants }];
        agent = fixture.start();
        // Later tasks reuse the namespaces of earlier ones.
        for (tenant, expected) in [("good", allowed), ("evil", for_evil)] {
            (0..5).for_each(|_| assert_eq!(reachable(&fixture, &mut agent, tenant), expected, "{tenant}"));
        }
    }

    // Nothing repairs the rules while this task runs, because only agents check them periodically.
    let text = "import signal, socket\n\
                signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])\n\
                print('ready', flush=True)\n\
                signal.sigwait([signal.SIGTERM])\n\
                print([socket.socket().connect_ex((host, 80)) == 0 for host in ['168.63.129.16', '203.0.113.2']])";
    let mut launch = fixture.command(&["python3", "-c", text]);
    launch.params.user = Some(A);
    agent.executor.start(launch.clone());
    agent.wait_started(&launch);
    crate::fixture::wait_for("the task", || fixture.read_log(&launch, Stream::Stdout) == b"ready\n");

    // Flush the host's firewall, and then let the task continue with SIGTERM. The cloud endpoint must stay
    // unreachable, and the remote host reachable.
    assert!(Command::new("iptables").arg("-F").status().unwrap().success());
    agent.executor.stop(launch.attempt, berth_types::time::Millis(60_000));
    agent.wait_ended(&launch);
    assert_eq!(fixture.read_log(&launch, Stream::Stdout), b"ready\n[False, True]\n");
    crate::fixture::wait_for("a start to restore the rules", || {
        reachable(&fixture, &mut agent, "evil");
        let rules = Command::new("iptables").args(["-S", "INPUT"]).output().unwrap().stdout;
        String::from_utf8(rules).unwrap().contains("BERTH-TASKS")
    });
    drop(remote);
}

fn python_task(fixture: &ExecFixture, tenant: &str, user: u32, code: &str) -> Launch {
    let mut launch = fixture.command(&["python3", "-c", code]);
    launch.params.user = Some(user);
    launch.params.labels.tenant = tenant.to_owned();
    launch
}

#[test]
fn task_does_not_receive_replies_to_an_earlier_tenant() {
    on_new_host(|| {
        let remote = RemoteHost::new();
        let Some((fixture, mut agent)) = privileged_fixture() else { return };
        let (victim_peer, attacker_peer) = (remote.bind_udp(5001), remote.bind_udp(5002));
        let send_to = |port: u16| {
            format!(
                "import socket\n\
                 own = socket.socket(type=socket.SOCK_DGRAM)\n\
                 own.settimeout(60)\n\
                 own.bind(('', 6000))\n\
                 own.sendto(b'x', ('{}', {port}))\n",
                RemoteHost::ADDRESS
            )
        };
        let victim = python_task(&fixture, "good", A, &send_to(5001));
        assert_eq!(agent.run_to_completion(&victim).reason, EndReason::Succeeded);
        let (_, victim_address) = victim_peer.recv_from(&mut [0]).unwrap();

        // These tasks span several batches of namespaces, so the victim's address can be assigned again.
        let receive = send_to(5002) + "print(own.recv(99).decode())";
        for _ in 0..10 {
            let attacker = python_task(&fixture, "evil", B, &receive);
            agent.executor.start(attacker.clone());
            agent.wait_started(&attacker);
            let (_, attacker_address) = attacker_peer.recv_from(&mut [0]).unwrap();
            victim_peer.send_to(b"secret", victim_address).unwrap();
            attacker_peer.send_to(b"own", attacker_address).unwrap();
            assert_eq!(agent.wait_ended(&attacker).reason, EndReason::Succeeded);
            assert_eq!(fixture.read_log(&attacker, Stream::Stdout), b"own\n");
        }
    });
}

#[test]
fn port_of_an_earlier_task_is_free() {
    let Some((fixture, mut agent)) = privileged_fixture() else { return };
    // The server closes first, which leaves its port in `TIME_WAIT`.
    let code = "import socket\n\
                server = socket.socket()\n\
                server.bind(('', 8080))\n\
                server.listen()\n\
                client = socket.create_connection(('127.0.0.1', 8080))\n\
                server.accept()[0].close()\n\
                client.recv(1)";
    for (tenant, user) in [("good", A), ("good", B), ("evil", B + 1)] {
        for _ in 0..5 {
            let launch = python_task(&fixture, tenant, user, code);
            let end = agent.run_to_completion(&launch);
            let errors = String::from_utf8(fixture.read_log(&launch, Stream::Stderr)).unwrap();
            assert_eq!(end.reason, EndReason::Succeeded, "{tenant}: {errors}");
        }
    }
}

/// A simulated remote host that responds with each client's source address.
struct RemoteHost(std::process::Child);

impl RemoteHost {
    const ADDRESS: &str = "203.0.113.2";
    const HOST: &str = "203.0.113.1";
    const CLOUD_ENDPOINTS: [&str; 2] = ["168.63.129.16", "100.100.100.200"];

    fn namespace() -> String {
        format!("berth-test-{}-world", nix::unistd::gettid())
    }

    fn bind_udp(&self, port: u16) -> UdpSocket {
        let namespace = fs::File::open(format!("/proc/{}/ns/net", self.0.id())).unwrap();
        let bind = move || {
            nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            UdpSocket::bind((RemoteHost::ADDRESS, port)).unwrap()
        };
        let socket = std::thread::spawn(bind).join().unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        socket
    }

    fn new() -> RemoteHost {
        let world = RemoteHost::namespace();
        ip(&format!("netns add {world}"));
        ip(&format!("link add world type veth peer name eth0 netns {world}"));
        ip(&format!("addr add {}/24 dev world", RemoteHost::HOST));
        ip("link set world up");
        ip(&format!("-n {world} addr add {}/24 dev eth0", RemoteHost::ADDRESS));
        ip(&format!("-n {world} link set eth0 up"));

        for address in RemoteHost::CLOUD_ENDPOINTS {
            ip(&format!("-n {world} addr add {address}/32 dev eth0"));
            ip(&format!("route add {address} via {}", RemoteHost::ADDRESS));
        }

        // The server answers each connection with the caller's address as it sees it.
        let text = "import socket\n\
             server = socket.create_server(('', 80))\n\
             while True:\n    \
                 caller, address = server.accept()\n    \
                 caller.sendall(address[0].encode())\n    \
                 caller.close()\n";

        let python = ["netns", "exec", &world, "python3", "-c", text];
        let server = RemoteHost(Command::new("ip").args(python).spawn().unwrap());
        crate::fixture::wait_for("the remote host", || TcpStream::connect((RemoteHost::ADDRESS, 80)).is_ok());
        server
    }
}

impl Drop for RemoteHost {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
        let _ = Command::new("ip").args(["netns", "del", &RemoteHost::namespace()]).status();
    }
}

#[test]
fn task_gets_only_privileges_that_policy_allows() {
    let Some((mut fixture, agent)) = privileged_fixture() else { return };
    drop(agent);

    let requested = SecurityOptions {
        user: Some(0),
        capabilities: vec!["CHOWN".into(), "NET_RAW".into()],
        devices: vec!["/dev/kmsg".into()],
        disable_seccomp: true,
        privileged: false,
    };
    let text = "id -u; grep -E '^(CapEff|Seccomp:)' /proc/self/status; touch f; chown 12345 f; stat -c %u f; ls /dev/kmsg";
    let launch = |security: &SecurityOptions| {
        let mut launch = script(&fixture, A, text);
        launch.params.security = security.clone();
        launch
    };

    let rejected = launch(&requested);
    let mut agent = fixture.start();
    agent.executor.start(rejected.clone());
    let end = agent.wait_ended(&rejected);
    assert!(end.reason.text().contains("policy must set `users = [{ uid = 0, tenants = ["), "{end:?}");

    // The same request succeeds once the policy grants every part of it.
    let allowed = launch(&requested);
    drop(agent);
    fixture.policy.users = vec![0.into()];
    fixture.policy.capabilities = requested.capabilities.iter().map(|name| name.clone().into()).collect();
    fixture.policy.devices = requested.devices.iter().map(|path| PathBuf::from(path).into()).collect();
    fixture.policy.disable_seccomp = true.into();

    let mut agent = fixture.start();
    let end = agent.run_to_completion(&allowed);
    let seen = String::from_utf8(fixture.read_log(&allowed, Stream::Stdout)).unwrap();
    let errors = String::from_utf8(fixture.read_log(&allowed, Stream::Stderr)).unwrap();
    assert_eq!(end.reason, EndReason::Succeeded, "{seen}{errors}");

    // 0x2001 has the bits of `CAP_CHOWN` (0) and `CAP_NET_RAW` (13).
    assert_eq!(seen, "0\nCapEff:\t0000000000002001\nSeccomp:\t0\n12345\n/dev/kmsg\n", "{errors}");
}
