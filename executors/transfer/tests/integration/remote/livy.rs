//! `kind: livy`. `BERTH_TEST_LIVY` is a directory with Livy's JAR files, and `BERTH_TEST_SPARK` is Spark's home.
//!
//! All attempts of a task share a key, by which they find a job that was already submitted. `task.run()` runs
//! one attempt to its end. `task.start(text)` returns a running attempt once its progress contains `text`,
//! and dropping that attempt kills it. `.expect(code, text)` checks the exit code and that stderr contains
//! `text`.

use std::fs::{self, Permissions};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{io, thread};

use anyhow::{Context as _, Result, ensure};
use berth_test_support::{free_port, require_variable};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::service::{Fault, respond, serve, serve_tls};
use super::{JVM_OPTIONS, Task, exclusive_jvm, get_json, has_received};
use crate::support::{Server, Workspace, exit, stdout_of, wait_for};

/// Runs Python files with Spark. Any other batch is a shell script, which costs no JVM.
const SPARK_SUBMIT: &str = r#"#!/bin/sh
case "$*" in
  --version) printf 'version 3.5.3\nUsing Scala version 2.12.18, Java\n' ;;
  *.py*) SPARK_HOME=$BERTH_TEST_SPARK exec "$BERTH_TEST_SPARK/bin/spark-submit" "$@" ;;
  *) for script; do :; done; exec sh -c "$script" ;;
esac
"#;

const SPARK_JOB: &str = "import sys
from pyspark import SparkContext
with open(sys.argv[1], 'a') as out:
    print(SparkContext().parallelize(range(101), 1).sum(), file=out)
";

const FAILING_SPARK_JOB: &str = "from pyspark import SparkContext
context = SparkContext()
raise ValueError('no orders today')
";

struct Livy {
    server: Option<Server>,
    port: u16,
    url: String,
    jdk: PathBuf,
    jars: PathBuf,
    home: Workspace,
}

impl Livy {
    fn start() -> Result<Option<Livy>> {
        let (Some(jars), Some(_)) =
            (require_variable("BERTH_TEST_LIVY"), require_variable("BERTH_TEST_SPARK"))
        else {
            return Ok(None);
        };
        let Some(jdk) = require_variable("BERTH_TEST_JAVA_17") else { return Ok(None) };
        let home = Workspace::new()?;
        let port = free_port();
        fs::set_permissions(home.write("bin/spark-submit", SPARK_SUBMIT)?, Permissions::from_mode(0o755))?;
        let settings = format!(
            "livy.server.host=127.0.0.1\nlivy.server.port={port}\nlivy.ui.enabled=false\n\
             livy.file.local-dir-whitelist=/\nlivy.server.csrf-protection.enabled=true\n"
        );
        home.write("conf/livy.conf", settings)?;
        let mut livy = Livy { server: None, port, url: format!("http://127.0.0.1:{port}"), jdk, jars, home };
        livy.restart()?;
        Ok(Some(livy))
    }

    /// Starts a server that knows no batches, and whose IDs start at 0.
    fn restart(&mut self) -> Result<()> {
        self.server = None;
        let mut java = Command::new(self.jdk.join("bin/java"));
        java.args(JVM_OPTIONS).arg("-cp").arg(self.jars.join("*")).arg("org.apache.livy.server.LivyServer");
        java.envs(["LIVY_HOME", "LIVY_LOG_DIR", "SPARK_HOME"].map(|name| (name, self.home.dir())));
        java.env("JAVA_HOME", &self.jdk).env("PYSPARK_PYTHON", "/usr/bin/python3");
        java.current_dir(self.home.dir());
        java.env("SPARK_LOCAL_IP", "127.0.0.1").env("SPARK_SUBMIT_OPTS", JVM_OPTIONS[..2].join(" "));
        self.server = Some(Server::start(&mut java, self.port, &self.home.path("log"), Signal::SIGKILL)?);
        let answer = wait_for("Livy", || get_json(&format!("{}/batches", self.url)).ok());
        answer.map(drop).with_context(|| fs::read_to_string(self.home.path("log")).unwrap_or_default())
    }

    /// Returns a task whose batch appends a line to the file `key`, and then runs `script`.
    fn task(&self, key: &str, script: &str) -> Result<Task> {
        let body = script_batch(&format!("echo $$ >> {{key}}; {script}")).to_string();
        Task::new(key, &[("kind", "livy"), ("url", &self.url), ("body", &body)])
    }

    /// Returns the process IDs of all batches that were started with a key.
    fn processes(&self, key: &str) -> Vec<String> {
        fs::read_to_string(self.home.path(key)).unwrap_or_default().lines().map(str::to_owned).collect()
    }

    fn ensure_started_once(&self, key: &str) -> Result<()> {
        ensure!(self.processes(key).len() == 1, "{key} was started as {:?}", self.processes(key));
        Ok(())
    }

    /// Submits batches as another user.
    fn submit_others(&self, count: usize, script: &str) -> Result<()> {
        let mut curl = Command::new("curl");
        curl.args(["-sSf", "-H", "X-Requested-By: test", "-H", "Content-Type: application/json"]);
        curl.args(["-d", &script_batch(script).to_string()]);
        stdout_of(curl.args(vec![format!("{}/batches", self.url); count])).map(drop)
    }
}

fn script_batch(script: &str) -> Value {
    json!({ "file": "file:///script", "args": [script] })
}

/// Returns a script that runs until a file exists, or the test's directory is gone.
fn until_exists(file: &str) -> String {
    format!("while [ ! -e {file} ] && [ -e conf ]; do sleep 0.1; done")
}

#[test]
fn batch_is_submitted_once_and_identified_by_its_name() -> Result<()> {
    let _jvm = exclusive_jvm();
    let Some(mut livy) = Livy::start()? else { return Ok(()) };
    forgotten_batch_is_not_confused_with_its_successor(&mut livy)?;
    // Livy lists only its 100 oldest batches.
    livy.submit_others(100, "true")?;
    lost_messages_do_not_start_second_batch(&livy)?;
    next_attempt_reattaches(&livy)?;
    failure_shows_log_and_is_not_resubmitted(&livy)?;
    stop_kills_batch(&livy)?;
    stop_deletes_batch_once_although_its_log_hangs(&livy)?;
    failure_is_explained_although_the_log_request_fails(&livy)?;
    private_ca_is_required_and_sufficient(&livy)?;
    name_in_body_is_rejected(&livy)?;
    spark_computes_result(&livy)?;
    exception_of_spark_job_is_the_reason(&livy)
}

fn forgotten_batch_is_not_confused_with_its_successor(livy: &mut Livy) -> Result<()> {
    let task = livy.task("berth-forgotten", &until_exists("never"))?;
    let attempt = task.start("job 0: running")?;
    wait_for("the batch", || livy.processes("berth-forgotten").pop())?;
    // Hold the attempt until another user's batch has succeeded with the same ID.
    attempt.signal(Signal::SIGSTOP)?;
    livy.restart()?;
    livy.submit_others(1, "true")?;
    let url = format!("{}/batches/0", livy.url);
    wait_for("the other batch", || get_json(&url).ok().filter(|batch| batch["state"] == "success"))?;
    attempt.signal(Signal::SIGCONT)?;
    attempt.expect(exit::CONFLICT, "job 0 is unknown to the service")?;

    // A retry that is told of the earlier submission must fail too, instead of submitting again.
    task.set("submitted", "true")?;
    task.run()?.expect(exit::CONFLICT, "is unknown to the service")?;
    livy.ensure_started_once("berth-forgotten")
}

fn lost_messages_do_not_start_second_batch(livy: &Livy) -> Result<()> {
    for (index, fault) in Fault::ALL.into_iter().enumerate() {
        let key = format!("berth-fault-{index}");
        let task = livy.task(&key, "true")?;
        task.set("url", &fault.proxy(&livy.url)?)?;
        let run = task.run()?.expect(exit::OK, "finished: success")?;
        run.expect_output("id", &get_json(&format!("{}/batches/{key}", livy.url))?["id"])?;
        livy.ensure_started_once(&key)?;
    }
    Ok(())
}

fn next_attempt_reattaches(livy: &Livy) -> Result<()> {
    let task = livy.task("berth-killed", &until_exists("released"))?;
    drop(task.start(": running")?);
    let second = task.start(": running")?;
    livy.home.write("released", "")?;
    second.expect(exit::OK, "finished: success")?;
    livy.ensure_started_once("berth-killed")
}

fn failure_shows_log_and_is_not_resubmitted(livy: &Livy) -> Result<()> {
    let task = livy.task("berth-failed", "echo no such table; exit 3")?;
    task.run()?.expect(exit::FAILED, "finished: dead")?;
    task.run()?.expect(exit::FAILED, "finished: dead: no such table")?;
    livy.ensure_started_once("berth-failed")
}

fn stop_kills_batch(livy: &Livy) -> Result<()> {
    let script = format!("echo first stage; {}", until_exists("never"));
    let mut attempt = livy.task("berth-stopped", &script)?.start(": running")?;
    let url = format!("{}/batches/berth-stopped/log", livy.url);
    wait_for("the log", || get_json(&url).ok().filter(|log| log.to_string().contains("first stage")))?;
    let process = wait_for("the batch", || livy.processes("berth-stopped").pop())?;
    attempt.signal(Signal::SIGTERM)?;
    let (code, log) = attempt.result()?;
    ensure!(code == Some(exit::STOPPED) && log.contains("cancelled job"), "{code:?}: {log}");
    ensure!(log.contains("first stage"), "the batch's log was not saved: {log}");
    wait_for("the batch to end", || fs::metadata(format!("/proc/{process}")).err()).map(drop)
}

/// A timeout reaches the attempt as SIGTERM, like any other stop.
fn stop_deletes_batch_once_although_its_log_hangs(livy: &Livy) -> Result<()> {
    let task = livy.task("berth-timeout", &until_exists("released-again"))?;
    let (upstream, deletions) = (livy.url.clone(), Arc::new(AtomicUsize::new(0)));
    let counter = Arc::clone(&deletions);
    let proxy = serve(move |request| {
        counter.fetch_add(usize::from(request.method == "DELETE"), Ordering::SeqCst);
        request.forward(&upstream)
    })?;
    task.set("url", &withhold_log_requests(&proxy)?)?;

    let attempt = task.start(": running")?;
    let process = wait_for("the batch", || livy.processes("berth-timeout").pop())?;
    let socket = task.listen()?;
    attempt.signal(Signal::SIGTERM)?;
    wait_for("the report", || has_received(&socket, r#""remote_job":"cancelling""#).then_some(()))?;
    drop(socket);
    attempt.expect(exit::STOPPED, "no answer within 2s")?;
    wait_for("the batch to end", || fs::metadata(format!("/proc/{process}")).err())?;
    ensure!(deletions.load(Ordering::SeqCst) == 1);
    livy.ensure_started_once("berth-timeout")?;

    // If the attempt had been killed before Livy answered, the next one would submit the batch again.
    livy.home.write("released-again", "")?;
    task.set("url", &livy.url)?;
    task.set("cancelling", "true")?;
    task.run()?.expect(exit::OK, "finished: success")?;
    ensure!(livy.processes("berth-timeout").len() == 2);
    Ok(())
}

/// Returns the URL of a relay to `url` that never answers a request for a log.
fn withhold_log_requests(url: &str) -> Result<String> {
    let address = url.trim_start_matches("http://").to_owned();
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let relay_url = format!("http://{}", listener.local_addr()?);
    let relay = move |mut client: TcpStream| -> io::Result<Option<TcpStream>> {
        let mut start = [0; 256];
        let length = client.peek(&mut start)?;
        if String::from_utf8_lossy(&start[..length]).contains("/log?") {
            return Ok(Some(client));
        }

        let mut server = TcpStream::connect(&address)?;
        let (mut from, mut to) = (client.try_clone()?, server.try_clone()?);
        thread::spawn(move || io::copy(&mut from, &mut to));
        io::copy(&mut server, &mut client)?;
        client.shutdown(Shutdown::Both)?;
        Ok(None)
    };

    // Collecting the withheld connections keeps them open.
    thread::spawn(move || {
        Vec::from_iter(listener.incoming().flatten().filter_map(|client| relay(client).ok()?))
    });
    Ok(relay_url)
}

fn failure_is_explained_although_the_log_request_fails(livy: &Livy) -> Result<()> {
    // After an outage, the whole log is fetched. Without the route, the batch's status supplies the last lines.
    for (status, mut failures, expected) in [(503, 1, "first line"), (404, u32::MAX, "dead: no such table")] {
        let task =
            livy.task(&format!("berth-log-{status}"), "echo first line; seq 30; echo no such table; exit 3")?;
        let upstream = livy.url.clone();
        let proxy = serve(move |request| {
            if failures == 0 || !request.target.contains("/log?") {
                return request.forward(&upstream);
            }
            failures -= 1;
            respond(status, "")
        })?;
        task.set("url", &proxy)?;
        task.run()?.expect(exit::FAILED, expected)?;
    }
    Ok(())
}

fn private_ca_is_required_and_sufficient(livy: &Livy) -> Result<()> {
    let task = livy.task("berth-tls", "true")?;
    let upstream = livy.url.clone();
    let (url, ca) = serve_tls(move |request| request.forward(&upstream))?;
    task.set("url", &url)?;
    task.run()?.expect(exit::ACCESS_DENIED, "`ca`")?;
    task.set("ca", &ca)?;
    task.run()?.expect(exit::OK, "finished: success")?;
    livy.ensure_started_once("berth-tls")
}

fn name_in_body_is_rejected(livy: &Livy) -> Result<()> {
    let task = livy.task("berth-named", "true")?;
    task.set("body", r#"{"file": "a.py", "name": "orders"}"#)?;
    task.run()?.expect(exit::INVALID, "cannot set `name`").map(drop)
}

fn spark_computes_result(livy: &Livy) -> Result<()> {
    let file = format!("file://{}", livy.home.write("sum.py", SPARK_JOB)?.display());
    let conf = json!({ "spark.ui.enabled": "false", "spark.local.dir": livy.home.dir() });
    let task = livy.task("berth-spark", "")?;
    task.set("body", &json!({ "file": file, "args": ["sum"], "conf": conf }).to_string())?;
    task.run()?.expect(exit::OK, "finished: success")?;

    // The job adds up the numbers from 0 to 100.
    ensure!(livy.home.read("sum")? == b"5050\n");
    Ok(())
}

fn exception_of_spark_job_is_the_reason(livy: &Livy) -> Result<()> {
    let file = format!("file://{}", livy.home.write("raise.py", FAILING_SPARK_JOB)?.display());
    let conf = json!({ "spark.ui.enabled": "false", "spark.local.dir": livy.home.dir() });
    let task = livy.task("berth-raised", "")?;
    task.set("body", &json!({ "file": file, "conf": conf }).to_string())?;
    let run = task.run()?.expect(exit::FAILED, "finished: dead: ValueError: no orders today")?;

    let log = get_json(&format!("{}/batches/berth-raised/log?size=1000", livy.url))?;
    let lines = log["log"].as_array().context("no log")?.iter().filter_map(Value::as_str);
    for line in lines.filter(|line| !line.trim().ends_with(':')) {
        ensure!(run.stderr.contains(line), "`{line}` is missing from:\n{}", run.stderr);
    }
    Ok(())
}
