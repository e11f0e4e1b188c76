//! `python` tasks, with the real uv and a local package index.
//!
//! The index has versions 1 and 2 of the package `alpha`, whose command prints `tool` and the version. It
//! stalls lookups while the file `hold` exists, and answers 401 under `/private` to everyone but `ann`. An
//! *upload* is a project directory that was submitted with a job. `Best` is the strongest isolation that the
//! host supports, and `Plain` is none.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use berth_executors::exec::IsolationChoice::{self, Best, Plain};
use berth_executors::executor::{AttemptResult, Event, Executor, Launch, Program};
use berth_executors::secrets::{SecretError, SecretSource, Secrets};
use berth_shim::log::Stream;
use berth_shim::record::{RUN_FILE, Record, RunRecord};
use berth_test_support::{Capability, require_variable};
use berth_types::id::AttemptHandle;
use berth_types::id::TenantId;
use berth_types::job_spec::{Network, PackageIndex, Python, PythonEntry};
use berth_types::model::UserIds;
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::Millis;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::fixture::{Agent, ExecFixture, wait_for};

/// A build syncs its file system, which can be slow on a busy host.
const BUILD_TIMEOUT: Duration = Duration::from_secs(180);
const PRINT_VERSION: &str = "import alpha; print(alpha.VERSION)";

/// A node and its default index.
struct Node {
    fixture: ExecFixture,
    server: Child,
    url: String,
}

impl Node {
    fn new(isolation: IsolationChoice) -> Option<Node> {
        let uv_dir = require_variable("BERTH_TEST_UV")?;
        let mut fixture = ExecFixture::new_in("/tmp", isolation);
        let mut server = Command::new("python3")
            .args(["-c", include_str!("../support/package_index.py")])
            .current_dir(fixture.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let port = BufReader::new(server.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        let url = format!("http://127.0.0.1:{port}");
        fixture.python.search_path = vec![uv_dir];
        fixture.python.index = Some(format!("{url}/simple"));
        Some(Node { fixture, server, url })
    }

    fn sandboxed() -> Option<Node> {
        if !Capability::Sandboxes.require() {
            return None;
        }
        Node::new(Best)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.fixture.path().join(name)
    }

    /// Writes an upload, and returns its directory.
    fn upload(&self, name: &str, files: &[(&str, &str)]) -> PathBuf {
        let dir = self.path(&format!("uploads/{name}/files"));
        for (path, text) in files {
            fs::create_dir_all(dir.join(path).parent().unwrap()).unwrap();
            fs::write(dir.join(path), text).unwrap();
        }
        dir
    }

    /// Returns a launch with a user of its own.
    fn launch(&self, python: Python) -> Launch {
        let mut launch = self.fixture.command(&[]);
        launch.params.program = Program::Python { python, args: vec!["argument".to_owned()] };
        launch.params.runtime.network = Some(Network::Host);
        launch.params.limits.memory_max = Some(256 << 20);
        launch.params.limits.pids = 4_096;
        launch.params.user = Some(UserIds::FIRST_MIN + u32::try_from(launch.attempt.0).unwrap());
        launch
    }

    fn log(&self, launch: &Launch, stream: Stream) -> String {
        String::from_utf8(self.fixture.read_log(launch, stream)).unwrap()
    }

    /// Runs a task that must succeed, and returns its stdout.
    fn run(&self, agent: &mut Agent, launch: &Launch) -> String {
        agent.executor.start(launch.clone());
        assert_eq!(next_end(agent).reason, EndReason::Succeeded, "{}", self.log(launch, Stream::Stderr));
        self.log(launch, Stream::Stdout)
    }

    /// Returns how often a package has been looked up: once to resolve it, and once to install it.
    fn requests(&self) -> usize {
        fs::read_to_string(self.path("requests")).unwrap_or_default().lines().count()
    }

    fn environments(&self) -> usize {
        fs::read_dir(self.path("venvs"))
            .unwrap()
            .flatten()
            .filter(|entry| entry.path().join("venv").exists())
            .count()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // Waiting closes the server's stdin.
        let _ = self.server.wait();
    }
}

fn code(text: &str, requirements: &[&str]) -> Python {
    let requirements = requirements.iter().map(ToString::to_string).collect();
    Python {
        entry: PythonEntry::Code(text.to_owned()),
        requirements,
        dependencies: None,
        index: None,
        preload: Vec::new(),
    }
}

fn next_end(agent: &Agent) -> AttemptResult {
    loop {
        if let Event::Ended { end, .. } = agent.events.recv_timeout(BUILD_TIMEOUT).unwrap() {
            return end;
        }
    }
}

/// Runs a task that must fail to start, and returns the message.
fn start_failure(agent: &mut Agent, launch: Launch, fault: FailureSource) -> String {
    agent.executor.start(launch);
    let end = next_end(agent);
    assert!(matches!(end.reason, EndReason::StartFailed(_)) && end.fault == fault, "{end:?}");
    end.reason.to_string()
}

#[test]
fn each_tenant_builds_its_own_read_only_environment_once() {
    const CHECKS: &str = "
import alpha, os, subprocess
assert os.path.exists(alpha.__cached__)
assert os.statvfs(alpha.__file__).f_flag & os.ST_RDONLY
assert not os.path.exists(os.environ['CACHE'])
subprocess.run(['alpha'], check=True)";
    let Some(node) = Node::sandboxed() else { return };
    let mut agent = node.fixture.start();

    // Columns: the tenant's ID, and the total number of builds after its task.
    for (tenant, builds) in [(1, 1), (1, 1), (2, 2), (2, 2)] {
        let mut launch = node.launch(code(CHECKS, &["alpha"]));
        launch.params.labels.tenant_id = TenantId(tenant);
        launch.params.env.push(("CACHE".to_owned(), node.path("venvs").display().to_string()));
        assert_eq!(node.run(&mut agent, &launch), "tool 2\n");
        assert_eq!((node.requests(), node.environments()), (2 * builds, builds));
    }
}

#[test]
fn concurrent_tasks_share_a_build_despite_kills_and_restarts() {
    let Some(node) = Node::new(Best) else { return };
    let mut agent = node.fixture.start();
    fs::write(node.path("hold"), "").unwrap();
    let [killed, stopped, first, second] = [(); 4].map(|()| node.launch(code(PRINT_VERSION, &["alpha"])));

    // One task begins the build and hangs on the index. The other three wait for it.
    agent.executor.start(killed.clone());
    wait_for("the first build", || node.requests() == 1);
    for launch in [&stopped, &first, &second] {
        agent.executor.start(launch.clone());
        wait_for("the task to wait", || {
            node.log(launch, Stream::Stderr).contains("waiting for another task")
        });
    }

    // A waiting task can be stopped. When the builder is killed, one of the remaining two takes over.
    agent.executor.stop(stopped.attempt, Millis(60_000));
    assert_eq!(next_end(&agent).reason, EndReason::FailedSignal(15));
    let shim = RunRecord::read(&killed.dir.join(RUN_FILE)).unwrap().unwrap().shim;
    kill(Pid::from_raw(shim.pid), Signal::SIGKILL).unwrap();
    assert_eq!(next_end(&agent).reason, EndReason::FailedSignal(9));
    wait_for("another task to take over", || node.requests() == 2);
    assert_eq!(node.environments(), 0);

    // That build continues across a restart of the agent, and serves both tasks.
    drop(agent);
    let mut agent = node.fixture.start();
    agent.executor.recover(vec![first.clone(), second.clone()]).unwrap();
    fs::remove_file(node.path("hold")).unwrap();
    assert_eq!([(); 2].map(|()| next_end(&agent).reason), [EndReason::Succeeded, EndReason::Succeeded]);
    assert_eq!([first, second].map(|launch| node.log(&launch, Stream::Stdout)), ["2\n", "2\n"]);

    // One lookup by the killed build, and two by the complete one.
    assert_eq!(node.requests(), 3);
}

#[test]
fn failed_build_is_the_fault_of_the_task_and_shows_the_resolver_message() {
    let Some(node) = Node::new(Best) else { return };
    let launch = node.launch(code(PRINT_VERSION, &["alpha==3"]));
    let message = start_failure(&mut node.fixture.start(), launch, FailureSource::Task);
    assert!(message.contains("there is no version of alpha==3"), "{message}");
    assert_eq!(node.environments(), 0);
}

/// The limits of TOML parsers on nesting and on dotted keys multiply, which overflows their stack.
#[test]
fn hostile_toml_fails_only_its_own_attempt() {
    let Some(node) = Node::new(Best) else { return };
    let mut agent = node.fixture.start();

    let key = ["a"; 70].join(".");
    let toml = format!("dependencies = {}1{}", format!("{{{key}=").repeat(70), "}".repeat(70));
    let script = node.launch(code(&format!("# /// script\n# {toml}\n# ///\n"), &[]));
    start_failure(&mut agent, script, FailureSource::Task);

    for (name, file) in [("project", "pyproject.toml"), ("settings", "uv.toml")] {
        node.upload(name, &[(file, &toml), ("requirements.txt", "alpha==3")]);
        let mut launch = node.launch(code("pass", &[]));
        launch.params.upload = Some(name.to_owned());
        start_failure(&mut agent, launch, FailureSource::Task);
    }

    assert_eq!(node.run(&mut agent, &node.launch(code(PRINT_VERSION, &["alpha"]))), "2\n");
}

#[test]
fn required_version_applies_without_dependencies_beside_it() {
    let Some(node) = Node::new(Best) else { return };
    let mut agent = node.fixture.start();
    for (name, requirements) in [("none", ""), ("listed", "alpha")] {
        node.upload(
            name,
            &[("pyproject.toml", "project.requires-python = '>=4'"), ("requirements.txt", requirements)],
        );
        let mut launch = node.launch(code("pass", &[]));
        launch.params.upload = Some(name.to_owned());
        let message = start_failure(&mut agent, launch, FailureSource::Task);
        assert!(message.contains("No interpreter found"), "{message}");
    }
}

#[test]
fn tasks_with_different_proxies_share_no_environment() {
    let Some(node) = Node::new(Best) else { return };
    let mut agent = node.fixture.start();
    for proxy in ["http://a.invalid", "http://b.invalid"] {
        let mut launch = node.launch(code("# /// script\n# requires-python = '>=3.8'\n# ///", &[]));
        launch.params.env.push(("https_proxy".to_owned(), proxy.to_owned()));
        node.run(&mut agent, &launch);
    }
    assert_eq!(node.environments(), 2);
}

#[test]
fn uv_is_needed_only_for_dependencies() {
    let Some(mut node) = Node::new(Best) else { return };
    node.fixture.python.search_path.clear();
    let mut agent = node.fixture.start();
    let launch = node.launch(code("import sys; print(sys.argv[1:])", &[]));
    assert_eq!(node.run(&mut agent, &launch), "['argument']\n");
    let launch = node.launch(code(PRINT_VERSION, &["alpha"]));
    assert!(start_failure(&mut agent, launch, FailureSource::MissingProgram).contains("`uv`"));
}

#[test]
fn installs_what_the_upload_declares() {
    for isolation in [Best, Plain] {
        let Some(node) = Node::new(isolation) else { return };
        let mut agent = node.fixture.start();
        let upload = |name, files: &[(&str, &str)]| {
            node.upload(name, &[("main.py", "import helper"), ("src/helper.py", PRINT_VERSION)]);
            node.upload(name, files)
        };

        upload("inline", &[("main.py", "# /// script\n# dependencies = ['alpha<2']\n# ///\nimport helper")]);
        upload("included", &[("requirements.txt", "-r base.txt"), ("base.txt", "alpha==1")]);
        upload("changed", &[("requirements.txt", "-r base.txt"), ("base.txt", "alpha==2")]);
        upload(
            "tools-only",
            &[("pyproject.toml", "[tool.a]\ndependencies = ['b']"), ("requirements.txt", "alpha==1")],
        );
        upload(
            "project",
            &[
                ("pyproject.toml", "project = { name = 'p', version = '1', dependencies = ['alpha==2'] }"),
                ("requirements.txt", "alpha"),
            ],
        );

        // The last upload has a lock file from uv itself, which pins the older version.
        let project =
            "[project]\nname = 'p'\nversion = '1'\nrequires-python = '>=3.8'\ndependencies = ['alpha']";
        let locked = Command::new(node.fixture.python.search_path[0].join("uv"))
            .args(["lock", "--no-cache", "--upgrade-package=alpha==1"])
            .arg(format!("--default-index={}/origin", node.url))
            .current_dir(upload("locked", &[("pyproject.toml", project)]))
            .output()
            .unwrap();
        assert!(locked.status.success(), "{locked:?}");

        for (name, version) in [
            ("inline", "1\n"),
            ("included", "1\n"),
            ("changed", "2\n"),
            ("tools-only", "1\n"),
            ("project", "2\n"),
            ("locked", "1\n"),
        ] {
            let mut launch =
                node.launch(Python { entry: PythonEntry::Script("main.py".to_owned()), ..code("", &[]) });
            launch.params.upload = Some(name.to_owned());
            assert_eq!(node.run(&mut agent, &launch), version, "{name}");
        }
    }
}

#[test]
fn installs_exactly_the_pins_and_shares_them_between_uploads() {
    let Some(node) = Node::new(Best) else { return };
    let mut agent = node.fixture.start();

    // An upload's name doubles as its `pyproject.toml`, so it is valid TOML and makes each upload different.
    let launch = |upload: &str, requirement: &str, pins: &str| {
        let python = code(PRINT_VERSION, &[requirement]);
        node.upload(upload, &[(&python.pins_path(), pins), ("pyproject.toml", upload)]);
        let mut launch = node.launch(python);
        launch.params.upload = Some(upload.to_owned());
        launch
    };

    assert_eq!(node.run(&mut agent, &launch("a=1", "alpha", "alpha==1\n")), "1\n");
    assert_eq!(node.run(&mut agent, &launch("a=2", "alpha>0", "alpha==1\n")), "1\n");
    assert_eq!(node.environments(), 1);

    let forged = launch("a=3", "alpha", &format!("alpha==1 --hash=sha256:{}\n", "0".repeat(64)));
    let message = start_failure(&mut agent, forged, FailureSource::Task);
    assert!(message.contains("Hash mismatch"), "{message}");
}

#[derive(Debug)]
struct IndexPassword;

impl SecretSource for IndexPassword {
    fn fetch(&self, _: AttemptHandle) -> Result<Vec<(String, String)>, SecretError> {
        Ok(vec![("token".to_owned(), "s3cr3t/p@ss".to_owned())])
    }
}

#[test]
fn index_password_reaches_only_the_index() {
    let Some(mut node) = Node::new(Best) else { return };
    node.fixture.secrets = Secrets::new(node.path("secrets"), Some(Arc::new(IndexPassword)));
    let mut agent = node.fixture.start();
    let launch = |user: &str| {
        let index = PackageIndex {
            url: format!("{}/private", node.url),
            username: Some(user.to_owned()),
            password_secret: Some("token".to_owned()),
        };
        node.launch(Python { index: Some(index), ..code("import alpha, os; print(os.environ)", &["alpha"]) })
    };
    node.run(&mut agent, &launch("ann"));
    let message = start_failure(&mut agent, launch("bob"), FailureSource::Task);
    assert!(message.contains("401"), "{message}");
    let found = Command::new("grep").args(["-rl", "s3cr3t"]).arg(node.fixture.path()).output().unwrap();

    // `grep` exits with 1 if no file contains the password.
    assert_eq!(found.status.code(), Some(1), "{found:?}");
    berth_executors::secrets::unmount(&node.path("secrets"));
}

#[test]
fn password_of_the_nodes_index_reaches_only_tenants_that_are_granted_it() {
    let Some(mut node) = Node::new(Best) else { return };
    let private = format!("{}/private", node.url.replace("://", "://ann:s3cr3t%2Fp%40ss@"));
    node.fixture.python.index = Some(private.clone());
    node.fixture.python.extra_indexes = vec![private];

    let denied = node.launch(code(PRINT_VERSION, &["alpha"]));
    let dir = denied.dir.clone();
    let message = start_failure(&mut node.fixture.start(), denied, FailureSource::Task);
    assert!(message.contains("grant `index_password`"), "{message}");
    let found = Command::new("grep").args(["-rl", "s3cr3t"]).arg(dir).output().unwrap();
    assert_eq!(found.status.code(), Some(1), "{found:?}");

    node.fixture.policy.index_password = true.into();
    let granted = node.launch(code(PRINT_VERSION, &["alpha"]));
    assert_eq!(node.run(&mut node.fixture.start(), &granted), "2\n");
}

#[test]
fn hostile_build_sees_neither_cache_nor_task_and_cannot_publish_a_symlink() {
    let Some(mut node) = Node::sandboxed() else { return };
    // A package's build backend can do whatever uv can. With `sh` as uv, `uv venv` runs the project's file `venv`.
    let tools = node.path("tools");
    fs::create_dir(&tools).unwrap();
    fs::copy("/bin/sh", tools.join("uv")).unwrap();
    node.fixture.python.search_path = vec![tools];
    let mut launch = node.launch(code("pass", &[]));
    launch.params.upload = Some("hostile".to_owned());

    // The empty loop leaves the last argument, the environment's path, in `$output`. The symlink is created
    // only if both directories are hidden, so the expected error proves that too.
    let attack = format!(
        "for output; do :; done; ! ls {} && ! ls {} && ln -s work \"$output\"",
        node.path("venvs").display(),
        launch.dir.join(berth_shim::TMP_DIR).display()
    );
    node.upload("hostile", &[(&code("pass", &[]).pins_path(), "a"), ("venv", attack.as_str()), ("pip", "")]);
    let message = start_failure(&mut node.fixture.start(), launch, FailureSource::Task);
    assert!(message.contains("cannot add it to the cache: not a directory"), "{message}");
}

#[test]
fn index_of_a_project_overrides_that_of_the_node() {
    let Some(node) = Node::new(Best) else { return };
    let mut agent = node.fixture.start();
    let url = format!("{}/private", node.url);
    let toml = format!("dependencies = ['alpha']\n[[tool.uv.index]]\nurl = '{url}'\ndefault = true");
    for (file, text) in [
        ("requirements.txt", format!("--index-url {url}\nalpha")),
        ("pyproject.toml", format!("[project]\nname = 'p'\nversion = '1'\n{toml}")),
        ("script.py", format!("# /// script\n# {}\n# ///", toml.replace('\n', "\n# "))),
    ] {
        node.upload(file, &[(file, text.as_str())]);
        let mut launch = node.launch(Python { dependencies: Some(file.to_owned()), ..code("pass", &[]) });
        launch.params.upload = Some(file.to_owned());
        let message = start_failure(&mut agent, launch, FailureSource::Task);
        assert!(message.contains("401"), "{file}: {message}");
    }
}
