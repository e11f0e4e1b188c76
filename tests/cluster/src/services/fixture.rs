//! A tenant for each test, with commands and specs for its service `web`.
//!
//! `web` runs the test application `app.c`, an HTTP server that appends its starts and stops to the tenant's
//! file `events`. The cluster, or *site*, has three servers and the nodes `a`, `b` and `c`.

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, Result, ensure};
use berth_test_support::require_variable;
use serde_json::{Value, json};

use super::app::{self, Events};
use super::lease::Lease;
use super::site::{PUBLISHED_PORTS, SERVERS, create_writable_dir};
use crate::cli::command_line::check_output;
use crate::harness::waiting::{TIMEOUT, eventually};
use crate::harness::{exit, network, programs};

pub(super) struct Tenant {
    pub(super) site: Arc<Lease>,
    pub(super) name: String,
    /// A directory that the tenant's tasks can write to.
    pub(super) dir: PathBuf,
    /// The published port of `web`.
    pub(super) port: u16,
    /// If set, the tenant's tasks run in containers of this image.
    pub(super) image: Option<String>,
    /// The limit for each command.
    pub(super) timeout: Duration,
}

/// Runs a test in a new tenant of the cluster that `site` lends.
pub(super) fn with_tenant(
    site: fn() -> Result<Option<Arc<Lease>>>,
    test: impl AsyncFnOnce(&mut Tenant) -> Result<()> + Send,
) {
    if require_variable("BERTH_TEST_SERVICE_TOOLS").is_none() {
        return;
    }
    let run = move || {
        let Some(site) = site()? else { return Ok(()) };
        site.hosts.network.enter()?;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let mut tenant = Tenant::create(&site)?;
        let result = runtime.block_on(test(&mut tenant));
        result.inspect_err(|_| {
            site.discard();
            tenant.print_diagnosis();
        })
    };
    // The thread never leaves the cluster's network namespace.
    if let Err(error) = thread::scope(|scope| scope.spawn(run).join()).expect("the test panicked") {
        panic!("{error:#}");
    }
}

/// Like [`with_tenant`], with containers on the Docker engine. Those in the sandbox are networked like `exec` tasks.
pub(super) fn with_containers(
    site: fn() -> Result<Option<Arc<Lease>>>,
    test: impl AsyncFnOnce(&mut Tenant) -> Result<()> + Send,
) {
    let Some(image) = require_variable("BERTH_TEST_DOCKER_IMAGE") else { return };
    with_tenant(site, async move |tenant| {
        tenant.image = Some(image.to_string_lossy().into_owned());
        test(tenant).await
    });
}

/// Runs a command that must succeed, and returns its stdout.
pub(super) fn stdout_of(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("cannot run {command:?}"))?;
    check_output(&output, exit::OK, &[])
        .with_context(|| format!("{:?}", command.get_args().collect::<Vec<_>>()))?;
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns a port that no other test publishes.
pub(super) fn unused_port() -> u16 {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(PUBLISHED_PORTS.start);
    NEXT_PORT.fetch_add(1, Ordering::Relaxed)
}

impl Tenant {
    pub(super) fn create(site: &Arc<Lease>) -> Result<Tenant> {
        let port = unused_port();
        let name = format!("t{port}");
        let dir = site.path("work").join(&name);
        create_writable_dir(&dir)?;
        let tenant = Tenant { site: Arc::clone(site), name, dir, port, image: None, timeout: TIMEOUT };
        tenant.berth(&format!("tenant apply {} --limit {}", tenant.name, crate::harness::tenants::LIMITS))?;
        Ok(tenant)
    }

    /// A `berth` command. Spaces separate the arguments.
    pub(super) fn command(&self, arguments: &str) -> Command {
        let mut command = programs::command_at("timeout".as_ref());
        command
            .arg(self.timeout.as_secs().to_string())
            .arg(programs::program("berth"))
            .args(arguments.split(' '));
        command.env("BERTH_SERVER", SERVERS.map(|host| self.site.hosts.socket(host)).join(","));
        command.env("BERTH_TENANT", &self.name).env("HOME", "/nowhere").current_dir(&self.dir);
        command
    }

    /// Runs a `berth` command that must succeed.
    pub(super) fn berth(&self, arguments: &str) -> Result<String> {
        stdout_of(&mut self.command(arguments))
    }

    pub(super) fn json(&self, arguments: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.berth(&format!("{arguments} -o json"))?)?)
    }

    /// A task that runs a shell script, in which `$APP INDEX VERSION` starts the test application.
    pub(super) fn task(&self, name: &str, script: &str) -> Value {
        let app = format!("{} {}", self.site.path("tools/app").display(), self.dir.display());
        let mut task = json!({
            "name": name,
            "env": { "APP": app, "DIR": self.dir },
            "resources": { "cpu": "100m", "memory": "32Mi", "memory_max": "1Gi" },
        });
        match &self.image {
            Some(image) => task["container"] = json!({ "image": image, "command": ["sh", "-c", script] }),
            None => task["exec"] = json!({ "command": ["sh", "-c", script] }),
        }
        task
    }

    /// The spec of `web`, with short intervals and with `changes` merged into it.
    pub(super) fn web(&self, version: &str, changes: &Value) -> Value {
        let service = json!({
            "apiVersion": "berth/v1",
            "kind": "Service",
            "replicas": 3,
            "ports": { "http": { "port": 8080, "protocol": "http", "publish": self.port }, "recorded": 9000 },
            "health": { "http": "/healthz", "every": "200ms", "timeout": "10s" },
            "update": { "min_healthy": "200ms" },
            "restart": { "initial": "100ms", "max": "1s" },
        });
        let task = self.task("web", &format!("exec $APP ${{instance.index}} {version}"));
        merge(merge(task, &service), changes)
    }

    /// Runs `berth service apply`, which waits for the outcome of the update.
    pub(super) fn try_apply(&self, spec: &Value) -> Result<Output> {
        fs::write(self.dir.join("web.yaml"), format!("{spec:#}"))?;
        Ok(self.command("service apply web.yaml").output()?)
    }

    /// Deploys a version of `web`, which must succeed.
    pub(super) fn deploy(&self, version: &str, changes: &Value) -> Result<()> {
        check_output(&self.try_apply(&self.web(version, changes))?, exit::OK, &[])
    }

    /// Deploys a version of `web` without waiting.
    pub(super) fn submit(&self, version: &str, changes: &Value) -> Result<()> {
        fs::write(self.dir.join("web.yaml"), format!("{:#}", self.web(version, changes)))?;
        self.berth("service apply web.yaml --no-wait").map(drop)
    }

    /// Starts a run of a job with these fields, and returns its ID.
    pub(super) fn start_job(&self, name: &str, fields: &Value) -> Result<String> {
        let spec = merge(json!({ "apiVersion": "berth/v1", "kind": "Job", "name": name }), fields);
        fs::write(self.dir.join("job.yaml"), format!("{spec:#}"))?;
        self.start_run("job.yaml")
    }

    pub(super) fn start_run(&self, arguments: &str) -> Result<String> {
        let reply = self.json(&format!("job run {arguments}"))?;
        Ok(reply["run"].as_str().with_context(|| format!("no run in {reply}"))?.to_owned())
    }

    /// Runs a shell script in a task, and returns its stdout.
    pub(super) fn run_script(&self, script: &str) -> Result<String> {
        let task = self.task("script", &format!("set -e; umask 0; exec > $DIR/stdout\n{script}"));
        let run = self.start_job("script", &json!({ "tasks": [task] }))?;
        self.berth(&format!("run wait {run}"))?;
        Ok(fs::read_to_string(self.dir.join("stdout"))?)
    }

    pub(super) fn status(&self) -> Result<Value> {
        self.json("service show web")
    }

    /// Waits until `web` has exactly `count` processes, all of them ready, and nothing is left to replace.
    pub(super) async fn settle(&self, count: usize) -> Result<()> {
        eventually(&format!("{count} ready instances"), || {
            let status = self.status()?;
            ensure!(status["settled"] == true && status["ready"] == count, "{status}");
            Ok(self.events()?.live().len() == count)
        })
        .await
    }

    pub(super) fn events(&self) -> Result<Events> {
        Events::read(&self.dir.join("events"))
    }

    /// A `curl` command for the published port on a node.
    pub(super) fn curl(&self, node: &str, path: &str) -> Result<Command> {
        let mut curl = Command::new("curl");
        curl.args([
            "-sS",
            "--fail-with-body",
            "--noproxy",
            "*",
            "--max-time",
            &self.timeout.as_secs().to_string(),
        ]);
        curl.arg(format!("http://{}{path}", self.published(node)?));
        Ok(curl)
    }

    pub(super) fn published(&self, node: &str) -> Result<String> {
        Ok(format!("{}:{}", network::address(self.site.hosts.host_of(node)?), self.port))
    }

    /// The TCP ports on which a node listens.
    pub(super) fn listeners(&self, node: &str) -> Result<Vec<u16>> {
        let hosts = &self.site.hosts;
        let mut ss = hosts.network.command_on(hosts.host_of(node)?, "ss");

        // The fourth column of the output is the local `ADDRESS:PORT`.
        let sockets = stdout_of(ss.arg("-Hltn").stdout(Stdio::piped()))?;
        Ok(sockets
            .lines()
            .filter_map(|line| line.split_whitespace().nth(3)?.rsplit(':').next()?.parse().ok())
            .collect())
    }

    /// Waits until a node has opened the published port, without connecting to it.
    pub(super) async fn wait_for_port(&self, node: &str) -> Result<()> {
        eventually("the published port", || Ok(self.listeners(node)?.contains(&self.port))).await
    }

    /// The PIDs of the tenant's processes, according to `/proc`.
    pub(super) fn processes(&self) -> Result<Vec<u32>> {
        let variable = format!("BERTH_TENANT={}\0", self.name);
        // Other sites can have a tenant of the same name. A task's mounts come from its own site's directory.
        let site_dir = self.site.path("");
        let site_name = site_dir.file_name().unwrap_or_default().to_string_lossy();

        let pids =
            fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let is_own = |pid: &u32| {
            let read = |name| fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default();
            read("environ").contains(&variable) && read("mountinfo").contains(&*site_name)
        };
        Ok(pids.filter(is_own).collect())
    }

    fn print_diagnosis(&self) {
        self.site.print_logs();
        for arguments in ["service show web", "logs web --tail 10", "run list"] {
            let printed = self.berth(&format!("{arguments} --request-timeout 2s"));
            println!("--- {arguments}\n{}", printed.unwrap_or_else(|error| format!("{error:#}")));
        }
        println!("--- events in {}\n{}", self.dir.display(), app::lines(&self.dir.join("events")).join("\n"));
    }
}

impl Drop for Tenant {
    fn drop(&mut self) {
        if self.site.is_reusable() {
            let _ = self.berth("service stop web --timeout 30s");
        }
    }
}

/// Applies a JSON merge patch (RFC 7386).
pub(super) fn merge(target: Value, patch: &Value) -> Value {
    let Value::Object(changes) = patch else { return patch.clone() };
    let mut fields = if let Value::Object(fields) = target { fields } else { serde_json::Map::new() };
    for (key, change) in changes {
        let old = fields.remove(key).unwrap_or_default();
        if !change.is_null() {
            fields.insert(key.clone(), merge(old, change));
        }
    }
    Value::Object(fields)
}
