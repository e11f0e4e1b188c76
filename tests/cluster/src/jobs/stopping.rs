//! Stopping tasks and runs: the stop signal, `finally` and the run's timeout.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::exit;
use crate::harness::waiting::until;

/// The worker is not the task's main process, and needs time to save its state.
const WORKER: &str = r#"
tasks:
  - name: work
    stop_grace: 10m
    files: { worker: { text: "trap 'sleep 0.3; echo saved >> LOG; exit 0' TERM; echo ready >> LOG; while :; do sleep 0.1; done" } }
    exec: { command: [sh, -c, 'cd . && sh worker > out 2>&1; true'] }
    resources: { cpu: 100m, memory: 16Mi }
finally:
  - name: clean
    exec: { command: [sh, -c, 'echo clean $BERTH_RUN_OUTCOME >> LOG'] }
    resources: { cpu: 100m, memory: 16Mi }
"#;

/// Neither the task with the trigger rule nor the `finally` task would ever exit.
const HANGING: &str = r#"
timeout: 3s
cleanup_timeout: 3s
tasks:
  - { name: a, exec: { command: ["true"] }, resources: { cpu: 100m, memory: 16Mi } }
  - name: b
    after: [a]
    trigger_rule: all_done
    exec: { command: [sh, -c, 'sleep 600; echo finished >> LOG'] }
    resources: { cpu: 100m, memory: 16Mi }
finally:
  - name: clean
    exec: { command: [sh, -c, 'echo clean $BERTH_RUN_OUTCOME >> LOG; sleep 600'] }
    resources: { cpu: 100m, memory: 16Mi }
"#;

#[test]
fn stopped_runs_save_their_work_and_clean_up() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "1")?;
        cluster.wait_for_node("a").await?;
        let logs = cluster.directory("logs")?;
        for (job, body) in [("hanging", HANGING), ("cancelled", WORKER), ("skipped", WORKER)] {
            let body = body.replace("LOG", &logs.join(job).display().to_string());
            fs::write(
                cluster.path().join("job.yaml"),
                format!("apiVersion: berth/v1\nkind: Job\nname: {job}{body}"),
            )?;
            check_output(&cluster.berth(&["job", "run", "job.yaml"])?, exit::OK, &[])?;
        }
        for (job, options) in [("cancelled", &[][..]), ("skipped", &["--skip-finally"])] {
            until("the worker to start", Duration::from_secs(30), async || {
                Ok(logs.join(job).exists().then_some(()))
            })
            .await?;
            check_output(&cluster.berth(&[&["run", "cancel", job], options].concat())?, exit::OK, &[])?;
        }

        // The stop signal reaches the worker, which gets time to save. Then `finally` runs, unless skipped.
        check_end(cluster, "cancelled", "cancelled", "ready\nsaved\nclean cancelled\n")?;
        check_end(cluster, "skipped", "cancelled", "ready\nsaved\n")?;

        // `timeout` ends `b` despite its trigger rule, and `cleanup_timeout` ends `clean`.
        check_end(cluster, "hanging", "timed_out", "clean timed_out\n")
    });
}

/// Ignores its stop signal, and has the longest grace period.
const STUBBORN: &str = r#"
tasks:
  - name: work
    stop_grace: 1h
    exec: { command: [sh, -c, 'trap "" TERM; echo ready >> LOG; while :; do sleep 0.1; done'] }
    resources: { cpu: 100m, memory: 16Mi }
"#;

#[test]
fn force_kills_a_task_that_ignores_its_stop_signal() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "1")?;
        cluster.wait_for_node("a").await?;
        let logs = cluster.directory("logs")?;
        for (job, kill) in
            [("one", ["run", "cancel", "one", "--force"]), ("two", ["node", "drain", "a", "--force"])]
        {
            let body = STUBBORN.replace("LOG", &logs.join(job).display().to_string());
            fs::write(
                cluster.path().join("job.yaml"),
                format!("apiVersion: berth/v1\nkind: Job\nname: {job}{body}"),
            )?;
            check_output(&cluster.berth(&["job", "run", "job.yaml"])?, exit::OK, &[])?;
            until("the task to start", Duration::from_secs(30), async || {
                Ok(logs.join(job).exists().then_some(()))
            })
            .await?;

            // A plain cancellation would wait for an hour. Either `--force` command cuts that short.
            check_output(&cluster.berth(&["run", "cancel", job])?, exit::OK, &[])?;
            check_output(&cluster.berth(&kill)?, exit::OK, &[])?;
            check_end(cluster, job, "cancelled", "ready\n")?;
        }
        Ok(())
    });
}

/// Waits for the job's run, and checks its result and what its tasks wrote.
fn check_end(cluster: &Cluster, job: &str, result: &str, expected: &str) -> Result<()> {
    let output = cluster.berth(&["run", "wait", job, "-o", "json"])?;
    let printed = String::from_utf8_lossy(&output.stdout);
    ensure!(!output.status.success() && printed.contains(&format!("\"{result}\"")), "{job}: {printed}");
    let log = fs::read_to_string(cluster.path().join("logs").join(job))?;
    ensure!(log == expected, "{job} wrote {log:?}");
    Ok(())
}
