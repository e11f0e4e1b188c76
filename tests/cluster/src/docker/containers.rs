//! Containers, from the command line to a real engine and back.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

use anyhow::{Result, ensure};
use berth_proto::v1::ExecutorKind;

use crate::cli::command_line::says;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::waiting::until;

const SPEC: &str = r#"
apiVersion: berth/v1
kind: Job
name: script
tasks:
  - name: say
    docker: { image: "berth-test:local", command: [sh, "${spec.dir}/say.sh"] }
    resources: { cpu: 100m, memory: 32Mi }
"#;

/// Waits until the node `a` takes containers, or until it takes none. That is sooner than the agent's regular look at its machine.
pub(crate) async fn until_engine(cluster: &Cluster, is_ready: bool) -> Result<()> {
    until("the news of the engine", Duration::from_secs(45), async || {
        let node = cluster.client()?.node("a").await?;
        let offers = node.facts.map(|facts| facts.executors).unwrap_or_default();
        Ok(offers
            .iter()
            .any(|offer| offer.kind() == ExecutorKind::Docker && offer.ready == is_ready)
            .then_some(()))
    })
    .await
}

#[test]
fn a_container_runs_an_uploaded_script_and_waits_for_an_engine_that_is_gone() {
    let Ok(host) = std::env::var("BERTH_TEST_DOCKER_HOST") else {
        eprintln!("SKIPPED: no Docker engine: run `cargo xtask setup` and set BERTH_TEST_DOCKER_HOST");
        return;
    };
    with_cluster(1, async |cluster| {
        let (home, jobs) = (tempfile::tempdir()?, tempfile::tempdir()?);
        let (engine, socket) = (host.trim_start_matches("unix://"), home.path().join("docker.sock"));
        symlink(engine, &socket)?;
        let at = cluster.add_agent("a", "4")?;
        cluster.stop_agent(at).await?;
        cluster.agents[at].docker = Some(socket.clone());
        cluster.start_agent(at)?;
        until_engine(cluster, true).await?;
        // The agent's data is below a path that tasks can write to.
        fs::write(
            jobs.path().join("say.sh"),
            "set -e; echo a=b > $BERTH_OUTPUT; test ! -e $HOME/../../../../journal; echo I am $(whoami)",
        )?;
        let file = jobs.path().join("script.yaml").display().to_string();
        fs::write(&file, SPEC)?;
        says(&cluster.berth(&["job", "run", &file, "--wait"])?, 20, &["bring them along with --upload"])?;
        says(&cluster.berth(&["job", "run", &file, "--upload", "--wait"])?, 0, &[])?;
        says(&cluster.berth(&["logs", "script"])?, 0, &["I am berth"])?;

        fs::remove_file(&socket)?;
        says(&cluster.berth(&["job", "run", "script"])?, 0, &[])?;
        until_engine(cluster, false).await?;
        let node = cluster.client()?.node("a").await?;
        ensure!(node.trouble.is_none(), "{node:?}");
        symlink(engine, &socket)?;
        says(&cluster.berth(&["run", "wait", "script"])?, 0, &[])
    });
}
