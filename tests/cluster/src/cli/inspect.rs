//! Inspecting tasks: `berth exec`, file access and resource usage.
//!
//! `with_cluster(n, ..)` starts `n` server processes, and `add_agent(name, cpu)` starts a node with that much
//! CPU. `specs::shell(name, count, cpu, script)` is a job of `count` tasks that each request `cpu` and run
//! the script.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::symlink;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::TaskFilter;
use berth_test_support::Capability;

use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::waiting::until;
use crate::harness::{exit, specs};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a single-task run and waits until the task prints `ready`.
async fn start_running_task(cluster: &mut Cluster, line: &str) -> Result<String> {
    cluster.add_agent("a", "4")?;
    cluster.wait_for_node("a").await?;
    let client = cluster.client()?;
    let spec = specs::shell("host", 1, "100m", &format!("{line}; echo ready; exec sleep 300"))?;
    let run = client.submit(specs::submit(spec).start()).await?.run.unwrap_or_default();
    until("the task", TIMEOUT, async || {
        let log = cluster.berth(&["logs", &run])?;
        Ok(log.stdout.ends_with(b"ready\n").then_some(()))
    })
    .await?;
    Ok(run)
}

fn text(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

#[test]
fn exec_runs_with_the_privileges_of_the_task() {
    with_cluster(1, async |cluster| {
        let run = start_running_task(cluster, "echo mine > note; export SECRET=1").await?;
        let exec = |script: &str| cluster.berth(&["exec", &run, "work", "--", "sh", "-c", script]);

        let output = exec("cat note; echo oops >&2; exit 7")?;
        ensure!(output.stdout == b"mine\n" && output.stderr == b"oops\n", "{}", text(&output));
        ensure!(output.status.code() == Some(7), "{}", text(&output));

        let mut uppercase = cluster.command();
        uppercase.args(["exec", &run, "--", "tr", "a-z", "A-Z"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut uppercase = uppercase.spawn()?;
        std::io::Write::write_all(&mut uppercase.stdin.take().expect("stdin is piped"), b"loud\n")?;
        ensure!(uppercase.wait_with_output()?.stdout == b"LOUD\n");

        if Capability::Sandboxes.require() {
            let report = exec(
                "id -u; grep -c . /proc/self/status; grep NoNewPrivs /proc/self/status; \
                              grep CapEff /proc/self/status; grep ^Seccomp: /proc/self/status; ls /proc | grep -c '^[0-9]'",
            )?;
            let report = text(&report);
            let lines: Vec<&str> = report.lines().collect();

            // The command has the run's own high user ID, no capabilities and a seccomp filter (mode 2). The
            // last line counts the processes that it can see, which are only those of the sandbox.
            ensure!(lines[0].parse::<u32>()? > 100_000, "{report}");
            ensure!(
                report.contains("NoNewPrivs:\t1") && report.contains("CapEff:\t0000000000000000"),
                "{report}"
            );
            ensure!(report.contains("Seccomp:\t2"), "{report}");
            ensure!(
                lines.last().is_some_and(|count| count.parse().is_ok_and(|count: u32| count < 10)),
                "{report}"
            );
        }
        // `script` runs the CLI on a pseudo-terminal.
        let line = format!(
            "{} exec {run} -- sh -c 'test -t 0 && tty && stty size'",
            cluster.command().get_program().display()
        );
        let mut terminal = Command::new("script");
        terminal
            .args(["-qec", &line, "/dev/null"])
            .env("BERTH_SERVER", cluster.endpoints())
            .stdin(Stdio::null());
        let seen = terminal.output()?;
        ensure!(text(&seen).contains("/dev/pts/"), "{}", text(&seen));

        let gone = exec("no-such-program")?;
        ensure!(gone.status.code() == Some(exit::COMMAND_NOT_FOUND), "{}", text(&gone));
        let missing = cluster.berth(&["exec", &run, "--", "no-such-program"])?;
        ensure!(text(&missing).contains("`no-such-program` was not found"), "{}", text(&missing));
        ensure!(cluster.berth(&["run", "cancel", &run])?.status.success());
        ensure!(cluster.berth(&["run", "wait", &run])?.status.code() == Some(exit::RUN_FAILED));
        let late = exec("true")?;
        ensure!(text(&late).contains("is not running"), "{}", text(&late));
        Ok(())
    });
}

#[test]
fn exec_command_stops_with_its_client_or_its_task() {
    with_cluster(1, async |cluster| {
        let run = start_running_task(cluster, "true").await?;

        // The command below appends a byte to this file every 50 ms, so 300 ms without growth means that it
        // has stopped.
        let beats = || {
            let files = cluster.berth(&["run", "files", "cat", &run, "work/beats"])?;
            anyhow::Ok(files.stdout.len())
        };
        // The loop runs in a child process, so the whole process tree must be killed.
        let script = "while true; do echo >> beats; sleep 0.05; done | sleep 1000; true";
        let mut exec_client = cluster.command();
        let mut exec_client =
            exec_client.args(["exec", &run, "--", "sh", "-c", script]).stdin(Stdio::null()).spawn()?;
        until("the command to start", TIMEOUT, async || Ok((beats()? > 3).then_some(()))).await?;
        exec_client.kill()?;
        exec_client.wait()?;
        until("the command to stop", TIMEOUT, async || {
            let before = beats()?;
            tokio::time::sleep(Duration::from_millis(300)).await;
            Ok((beats()? == before).then_some(()))
        })
        .await?;

        // Killing the client must also stop a command that never reads stdin, even when all buffers are full.
        let mut exec_client = cluster.command();
        exec_client.args(["exec", &run, "--", "sh", "-c", "echo $$ > number; exec sleep 1000"]);
        let mut exec_client = exec_client.stdin(Stdio::piped()).spawn()?;
        let mut stdin = exec_client.stdin.take().context("stdin is not piped")?;
        let writer = std::thread::spawn(move || while stdin.write_all(&[b'y'; 65_536]).is_ok() {});

        let is_alive = || {
            anyhow::Ok(
                cluster.berth(&["exec", &run, "--", "sh", "-c", "kill -0 $(cat number)"])?.status.success(),
            )
        };
        until("the command that ignores stdin to start", TIMEOUT, async || Ok(is_alive()?.then_some(())))
            .await?;

        exec_client.kill()?;
        exec_client.wait()?;
        until("the command to stop", TIMEOUT, async || Ok((!is_alive()?).then_some(()))).await?;
        writer.join().expect("the writer does not panic");

        let mut exec_client = cluster.command();
        let script = "touch there; exec sleep 300";
        let exec_client =
            exec_client.args(["exec", &run, "--", "sh", "-c", script]).stdin(Stdio::null()).spawn()?;
        until("the last command to start", TIMEOUT, async || {
            let marker = cluster.berth(&["run", "files", "cat", &run, "work/there"])?;
            Ok(marker.status.success().then_some(()))
        })
        .await?;
        ensure!(cluster.berth(&["run", "cancel", &run])?.status.success());

        // This client was not killed. Cancelling the task must end its command, with a failure.
        let end = tokio::task::spawn_blocking(move || exec_client.wait_with_output());
        ensure!(!tokio::time::timeout(TIMEOUT, end).await???.status.success());
        Ok(())
    });
}

#[test]
fn files_are_accessible_after_task_finishes() {
    with_cluster(1, async |cluster| {
        let line = "mkdir -p out/deep; echo 1,2 > out/deep/a.csv; echo x > $BERTH_RUN_DIR/shared; ln -s /etc/passwd leak; \
                    mkfifo pipe; chmod 600 out/deep/a.csv";
        let run = start_running_task(cluster, line).await?;
        let files = |arguments: &[&str]| cluster.berth(&[&["run", "files"], arguments].concat());
        ensure!(cluster.berth(&["run", "cancel", &run])?.status.success());
        ensure!(cluster.berth(&["run", "wait", &run])?.status.code() == Some(exit::RUN_FAILED));

        // A link out of the task's directory is listed, but never followed.
        let list = text(&files(&["ls", &run, "work", "-R"])?);
        for path in ["work/out/", "work/out/deep/a.csv", "work/leak -> /etc/passwd", "work/pipe"] {
            ensure!(list.contains(path), "{path}: {list}");
        }
        ensure!(files(&["cat", &run, "work/out/deep/a.csv"])?.stdout == b"1,2\n");
        let leak = text(&files(&["cat", &run, "work/leak"])?);
        ensure!(leak.contains("points outside") && !leak.contains("root:"), "{leak}");
        let none = files(&["cat", &run, "work/none"])?;
        ensure!(none.status.code() == Some(exit::NOT_FOUND), "{}", text(&none));

        let to = cluster.directory("copy")?;
        symlink("/nowhere", to.join("kept"))?;
        let to = to.display().to_string();
        let copied = files(&["get", &run, "work/out", "--to", &to])?;
        ensure!(copied.status.success(), "{}", text(&copied));
        ensure!(fs::read(format!("{to}/out/deep/a.csv"))? == b"1,2\n");
        let again = text(&files(&["get", &run, "work/out", "--to", &to])?);
        ensure!(again.contains("--force"), "{again}");
        Ok(())
    });
}

#[test]
fn reports_usage_of_running_task() {
    with_cluster(1, async |cluster| {
        let run = start_running_task(cluster, "while :; do :; done & true").await?;
        let top = cluster.berth(&["top", "-o", "json"])?;
        let top: serde_json::Value = serde_json::from_slice(&top.stdout)?;
        let task = &top["tasks"][0];
        ensure!(task["run"] == *run && task["task"] == "work", "{top:#}");
        if Capability::Sandboxes.require() {
            // The bounds are loose: more than one page of memory, and 5% of a core for the busy loop.
            ensure!(task["usage"]["memory_bytes"].as_u64().is_some_and(|bytes| bytes > 4096), "{top:#}");
            ensure!(task["cpu_now_milli"].as_u64().is_some_and(|cpu| cpu > 50), "{top:#}");
            let shown = text(&cluster.berth(&["run", "show", &run])?);
            ensure!(shown.contains("MEMORY") && shown.contains("PROCESSES"), "{shown}");
        }
        let tasks = cluster.client()?.tasks(&run, TaskFilter::default()).collect().await?;
        ensure!(tasks.len() == 1);
        Ok(())
    });
}

#[test]
fn progress_survives_agent_restart() {
    with_cluster(1, async |cluster| {
        let counting =
            "(sleep 2; for i in $(seq 900); do echo ::berth progress $i/1000 counting::; sleep 0.2; done) &";
        let run = start_running_task(cluster, &format!("{counting} true")).await?;
        let wait_for_progress = async |cluster: &Cluster, threshold: u64| {
            until("progress", TIMEOUT, async || {
                let shown = cluster.berth(&["run", "show", &run, "-o", "json"])?;
                let shown: serde_json::Value = serde_json::from_slice(&shown.stdout)?;
                let progress = &shown["running_tasks"][0]["progress"];
                ensure!(
                    progress.is_null() || progress["total"] == 1000 && progress["note"] == "counting",
                    "{progress}"
                );
                Ok(progress["done"].as_u64().filter(|done| *done > threshold))
            })
            .await
        };

        // The task counts five steps a second. The count must keep rising after the restart, and outlive the
        // task.
        let before = wait_for_progress(cluster, 0).await?;
        cluster.kill_agent(0)?;
        cluster.start_agent(0)?;
        wait_for_progress(cluster, before + 5).await?;
        let cancelled = cluster.berth(&["run", "cancel", &run])?;
        ensure!(cancelled.status.success(), "{}", text(&cancelled));
        until("the final progress value", TIMEOUT, async || {
            let tasks = cluster.client()?.tasks(&run, TaskFilter::default()).collect().await?;
            let progress = tasks[0].attempts[0].progress.clone();
            Ok(progress.filter(|progress| progress.done > before && progress.total == Some(1000)))
        })
        .await?;
        Ok(())
    });
}
