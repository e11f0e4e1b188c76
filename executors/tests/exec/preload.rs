//! Warm starts of `python` tasks: forks of a preloader, and the bytecode cache.

use std::fs;
use std::sync::Arc;

use berth_executors::exec::IsolationChoice::{Best, Plain};
use berth_executors::executor::{Executor, Launch};
use berth_executors::secrets::{self, SecretError, SecretSource, Secrets};
use berth_shim::log::Stream;
use berth_shim::record::{RUN_FILE, Record, RunRecord};
use berth_test_support::require_root;
use berth_types::assignment::{FileSource, LaunchFile, Part};
use berth_types::id::AttemptHandle;
use berth_types::reason::EndReason;
use berth_types::time::Millis;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::fixture::{Agent, ExecFixture, FORKED, python, wait_for};

/// A module that differs each time that it is imported.
const LIBRARY: &str =
    "import os, random\nIMPORT = os.urandom(8).hex()\nMODE = os.environ.get('MODE')\nstate = []\n";
const PRINT_IMPORT: &str = "import library; print(library.IMPORT)";

mod forked {
    use super::*;
    berth_executors::contract_suite!({
        FORKED.set(true);
        ExecFixture::new(Best)
    });
}

#[derive(Debug)]
struct Token;

impl SecretSource for Token {
    fn fetch(&self, _: AttemptHandle) -> Result<Vec<(String, String)>, SecretError> {
        Ok(vec![("token".to_owned(), "s3cr3t".to_owned())])
    }
}

/// A node with an upload that has the module `library`.
struct Node {
    agent: Agent,
    fixture: ExecFixture,
}

impl Node {
    fn new(library: &str) -> Option<Node> {
        Node::new_in("/run", library)
    }

    fn new_in(parent: &str, library: &str) -> Option<Node> {
        let mut fixture = require_root().then(|| ExecFixture::new_in(parent, Best))?;
        fixture.secrets = Secrets::new(fixture.path().join("secrets"), Some(Arc::new(Token)));
        let upload = fixture.path().join("uploads/project/files");
        fs::create_dir_all(&upload).unwrap();
        fs::write(upload.join("library.py"), format!("{LIBRARY}{library}")).unwrap();
        Some(Node { agent: fixture.start(), fixture })
    }

    fn launch(&self, code: &str) -> Launch {
        let mut launch = self.fixture.command(&[]);
        launch.params.program = python(code, &["library"], &[]);
        launch.params.upload = Some("project".to_owned());
        launch.params.limits.memory_max = Some(128 << 20);
        launch
    }

    fn log(&self, launch: &Launch, stream: Stream) -> String {
        String::from_utf8(self.fixture.read_log(launch, stream)).unwrap()
    }

    /// Runs a task that must succeed, and returns its stdout.
    fn run(&mut self, launch: &Launch) -> String {
        let end = self.agent.run_to_completion(launch);
        assert_eq!(end.reason, EndReason::Succeeded, "{}", self.log(launch, Stream::Stderr));
        self.log(launch, Stream::Stdout)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        secrets::unmount(&self.fixture.path().join("secrets"));
    }
}

fn run_record(launch: &Launch) -> RunRecord {
    RunRecord::read(&launch.dir.join(RUN_FILE)).unwrap().unwrap()
}

#[test]
fn tasks_share_the_import_and_nothing_else() {
    const TASK: &str = "
import library, os, random, subprocess, sys
assert not library.state and 'LEFT' not in os.environ and sys.stdin.read() == ''
assert sum(name.isdigit() for name in os.listdir('/proc')) == 2
assert len(os.listdir('/proc/self/fd')) == 4
assert open('/proc/self/cgroup').read().endswith(os.environ['BERTH_NAME'] + '\\n')
for directory in ('.', '/tmp', '/dev/shm'):
    open(f'{directory}/left', 'x').close()
library.state.append(1)
os.environ['LEFT'] = '1'
subprocess.Popen(['sleep', '300'], start_new_session=True)
print(library.IMPORT, len(open('/proc/mounts').readlines()))
print(random.random())";
    let Some(mut node) = Node::new("") else { return };
    let outputs = [(); 3].map(|()| {
        let mut launch = node.launch(TASK);
        launch.params.env.push(("BERTH_NAME".to_owned(), launch.name.clone()));
        node.run(&launch)
    });
    for pair in outputs.windows(2) {
        assert_eq!(pair[0].lines().next(), pair[1].lines().next());
        assert_ne!(pair[0].lines().last(), pair[1].lines().last());
    }
}

#[test]
fn file_that_a_preloaded_module_holds_is_flushed_at_exit() {
    let Some(mut node) = Node::new("def cycle(): pass") else { return };
    let launch =
        node.launch("import library; library.file = open('/dev/stdout', 'w'); library.file.write('kept')");
    assert_eq!(node.run(&launch), "kept");
}

#[test]
fn different_environment_or_user_repeats_the_import() {
    let Some(mut node) = Node::new("") else { return };
    for mode in ["a", "b"] {
        let mut launch = node.launch("import library; print(library.MODE, end='')");
        launch.params.env.push(("MODE".to_owned(), mode.to_owned()));
        assert_eq!(node.run(&launch), mode);
    }
    let first = node.run(&node.launch(PRINT_IMPORT));
    let mut other = node.launch(PRINT_IMPORT);
    other.params.user = Some(1_900_000_007);
    assert_ne!(node.run(&other), first);
}

#[test]
fn secret_reaches_neither_the_preloader_nor_the_next_task() {
    const SEARCH: &str = "
import library, re
print(library.IMPORT)
assert '/secrets/' not in open('/proc/mounts').read()
with open('/proc/self/mem', 'rb', 0) as memory:
    for start, end in re.findall(r'(\\w+)-(\\w+) rw', open('/proc/self/maps').read()):
        memory.seek(int(start, 16))
        assert not re.search(rb's\\dcr\\dt', memory.read(int(end, 16) - int(start, 16)))";
    for parent in ["/run", "/opt", "/tmp"] {
        let Some(mut node) = Node::new_in(parent, "assert '/secrets/' not in open('/proc/mounts').read()")
        else {
            return;
        };
        let mut launch = node
            .launch("import library, os; print(os.environ['TOKEN'], open('token').read(), library.IMPORT)");
        let secret = vec![Part::Secret("token".to_owned())];
        launch.params.secret_env.push(("TOKEN".to_owned(), secret.clone()));
        launch.params.files.push(LaunchFile {
            path: "token".to_owned(),
            executable: false,
            source: FileSource::SecretText(secret),
        });
        let first = node.run(&launch);
        assert_eq!(first, format!("s3cr3t s3cr3t {}", node.run(&node.launch(SEARCH))), "{parent}");
    }
}

#[test]
fn preloaded_memory_counts_toward_every_task() {
    let Some(mut node) = Node::new("ballast = b'x' * (80 << 20)") else { return };
    let first = node.run(&node.launch(PRINT_IMPORT));
    let second = node.launch(PRINT_IMPORT);
    assert!(node.agent.run_to_completion(&second).memory_peak > 80 << 20);
    assert_eq!(node.log(&second, Stream::Stdout), first);
    let greedy = node.launch("more = b'x' * (80 << 20)");
    assert_eq!(node.agent.run_to_completion(&greedy).reason, EndReason::OomKilled);
    assert_ne!(node.run(&node.launch(PRINT_IMPORT)), first);
}

#[test]
fn idle_preloader_is_frozen_is_replaced_if_killed_and_exits() {
    let Some(mut node) = Node::new("") else { return };
    for is_killed in [true, false] {
        let launch = node.launch(PRINT_IMPORT);
        node.run(&launch);
        let preloader = run_record(&launch).task;
        let handle = preloader.open().unwrap();
        let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", preloader.pid)).unwrap();
        assert!(cgroups.ends_with("/parked\n"), "{cgroups}");
        let roots = ExecFixture::cgroup_dirs(&node.fixture.cgroup_root);
        assert!(
            roots
                .iter()
                .any(|root| fs::read(root.join("parked/cgroup.freeze")).is_ok_and(|state| state == b"1\n"))
        );
        if is_killed {
            handle.signal(9).unwrap();
        }
        assert!(handle.exits_within(crate::fixture::TIMEOUT));
    }
}

#[test]
fn imports_can_be_stopped_and_a_fork_dies_with_its_shim() {
    let Some(mut node) = Node::new("import time\nif MODE: print('waiting'); time.sleep(300)") else { return };
    let mut importing = node.launch("pass");
    importing.params.env.push(("MODE".to_owned(), "slow".to_owned()));
    let running = node.launch("import time; print('waiting'); time.sleep(300)");
    for launch in [&importing, &running] {
        node.agent.executor.start(launch.clone());
        node.agent.wait_started(launch);
        wait_for("the output", || node.log(launch, Stream::Stdout) == "waiting\n");
    }
    node.agent.executor.stop(importing.attempt, Millis(60_000));
    assert_eq!(node.agent.wait_ended(&importing).reason, EndReason::FailedSignal(15));
    kill(Pid::from_raw(run_record(&running).shim.pid), Signal::SIGKILL).unwrap();
    assert_eq!(node.agent.wait_ended(&running).reason, EndReason::FailedSignal(9));
}

#[test]
fn modules_that_cannot_be_forked_are_reported() {
    for (library, succeeds, message) in [
        ("import absent", false, "importing `library` raised ModuleNotFoundError"),
        ("raise SystemExit(0)", false, "raised SystemExit"),
        ("os._exit(0)", false, "cannot preload"),
        ("import threading; threading.Timer(300, print).start()", false, "`library` starts a thread"),
        ("import socket; kept = socket.socket()", false, "opens a socket"),
        ("import subprocess; subprocess.Popen(['sleep', '300'])", false, "starts a process"),
        ("os.environ.get('BERTH_OUTPUT')", false, "`library` reads BERTH_OUTPUT"),
        ("kept = open('library.py')", true, "keeps /berth/files/library.py open"),
        ("os.mkdir('/tmp/own')", true, "has created /tmp/own"),
        ("own = random.Random()", true, "`library.own` is preloaded"),
    ] {
        let Some(mut node) = Node::new(library) else { return };
        let launch = node.launch("print('ran')");
        let reason = node.agent.run_to_completion(&launch).reason;
        let text = format!("{reason}: {}", node.log(&launch, Stream::Stderr));
        assert!(text.contains(message) && (reason == EndReason::Succeeded) == succeeds, "{library}: {text}");
        assert_eq!(node.log(&launch, Stream::Stdout) == "ran\n", succeeds);
    }
}

#[test]
fn task_that_cannot_be_forked_runs_and_says_why() {
    let fixture = ExecFixture::new(Plain);
    let mut launch = fixture.command(&[]);
    launch.params.program = python("pass", &["json"], &[]);
    assert_eq!(fixture.start().run_to_completion(&launch).reason, EndReason::Succeeded);
    assert!(
        fixture
            .read_log(&launch, Stream::Stderr)
            .starts_with(b"berth: warning: `preload` has no effect, because")
    );
}

#[test]
fn bytecode_is_cached_per_tenant_read_only_and_never_stale() {
    const TASK: &str = "
import importlib, os, sys
compiled = []
sys.addaudithook(lambda event, args: event == 'compile' and compiled.append(args[1]))
import library
print(library.__file__ in compiled, os.access('__pycache__', os.W_OK))
with open('library.py', 'a') as file:
    file.write('state = 1')
assert importlib.reload(library).state == 1";
    let Some(mut node) = Node::new("") else { return };
    for (tenant, expected) in
        [("a", "True True\n"), ("a", "True True\n"), ("a", "False False\n"), ("b", "True True\n")]
    {
        let mut launch = node.launch("");
        launch.params.program = python(TASK, &[], &[]);
        launch.params.labels.tenant = tenant.to_owned();
        assert_eq!(node.run(&launch), expected);
    }
}
