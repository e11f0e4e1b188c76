//! Container tasks, end to end against a real Docker engine.
//!
//! `with_cluster(n, ..)` starts `n` server processes, and `add_agent(name, cpu)` starts a node with that much
//! CPU. `check_output(output, code, texts)` requires that exit code, and each text in stdout or stderr.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

use anyhow::{Result, ensure};
use berth_proto::v1::ExecutorKind;
use berth_test_support::require_variable;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::exit;
use crate::harness::waiting::until;

const SPEC: &str = r#"
apiVersion: berth/v1
kind: Job
name: script
tasks:
  - name: say
    container: { image: "berth-test:local", command: [sh, "${spec.dir}/say.sh"] }
    resources: { cpu: 100m, memory: 32Mi }
  - name: save
    container: { image: "berth-test:local", command: [sh, -c, 'echo one > f; echo two > /tmp/f; tar -cf t f; printf "k<f\nk</tmp/f\ntar<t" > $BERTH_OUTPUT'] }
    resources: { cpu: 100m, memory: 32Mi }
  - name: load
    after: [save]
    files: { first: { output: "tasks.save.outputs.k[0]" }, all: { outputs: tasks.save.outputs.k }, /src: { output: tasks.save.outputs.tar, unpack: true } }
    container: { image: "berth-test:local", work_dir: /tmp, command: [sh, -c, 'grep one first && grep two all/* && grep one /src/f'] }
    resources: { cpu: 100m, memory: 32Mi }
"#;

/// Waits until the `container` executor of node `a` has a ready engine, or no longer has one. The timeout is shorter
/// than the interval of the agent's periodic host check.
pub(crate) async fn wait_for_engine(cluster: &Cluster, is_ready: bool) -> Result<()> {
    until("the engine's status", Duration::from_secs(45), async || {
        let node = cluster.client()?.node("a").await?;
        let executors = node.facts.map(|facts| facts.executors).unwrap_or_default();
        Ok(executors
            .iter()
            .filter(|executor| executor.kind() == ExecutorKind::Container)
            .any(|executor| {
                executor.detail.split("; ").any(|runtime| runtime.starts_with("Docker ")) == is_ready
            })
            .then_some(()))
    })
    .await
}

#[test]
fn container_runs_uploaded_script_and_waits_for_missing_engine() {
    let Some(host) = require_variable("BERTH_TEST_DOCKER_HOST") else { return };
    let host = host.display().to_string();
    with_cluster(1, async |cluster| {
        let home = tempfile::tempdir()?;
        let jobs = tempfile::tempdir()?;
        let engine = host.trim_start_matches("unix://");

        // The agent reaches the engine through a symlink, so that the test can take the engine away.
        let socket = home.path().join("docker.sock");
        symlink(engine, &socket)?;
        let at = cluster.add_agent("a", "4")?;
        cluster.stop_agent(at).await?;
        cluster.agents[at].docker = Some(socket.clone());
        cluster.agents[at].env.push(("BERTH_POLICY_DOCKER_ENGINE", "true".to_owned()));
        cluster.start_agent(at)?;
        wait_for_engine(cluster, true).await?;
        // The agent's data directory is under a path that tasks may write to, so check that the task cannot
        // see the agent's journal.
        fs::write(
            jobs.path().join("say.sh"),
            "set -e; echo a=b > $BERTH_OUTPUT; test ! -e ${BERTH_OUTPUT%/attempts/*}/journal; echo I am $(whoami)",
        )?;
        let file = jobs.path().join("script.yaml").display().to_string();
        fs::write(&file, SPEC)?;
        check_output(
            &cluster.berth(&["job", "run", &file, "--wait"])?,
            exit::RUN_FAILED,
            &["rerun with --upload"],
        )?;
        check_output(&cluster.berth(&["job", "run", &file, "--upload", "--wait"])?, exit::OK, &[])?;
        check_output(&cluster.berth(&["logs", "script", "--task", "say"])?, exit::OK, &["I am root"])?;

        // Without the engine, the node stays healthy, and the run waits until the engine is back.
        fs::remove_file(&socket)?;
        check_output(&cluster.berth(&["job", "run", "script"])?, exit::OK, &[])?;
        wait_for_engine(cluster, false).await?;
        let node = cluster.client()?.node("a").await?;
        ensure!(node.unhealthy.is_none(), "{node:?}");
        symlink(engine, &socket)?;
        check_output(&cluster.berth(&["run", "wait", "script"])?, exit::OK, &[])
    });
}
