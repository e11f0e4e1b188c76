//! `kind: yarn`. `BERTH_TEST_YARN` is a directory with YARN's JAR files.
//!
//! All attempts of a task share a key, by which they find a job that was already submitted. `task.run()` runs
//! one attempt to its end. `task.start(text)` returns a running attempt once its progress contains `text`,
//! and dropping that attempt kills it. `.expect(code, text)` checks the exit code and that stderr contains
//! `text`.

use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use berth_test_support::{free_port, require_variable};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::service::{Fault, Response, serve};
use super::{JVM_OPTIONS, Task, exclusive_jvm, get_json};
use crate::support::{Server, Workspace, exit, stdout_of, wait_for};

const ADDRESSES: [&str; 7] = [
    "resourcemanager.address",
    "resourcemanager.admin.address",
    "resourcemanager.scheduler.address",
    "resourcemanager.resource-tracker.address",
    "nodemanager.address",
    "nodemanager.localizer.address",
    "nodemanager.webapp.address",
];
const SETTINGS: [(&str, &str); 8] = [
    ("resourcemanager.nodemanagers.heartbeat-interval-ms", "100"),
    ("resourcemanager.webapp.rest-csrf.enabled", "true"),
    // Only the application that finished last is remembered.
    ("resourcemanager.max-completed-applications", "1"),
    ("nodemanager.container-monitor.enabled", "false"),
    ("nodemanager.disk-health-checker.enable", "false"),
    ("nodemanager.disk-health-checker.max-disk-utilization-per-disk-percentage", "100"),
    ("scheduler.capacity.root.queues", "default"),
    ("scheduler.capacity.root.default.capacity", "100"),
];
/// The Guice version in Hadoop 3.4 needs this on Java 17.
const OPEN_JAVA_LANG: &str = "--add-opens=java.base/java.lang=ALL-UNNAMED";

struct Yarn {
    _server: Server,
    url: String,
    jdk: PathBuf,
    class_path: String,
    home: Workspace,
}

impl Yarn {
    fn start() -> Result<Option<Yarn>> {
        let Some(jars) = require_variable("BERTH_TEST_YARN") else { return Ok(None) };
        let Some(jdk) = require_variable("BERTH_TEST_JAVA_17") else { return Ok(None) };
        let home = Workspace::new()?;
        let port = free_port();
        home.write("yarn-site.xml", configuration(&home, port)?)?;
        let class_path = format!("{}:{}/*", home.dir().display(), jars.display());

        let mut javac = Command::new(jdk.join("bin/javac"));
        javac.args(JVM_OPTIONS.map(|option| format!("-J{option}"))).args(["-proc:none", "-cp", &class_path]);
        stdout_of(javac.arg(home.write("Yarn.java", include_str!("Yarn.java"))?))?;

        let mut java = Command::new(jdk.join("bin/java"));
        java.args(JVM_OPTIONS).arg(format!("-Djava.io.tmpdir={}", home.dir().display()));
        java.args([OPEN_JAVA_LANG, "-cp", &class_path, "Yarn"]).current_dir(home.dir());
        let server = Server::start(&mut java, port, &home.path("log"), Signal::SIGKILL)?;

        let url = format!("http://127.0.0.1:{port}");
        wait_for("the NodeManager", || {
            let metrics = get_json(&format!("{url}/ws/v1/cluster/metrics")).ok()?;
            (metrics["clusterMetrics"]["activeNodes"] == 1).then_some(())
        })
        .with_context(|| fs::read_to_string(home.path("log")).unwrap_or_default())?;

        Ok(Some(Yarn { _server: server, url, jdk, class_path, home }))
    }

    /// Returns a task whose application appends a line to the file `key`, and then runs `script`.
    fn task(&self, key: &str, script: &str) -> Result<Task> {
        let command = format!("cd {}; echo $$ >> {{key}}; {script}", self.home.dir().display());
        let body = json!({
            "am-container-spec": { "commands": { "command": command } },
            "application-tags": { "tag": ["nightly"] },
            "max-app-attempts": 1,
            "resource": { "memory": 1024, "vCores": 1 },
        });
        let url = format!("{}?user.name=etl", self.url);
        Task::new(key, &[("kind", "yarn"), ("url", &url), ("body", &body.to_string())])
    }

    /// Returns the command of an application master that reports a final status.
    fn master(&self, status: &str) -> String {
        let java = self.jdk.join("bin/java");
        format!("{} {} -cp '{}' Yarn {status}", java.display(), JVM_OPTIONS.join(" "), self.class_path)
            .replace('\'', "\\\"")
    }

    /// Returns the application with a key, after checking that its command ran exactly once.
    fn only_application(&self, key: &str) -> Result<Value> {
        let list = get_json(&format!("{}/ws/v1/cluster/apps?applicationTags={key}", self.url))?;
        let applications = &list["apps"]["app"];
        let starts = String::from_utf8(self.home.read(key)?)?;
        ensure!(applications[1].is_null() && starts.lines().count() == 1, "{starts}: {list}");
        Ok(applications[0].clone())
    }
}

fn configuration(home: &Workspace, web_port: u16) -> Result<String> {
    let mut xml = String::new();
    let mut set = |name: &str, value: &str| {
        write!(xml, "<property><name>yarn.{name}</name><value>{value}</value></property>")
    };
    set("resourcemanager.webapp.address", &format!("127.0.0.1:{web_port}"))?;
    for name in ADDRESSES {
        set(name, &format!("127.0.0.1:{}", free_port()))?;
    }
    for name in ["local-dirs", "log-dirs"] {
        set(&format!("nodemanager.{name}"), &home.path(name).to_string_lossy())?;
    }
    for (name, value) in SETTINGS {
        set(name, value)?;
    }
    Ok(format!("<configuration>{xml}</configuration>"))
}

/// Returns a script that runs until a file exists, or the test's directory is gone.
fn until_exists(file: &str) -> String {
    format!("while [ ! -e {file} ] && [ -e Yarn.java ]; do sleep 0.1; done")
}

#[test]
fn application_is_submitted_once_and_watched_to_its_final_status() -> Result<()> {
    let _jvm = exclusive_jvm();
    let Some(yarn) = Yarn::start()? else { return Ok(()) };
    next_attempt_reattaches(&yarn)?;
    lost_messages_do_not_start_second_application(&yarn)?;
    finished_is_not_success(&yarn)?;
    exception_of_application_master_is_the_reason(&yarn)?;
    stop_kills_application(&yarn)?;
    forgotten_application_is_not_resubmitted(&yarn)
}

fn next_attempt_reattaches(yarn: &Yarn) -> Result<()> {
    let task =
        yarn.task("berth-killed", &format!("{}; {}", until_exists("released"), yarn.master("SUCCEEDED")))?;
    drop(task.start("was submitted")?);
    let second = task.start("ACCEPTED")?;
    yarn.home.write("released", "")?;
    second.expect(exit::OK, "finished: SUCCEEDED")?;
    let application = yarn.only_application("berth-killed")?;
    ensure!(application["user"] == "etl", "{application}");
    ensure!(application["applicationTags"].to_string().contains("nightly"), "{application}");
    Ok(())
}

fn lost_messages_do_not_start_second_application(yarn: &Yarn) -> Result<()> {
    for (index, fault) in Fault::ALL.into_iter().enumerate() {
        let key = format!("berth-fault-{index}");
        let task = yarn.task(&key, "exit 42")?;
        task.set("url", &format!("{}?user.name=etl", fault.proxy(&yarn.url)?))?;
        let run =
            task.run()?.expect(exit::FAILED, "finished: FAILED")?.expect(exit::FAILED, "exitCode: 42")?;
        run.expect(exit::FAILED, yarn.only_application(&key)?["id"].as_str().context("no ID")?)?;
    }
    Ok(())
}

/// An application that reports its own failure has the state `FINISHED`, so the final status must decide.
/// This case also goes through a standby server, which redirects every request.
fn finished_is_not_success(yarn: &Yarn) -> Result<()> {
    let task = yarn.task("berth-failed", &yarn.master("FAILED"))?;
    let active = yarn.url.clone();
    let standby = serve(move |request| {
        let headers = format!("Location: {active}{}\r\n", request.target);
        Some(Response { status: 307, headers, body: String::new() })
    })?;
    task.set("url", &format!("{standby}?user.name=etl"))?;
    task.run()?.expect(exit::FAILED, "finished: FAILED: said the master")?;
    ensure!(yarn.only_application("berth-failed")?["state"] == "FINISHED");
    Ok(())
}

/// YARN's diagnostics quote the end of the container's file `stderr`.
fn exception_of_application_master_is_the_reason(yarn: &Yarn) -> Result<()> {
    yarn.home.write(
        "traceback",
        "Traceback (most recent call last):\n  File a.py\nValueError: no orders today\n",
    )?;
    let task = yarn.task("berth-raised", "cat traceback > <LOG_DIR>/stderr; exit 1")?;
    let run = task.run()?.expect(exit::FAILED, "finished: FAILED: ValueError: no orders today")?;
    run.expect(exit::FAILED, "  File a.py").map(drop)
}

fn stop_kills_application(yarn: &Yarn) -> Result<()> {
    let task = yarn.task("berth-stopped", &until_exists("never"))?;
    let attempt = task.start("ACCEPTED")?;
    wait_for("the container", || yarn.home.read("berth-stopped").ok())?;
    attempt.signal(Signal::SIGTERM)?;
    attempt.expect(exit::STOPPED, "cancelled job application_")?;
    ensure!(yarn.only_application("berth-stopped")?["state"] == "KILLED");
    Ok(())
}

/// Reuses the key of the first case, whose application YARN has forgotten by now. `submitted` tells the
/// attempt that an earlier one has started it.
fn forgotten_application_is_not_resubmitted(yarn: &Yarn) -> Result<()> {
    let task = yarn.task("berth-killed", "true")?;
    task.set("submitted", "true")?;
    task.run()?.expect(exit::CONFLICT, "is unknown to the service")?;
    ensure!(yarn.only_application("berth-killed")?.is_null());
    Ok(())
}
