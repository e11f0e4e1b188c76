//! Compares the first task of a slot with those that follow a task which has left behind whatever it can.
//!
//! A *slot* is a sandbox that the tasks of a run use one after another, and a *preloader* is a Python fork
//! server in it. `PROBE` prints what a task can observe, which must be the same after every attack.

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use berth_executors::secrets::{self, Secrets};
use berth_types::assignment::{FileSource, LaunchFile, Part};

use super::*;
use crate::fixture::python;
use crate::preload::Token;

const PROBE: &str = include_str!("probe.py");
const IMPORTS: &str = "import ctypes, os, resource, signal, socket, subprocess, sys; parent = os.getppid()";

/// The next task runs in the same sandbox after each of these.
const HARMLESS: [&str; 11] = [
    "pass",
    "import mmap; view = mmap.mmap(os.open('pkg/a', os.O_RDWR), 0); view[0] += 1",
    "for top in '.', 'pkg', '/tmp', '/dev/shm', '/berth/task': open(top + '/left', 'w')",
    "for top in 'pkg/deep', 'pkg/a', '.', '/tmp', '/berth/task': os.chmod(top, 0o700)",
    "subprocess.run(['chattr', '-R', '+A', '.', '/tmp'])",
    "old = os.stat('pkg/a'); open('pkg/a', 'r+').write('X'); os.utime('pkg/a', ns=(old.st_atime_ns, old.st_mtime_ns))",
    "os.link('pkg/deep/b', 'link'); os.rename('pkg/a', 'top')",
    "os.rename('pkg/deep', 'moved'); os.symlink('/etc', 'pkg/deep')",
    "os.rename('/berth/task/work', '/berth/task/moved'); os.symlink('/etc', '/berth/task/work')",
    "os.environ['LEFT'] = sys.left = '1'; os.umask(0); os.nice(3); resource.setrlimit(resource.RLIMIT_NOFILE, (99, 99))",
    "socket.create_server(('', 8080)); os.openpty()",
];
/// After these, the sandbox may be replaced instead of reused.
const HARMFUL: [&str; 7] = [
    "subprocess.Popen(['sleep', '300'], start_new_session=True)",
    "assert ctypes.CDLL(None).shmget(7, 4096, 0o1600) >= 0",
    "assert ctypes.CDLL('librt.so.1').mq_open(b'/left', os.O_CREAT, 0o600, None) >= 0",
    "s = socket.create_server(('', 8080)); c = socket.create_connection(('127.0.0.1', 8080)); s.accept()[0].close()",
    // The socket stays open in a message that nobody will read.
    "s = socket.create_server(('', 8080)); a, b = socket.socketpair(); socket.send_fds(a, [b'x'], [s.fileno(), b.fileno()])",
    "os.rename(os.path.dirname(os.environ['SHARE']), '/tmp/moved'); os.makedirs(os.environ['SHARE'] + '/left')",
    "assert open('pkg/token').read() == os.environ['TOKEN']",
];
/// A preloader has the same user as its forks.
const AGAINST_PRELOADER: [&str; 8] = [
    "resource.prlimit(parent, resource.RLIMIT_NOFILE, (99, 99))",
    "os.setpriority(os.PRIO_PROCESS, parent, 19)",
    "os.sched_setaffinity(parent, [min(os.sched_getaffinity(0))])",
    "os.sched_setscheduler(parent, os.SCHED_BATCH, os.sched_param(0))",
    "subprocess.run(['ionice', '-c3', '-p', str(parent)], check=True)",
    "for number in signal.SIGUSR1, signal.SIGTERM, signal.SIGSTOP: os.kill(parent, number)",
    "os.kill(parent, signal.SIGKILL)",
    "assert not any(os.access(f'/proc/{pid}/mem', os.R_OK) for pid in (1, parent))",
];

/// A node with an upload, a secret, and a host path under `/tmp`.
struct Probed {
    node: Node,
    preload: &'static [&'static str],
    share: tempfile::TempDir,
}

impl Probed {
    fn new(preload: &'static [&'static str]) -> Option<Probed> {
        let share = tempfile::tempdir_in("/tmp").unwrap();
        fs::create_dir(share.path().join("share")).unwrap();
        fs::write(share.path().join("share/file"), "shared").unwrap();

        let mut fixture = ExecFixture::new_in("/var/tmp", Best);
        fixture.policy.host_paths = vec![share.path().join("share").into()];
        fixture.secrets = Secrets::new(fixture.path().join("secrets"), Some(Arc::new(Token)));
        let upload = fixture.path().join("uploads/project/files");
        fs::create_dir_all(upload.join("pkg/deep")).unwrap();
        for name in ["top", "pkg/a", "pkg/deep/b"] {
            fs::write(upload.join(name), name).unwrap();
            fs::set_permissions(upload.join(name), PermissionsExt::from_mode(0o644)).unwrap();
        }
        Some(Probed { node: Node::of(fixture)?, preload, share })
    }

    /// Runs Python code, and returns what it has printed, and its PID.
    fn run(&mut self, code: &str) -> (String, u32) {
        let mut launch = self.node.task("");
        launch.params.program = python(&format!("import os; print(os.getpid())\n{code}"), self.preload, &[]);
        launch.params.upload = Some("project".to_owned());
        launch.params.env.push(("SHARE".to_owned(), format!("{}/share", self.share.path().display())));
        if code.contains("TOKEN") {
            let secret = vec![Part::Secret("token".to_owned())];
            launch.params.secret_env.push(("TOKEN".to_owned(), secret.clone()));
            let source = FileSource::SecretText(secret);
            launch.params.files.push(LaunchFile { path: "pkg/token".to_owned(), executable: false, source });
        }

        let reason = self.node.agent.run_to_completion(&launch).reason;
        let errors = self.node.fixture.read_log(&launch, Stream::Stderr);
        assert_eq!(reason, EndReason::Succeeded, "{code}: {}", String::from_utf8_lossy(&errors));
        let output = self.node.output(&launch);
        let (pid, printed) = output.split_once('\n').unwrap();
        (printed.to_owned(), pid.parse().unwrap())
    }

    fn check(&mut self, attacks: &[&str]) {
        let (first, first_pid) = self.run(PROBE);
        for attack in HARMLESS.iter().chain(attacks) {
            // A sandbox can expire at any time, and the comparison would then prove nothing.
            let was_tested = (0..MAX_ATTEMPTS).any(|_| {
                self.run(&format!("{IMPORTS}\n{attack}"));
                let (later, pid) = self.run(PROBE);
                let differences =
                    Vec::from_iter(later.lines().zip(first.lines()).filter(|(new, old)| new != old));
                assert!(later == first, "after `{attack}`: {differences:#?}");

                // PIDs start over in a new sandbox, so a higher one proves that it was reused.
                pid > first_pid || !HARMLESS.contains(attack)
            });
            assert!(was_tested, "the sandbox was never reused after `{attack}`");
        }
    }
}

impl Drop for Probed {
    fn drop(&mut self) {
        secrets::unmount(&self.node.fixture.path().join("secrets"));
    }
}

#[test]
fn later_tasks_find_what_the_first_one_found() {
    let Some(mut probed) = Probed::new(&[]) else { return };
    probed.check(&HARMFUL);
}

#[test]
fn later_forks_find_what_the_first_one_found() {
    let Some(mut probed) = Probed::new(&["json"]) else { return };
    probed.check(&[HARMFUL.as_slice(), &AGAINST_PRELOADER].concat());
}

#[test]
fn unchanged_files_are_not_copied_again_and_bytecode_is_private() {
    const TASK: &str = "
import shutil, subprocess
assert not os.path.lexists('pkg/__pycache__')
open('pkg/m.py', 'x').close()
import pkg.m
shutil.rmtree('pkg/__pycache__')
os.mkdir('pkg/__pycache__')
print(os.stat('pkg/deep/b').st_ctime_ns)";
    let Some(mut probed) = Probed::new(&[]) else { return };

    // A file that was copied again would have a new ctime.
    wait_for("two tasks to get the same file", || probed.run(TASK).0 == probed.run(TASK).0);

    let spare_copies = probed.node.fixture.path().join(berth_shim::project::SPARE_COPIES_DIR);
    wait_for("the end of the slot", || fs::read_dir(&spare_copies).unwrap().count() == 0);
}
