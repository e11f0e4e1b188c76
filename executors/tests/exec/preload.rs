//! Tests of `python` tasks that are forks of a preloader.
//!
//! A *preloader* is a Python process that imports modules once, and then forks for each task.
//! `python(code, preload, args)` describes such a task. Two tasks that print the same `library.IMPORT` were
//! forked from the same preloader.

use std::fs;
use std::sync::Arc;

use berth_executors::exec::IsolationChoice::{Best, Plain};
use berth_executors::executor::{Executor, Launch};
use berth_executors::secrets::{self, SecretError, SecretSource, Secrets};
use berth_shim::log::Stream;
use berth_shim::record::{RUN_FILE, Record, RunRecord};
use berth_test_support::Capability;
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
    berth_executor_contract::contract_suite!({
        FORKED.set(true);
        ExecFixture::new(Best)
    });
}

#[derive(Debug)]
pub(crate) struct Token;

impl SecretSource for Token {
    fn fetch(&self, _: AttemptHandle) -> Result<Vec<(String, String)>, SecretError> {
        Ok(vec![("token".to_owned(), "s3cr3t".to_owned())])
    }
}

/// A node on which the module `library` is installed. The upload has the module `own`.
struct Node {
    agent: Agent,
    fixture: ExecFixture,
    packages: tempfile::TempDir,
}

impl Node {
    /// Appends `library` to the source of the module. Returns `None` without root.
    fn new(library: &str) -> Option<Node> {
        let mut fixture = Capability::Sandboxes.require().then(|| ExecFixture::new(Best))?;
        fixture.secrets = Secrets::new(fixture.path().join("secrets"), Some(Arc::new(Token)));
        let upload = fixture.path().join("uploads/project/files");
        fs::create_dir_all(&upload).unwrap();
        fs::write(upload.join("own.py"), "").unwrap();

        let packages = tempfile::tempdir_in("/opt").unwrap();
        fs::set_permissions(&packages, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        fs::write(packages.path().join("library.py"), format!("{LIBRARY}{library}")).unwrap();
        Some(Node { agent: fixture.start(), fixture, packages })
    }

    fn launch(&self, code: &str) -> Launch {
        let mut launch = self.fixture.command(&[]);
        launch.params.program = python(code, &["library"], &[]);
        launch.params.upload = Some("project".to_owned());
        launch.params.env.push(("PYTHONPATH".to_owned(), self.packages.path().display().to_string()));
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
    /// Expects three processes (init, preloader, task) and four descriptors (the standard ones and the
    /// listing's).
    const TASK: &str = "
import library, os, random, sys
assert not library.state and 'LEFT' not in os.environ and sys.stdin.read() == ''
assert sum(name.isdigit() for name in os.listdir('/proc')) == 3
assert len(os.listdir('/proc/self/fd')) == 4
for directory in ('.', '/tmp', '/dev/shm'):
    open(f'{directory}/left', 'x').close()
library.state.append(1)
os.environ['LEFT'] = '1'
print(library.IMPORT, len(open('/proc/mounts').readlines()))
print(random.random())";
    let Some(mut node) = Node::new("") else { return };
    let outputs = [(); 3].map(|()| node.run(&node.launch(TASK)));

    // The import and the number of mounts are the same, but the random numbers differ.
    for pair in outputs.windows(2) {
        assert_eq!(pair[0].lines().next(), pair[1].lines().next());
        assert_ne!(pair[0].lines().last(), pair[1].lines().last());
    }
}

/// Each program leaves output that depends on the interpreter's shutdown. A fork must write at least as much
/// of it as an ordinary interpreter does.
#[test]
fn exit_of_a_fork_keeps_what_that_of_an_interpreter_keeps() {
    const IMPORTS: &str = "import atexit, ctypes, gzip, library, sys, threading, weakref";
    let Some(mut node) = Node::new("class Holder: pass") else { return };
    for code in [
        "file = open('/tmp/out', 'w'); file.write('kept')",
        "cycle = [open('/tmp/out', 'wb', 0)]; cycle.append(cycle); cycle[0].write(b'kept')",
        "library.file = open('/tmp/out', 'w'); library.file.write('kept')",
        "library.state.append(open('/tmp/out', 'w')); library.state[0].write('kept')",
        "library.Holder.file = open('/tmp/out', 'w'); library.Holder.file.write('kept')",
        "file = gzip.GzipFile('/tmp/out', 'w', mtime=0); file.write(b'kept')",
        "c = ctypes.CDLL(None); c.fopen.restype = P = ctypes.c_void_p; c.fputs(b'kept', P(c.fopen(b'/tmp/out', b'w')))",
        "ctypes.CDLL(None).printf(b'kept')",
        "sys.stdout.reconfigure(write_through=False); print('kept', end='')",
        "sys.stdout = open(1, 'w', closefd=False); print('kept')",
        "atexit.register(print, 'kept'); weakref.finalize(library.Holder, print, 'too')",
        "threading.Thread(target=lambda: print(threading.main_thread().join())).start()",
        "class Last:\n  def __del__(self, write=sys.stdout.write): write('kept')\nlibrary.state.append(Last())",
    ] {
        let [forked, ordinary] = [&["library"][..], &[]].map(|preload| {
            let mut launch = node.launch("");
            launch.params.program = python(&format!("{IMPORTS}\n{code}"), preload, &[]);
            let printed = node.run(&launch).into_bytes();
            fs::read(launch.dir.join("task/tmp/out")).unwrap_or(printed)
        });
        assert!(forked.starts_with(&ordinary), "{code}: {forked:?} {ordinary:?}");
    }
}

#[test]
fn preloaded_object_is_finalized() {
    let library = "class Buffer(list):\n  def __del__(self, write=os.write): write(1, b''.join(self))\nbuffer = Buffer()";
    let Some(mut node) = Node::new(library) else { return };
    assert_eq!(node.run(&node.launch("import library; library.buffer.append(b'kept')")), "kept");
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
fn secret_does_not_reach_the_next_task() {
    /// Searches the task's own memory. It uses a pattern, so that its source does not contain the secret.
    const SEARCH: &str = "
import re
assert '/secrets' not in open('/proc/mounts').read()
with open('/proc/self/mem', 'rb', 0) as memory:
    for start, end in re.findall(r'(\\w+)-(\\w+) rw', open('/proc/self/maps').read()):
        memory.seek(int(start, 16))
        assert not re.search(rb's\\dcr\\dt', memory.read(int(end, 16) - int(start, 16)))";
    let Some(mut node) = Node::new("") else { return };
    let mut launch =
        node.launch("import library, os; print(os.environ['TOKEN'].upper(), open('token').read())");
    let secret = vec![Part::Secret("token".to_owned())];
    launch.params.secret_env.push(("TOKEN".to_owned(), secret.clone()));
    launch.params.files.push(LaunchFile {
        path: "token".to_owned(),
        executable: false,
        source: FileSource::SecretText(secret),
    });
    assert_eq!(node.run(&launch), "S3CR3T ******\n");
    node.run(&node.launch(SEARCH));
}

#[test]
fn preloaded_memory_counts_toward_every_task() {
    let Some(mut node) = Node::new("ballast = b'x' * (80 << 20)") else { return };
    let first = node.run(&node.launch(PRINT_IMPORT));
    let second = node.launch(PRINT_IMPORT);
    assert!(node.agent.run_to_completion(&second).memory_peak > 80 << 20);
    assert_eq!(node.log(&second, Stream::Stdout), first);

    // 80 preloaded and 80 new MiB exceed the limit of 128. The task after that needs a new preloader.
    let greedy = node.launch("more = b'x' * (80 << 20)");
    assert_eq!(node.agent.run_to_completion(&greedy).reason, EndReason::OomKilled);
    assert_ne!(node.run(&node.launch(PRINT_IMPORT)), first);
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
        ("kept = open('own.py')", false, "keeps /berth/files/own.py open"),
        ("import own", false, "imports `own`, which is part of the project"),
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
fn task_that_cannot_be_forked_gets_an_interpreter() {
    let fixture = ExecFixture::new(Plain);
    let mut launch = fixture.command(&[]);
    launch.params.program = python("pass", &["json"], &[]);
    assert_eq!(fixture.start().run_to_completion(&launch).reason, EndReason::Succeeded);
    let stderr = String::from_utf8(fixture.read_log(&launch, Stream::Stderr)).unwrap();
    assert!(stderr.contains("`preload` has no effect"), "{stderr}");

    // The user has not asked for this module.
    let Some(mut node) = Node::new("") else { return };
    fs::write(node.packages.path().join("numpy.py"), "import socket; kept = socket.socket()").unwrap();
    for _ in 0..2 {
        let mut launch = node.launch("");
        launch.params.program = python("import numpy, os; print(os.getppid())", &["numpy"], &[]);

        // The parent is the init (PID 1), so the task has silently fallen back to its own interpreter.
        assert_eq!(node.run(&launch), "1\n");
        assert_eq!(node.log(&launch, Stream::Stderr), "");
    }
}
