//! Nodes that shut down, drain or leave while they have work.
//!
//! `with_cluster(0, ..)` starts no servers, because `SecureServer` provides one with authentication.

use std::fs;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::daemon::signal;
use crate::harness::exit;
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::{TIMEOUT, eventually};

/// The first attempt of `a` exits with code 0 when it is stopped. `b` needs the run directory of both attempts.
const PIPELINE: &str = r#"
apiVersion: berth/v1
kind: Job
name: pipeline
tasks:
  - name: a
    env: { DIR: "${run.dir}" }
    resources: { cpu: 100m, memory: 16Mi }
    exec:
      command: [sh, -c, 'cd $DIR; if [ -e begun ]; then touch done; else touch begun; trap "exit 0" TERM; sleep 600 & echo up; wait; fi']
  - name: b
    after: [a]
    resources: { cpu: 100m, memory: 16Mi }
    exec: { command: [test, -e, "${run.dir}/done"] }
"#;

async fn start_pipeline(server: &SecureServer) -> Result<()> {
    fs::write(server.dir.join("pipeline.yaml"), PIPELINE)?;
    check_output(&server.local(&["job", "run", "pipeline.yaml"])?, exit::OK, &[])?;
    eventually("the first attempt", || Ok(server.local(&["logs", "pipeline"])?.stdout.ends_with(b"up\n")))
        .await
}

#[test]
fn shutdown_hands_tasks_back_and_rebooted_node_finishes_their_run() {
    with_cluster(0, async |cluster| {
        let server = SecureServer::start(cluster).await?;
        let mut node = server.node("n1").await?;
        start_pipeline(&server).await?;

        // SIGUSR1 tells the agent that its host is shutting down. It must report `a` as preempted despite the
        // exit code 0. Otherwise `a` would not run again, and `b` would not find `done`.
        signal(node.daemon.pid(), Signal::SIGUSR1)?;
        ensure!(node.daemon.wait_for_exit(TIMEOUT).await?.success());
        check_output(
            &server.local(&["node", "show", "n1", "-o", "json"])?,
            exit::OK,
            &["shutting down", "\"attempts\": 0"],
        )?;

        drop(node);
        let _node = server.node("n1").await?;
        check_output(&server.local(&["run", "wait", "pipeline"])?, exit::OK, &[])
    });
}

#[test]
fn drain_waits_for_runs_with_files_on_the_node_until_its_deadline() {
    with_cluster(0, async |cluster| {
        let server = SecureServer::start(cluster).await?;
        let _node = server.node("n1").await?;
        start_pipeline(&server).await?;

        // The deadline stops `a`, but the run cannot move, because its directory is on this node.
        let drained = server.local(&["node", "drain", "n1", "--deadline", "0s", "--wait"])?;
        check_output(&drained, exit::OK, &["drained, no tasks, files of 1 run", "until it is undrained"])?;

        // Without a deadline, a draining node accepts the tasks of such a run, and waits for it to finish.
        check_output(&server.local(&["node", "drain", "n1", "--wait"])?, exit::OK, &["drained, no tasks\n"])?;
        check_output(&server.local(&["node", "remove", "n1"])?, exit::OK, &[])?;
        check_output(&server.local(&["run", "wait", "pipeline"])?, exit::OK, &[])
    });
}

#[test]
fn node_leaves_with_its_certificate_and_reimaged_host_takes_its_name() {
    with_cluster(0, async |cluster| {
        let server = SecureServer::start(cluster).await?;
        let node = server.joined_node("vm", &["--attributes", "zone=first-image"]).await?;
        let data_dir = node.data_dir.clone();
        start_pipeline(&server).await?;

        // The node removes itself, with only the certificate in its data directory. The run loses its files
        // and fails. Leaving again is harmless.
        let mut leave = server.command(&server.port);
        leave
            .env_remove("BERTH_SERVER")
            .args(["node", "leave", "--deadline", "0s", "--data-dir"])
            .arg(&data_dir);
        check_output(&leave.output()?, exit::OK, &["vm: removed", "1 unfinished run"])?;
        check_output(&server.local(&["node", "show", "vm"])?, exit::NOT_FOUND, &[])?;
        check_output(&server.local(&["run", "wait", "pipeline"])?, exit::RUN_FAILED, &[])?;
        check_output(&leave.output()?, exit::OK, &["vm: already removed"])?;

        // A host with a new data directory joins under the same name, and inherits neither attribute nor
        // drain.
        drop(node);
        fs::rename(&data_dir, data_dir.with_extension("old"))?;
        let _node = server.joined_node("vm", &[]).await?;
        let shown = String::from_utf8(server.local(&["node", "show", "vm"])?.stdout)?;
        ensure!(!shown.contains("first-image") && !shown.contains("drain"), "{shown}");
        Ok(())
    });
}
