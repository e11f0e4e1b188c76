//! Rolling upgrades and rollbacks between this release and the next.
//!
//! The next release is a patched build with a new command and a new spec field. Both need a higher *feature
//! level*, which the cluster adopts only when the operator finalizes the upgrade. Until then, it can roll
//! back. The helpers take servers and agents by index, so server 2 has the member ID 3.
//!
//! `specs::shell` builds a job from its name, number of tasks, CPU per task and script.

mod load;

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::api::TenantSpec;
use berth_client::{Client, Config, time};
use berth_types::encoding::level::MAX_SUPPORTED;
use berth_types::job_spec::Constraint;
use tokio::time::timeout;

use crate::harness::cluster::{Cluster, with_only_cluster};
use crate::harness::waiting::until;
use crate::harness::{attempts, programs, specs};
use crate::upgrade::next_release::{self, LEVEL as NEXT};
use load::Load;

const TIMEOUT: Duration = Duration::from_secs(60);

const FINALIZE: &str = "operator upgrade finalize";
const NEW_COMMAND: &str = "operator upgrade relax";
const NEW_FIELD: &str = "job run warmup.yaml";
/// A job that succeeds only if the next release's new spec field reaches an agent that supports it.
const NEW_FIELD_SPEC: &str = r#"apiVersion: berth/v1
kind: Job
name: warmup
tenant: default
tasks:
  - name: work
    warmup: 3s
    constraints: ["name == b"]
    exec: { command: ["sh", "-c", "env | grep -x WARMUP_MS=3000"] }
    resources: { cpu: 10m, memory: 16Mi }
"#;

#[test]
fn upgrade_rollback_and_upgrade_under_load_lose_nothing() {
    with_only_cluster(3, async |cluster| {
        let old = programs::program("berth");
        let new = next_release::program();
        fs::write(cluster.path().join("warmup.yaml"), NEW_FIELD_SPEC)?;
        for name in ["a", "b"] {
            cluster.add_agent(name, "1")?;
            cluster.wait_for_node(name).await?;
        }
        let long_running = start_long_running_tasks(cluster).await?;
        let mut load = Load::start(cluster)?;
        load.wait_for_progress().await?;

        // Upgrade one follower while the leader still runs the old release.
        let leader = cluster.leader().await?;
        let [first, second] = [(leader + 1) % 3, (leader + 2) % 3];
        replace_servers(cluster, &mut load, &[first], &new).await?;
        check_rejected(cluster, first, FINALIZE, "upgrade it first")?;
        check_rejected(cluster, first, NEW_COMMAND, "berth operator upgrade")?;
        check_rejected(cluster, first, NEW_FIELD, "berth operator upgrade")?;
        check_rejected(cluster, leader, NEW_FIELD, "requires feature level")?;

        // Upgrade the rest. The feature level does not change yet.
        replace_servers(cluster, &mut load, &[second, leader], &new).await?;
        replace_agents(cluster, &mut load, &[0, 1], &new).await?;
        check_rejected(cluster, 0, NEW_COMMAND, FINALIZE)?;
        check_rejected(cluster, 0, NEW_FIELD, FINALIZE)?;

        // Roll back the servers first, so that new agents talk to old servers. Then roll back the agents, so
        // that old agents read data written by new ones.
        replace_servers(cluster, &mut load, &[0, 1, 2], &old).await?;
        replace_agents(cluster, &mut load, &[0, 1], &old).await?;

        // Upgrade again, except for one agent.
        replace_agents(cluster, &mut load, &[0], &new).await?;
        replace_servers(cluster, &mut load, &[0, 1, 2], &new).await?;

        // Finalizing requires every server to respond, but does not require upgraded agents.
        cluster.stop_server(2).await?;
        check_rejected(cluster, 0, FINALIZE, "server 3 is not responding")?;
        start_server(cluster, 2, &new).await?;
        ensure!(level(cluster).await? == MAX_SUPPORTED);
        run_ok(cluster, 0, FINALIZE)?;
        ensure!(level(cluster).await? == NEXT);
        run_ok(cluster, 1, NEW_COMMAND)?;
        check_new_field_waits_for_upgraded_agent(cluster, &mut load, &new).await?;

        // A downgrade is now rejected, and attempting it does no harm.
        cluster.stop_server(2).await?;
        cluster.servers[2].program = old;
        cluster.start_server(2)?;
        check_exits_as_too_old(cluster, 2).await?;
        start_server(cluster, 2, &new).await?;

        println!("{} runs during the upgrade", load.finish().await?);
        fs::write(cluster.path().join("lasting/end"), "")?;
        check_succeeds(cluster, &long_running).await?;
        cluster.wait_for_convergence().await?;

        // The new command doubles `stop-after`, from its default of 10 minutes to 1,200,000 ms.
        let relaxed = cluster
            .status()
            .await?
            .into_iter()
            .flatten()
            .filter(|status| time::duration_ms(status.stop_after) == 1_200_000);
        ensure!(relaxed.count() == 3, "every server must apply the new command exactly once");
        Ok(())
    });
}

#[test]
fn new_cluster_starts_at_highest_common_feature_level() {
    with_only_cluster(3, async |cluster| {
        let old = programs::program("berth");
        let new = next_release::program();
        recreate_cluster(cluster, [&new, &new, &old]).await?;
        ensure!(level(cluster).await? == MAX_SUPPORTED);
        recreate_cluster(cluster, [&new, &new, &new]).await?;
        ensure!(level(cluster).await? == NEXT);

        // A server that joins while running the old release learns the cluster's feature level from a
        // snapshot.
        let client = cluster.client()?;
        cluster.stop_server(2).await?;
        client.remove_member(3).await?;
        fs::remove_dir_all(&cluster.servers[2].data_dir)?;
        cluster.servers[2].program = old;
        cluster.start_server(2)?;
        check_exits_as_too_old(cluster, 2).await
    });
}

/// Replaces the cluster with a new one that runs these binaries, and writes to it.
async fn recreate_cluster(cluster: &mut Cluster, programs: [&Path; 3]) -> Result<()> {
    for (at, program) in programs.into_iter().enumerate() {
        cluster.kill_server(at)?;
        fs::remove_dir_all(&cluster.servers[at].data_dir)?;
        cluster.servers[at].program = program.to_owned();
    }
    (0..3).try_for_each(|at| cluster.start_server(at))?;
    cluster.leader().await?;
    let tenant = TenantSpec { name: "default".to_owned(), ..TenantSpec::default() };
    cluster.client()?.apply_tenant(tenant).await?;
    cluster.wait_for_convergence().await
}

/// Starts one task on each node, which runs until the file `lasting/end` exists. A task fails if it is
/// started twice.
async fn start_long_running_tasks(cluster: &Cluster) -> Result<String> {
    let dir = cluster.directory("lasting")?;
    let line =
        format!("cd {} && mkdir ${{task.index}} && until [ -e end ]; do sleep 0.2; done", dir.display());
    let mut spec = specs::shell("lasting", 2, "10m", &line)?;
    spec.tasks[0].one_per_node = true;
    let run = cluster.client()?.submit(specs::submit(spec).start()).await?.run.context("a run")?;
    for agent in &cluster.agents {
        until("a long-running task", TIMEOUT, async || Ok(attempts::running(&agent.data_dir)?.pop_first()))
            .await?;
    }
    Ok(run)
}

async fn check_new_field_waits_for_upgraded_agent(
    cluster: &mut Cluster,
    load: &mut Load,
    new: &Path,
) -> Result<()> {
    let run = run_ok(cluster, 0, NEW_FIELD)?;
    // The agent on the old release still gets tasks that do not use the new field.
    let mut ordinary = specs::shell("usual", 2, "10m", "true")?;
    ordinary.tasks[0].constraints = vec![Constraint::parse("name == b").map_err(anyhow::Error::msg)?];
    let ordinary = cluster.client()?.submit(specs::submit(ordinary).start()).await?.run.context("a run")?;
    check_succeeds(cluster, &ordinary).await?;
    let shown = run_ok(cluster, 0, &format!("run show {run}"))?;
    ensure!(shown.contains(&format!("1 does not meet `berth.level >= {NEXT}`")), "{shown}");
    replace_agents(cluster, load, &[1], new).await?;
    check_succeeds(cluster, &run).await
}

async fn replace_servers(
    cluster: &mut Cluster,
    load: &mut Load,
    indexes: &[usize],
    program: &Path,
) -> Result<()> {
    for &at in indexes {
        cluster.stop_server(at).await?;
        start_server(cluster, at, program).await?;
        load.wait_for_progress().await?;
    }
    Ok(())
}

/// Restarts a server, and waits until all members can reach it and it has caught up. Under load, servers are
/// rarely at exactly the same index.
async fn start_server(cluster: &mut Cluster, at: usize, program: &Path) -> Result<()> {
    cluster.servers[at].program = program.to_owned();
    cluster.start_server(at)?;
    for server in &cluster.servers {
        let client = Client::connect(Config::new([server.clients.to_string()]))?;
        until("all servers to respond", TIMEOUT, async || {
            let members = client.upgrade_status().await?.members;
            Ok(members.iter().all(|member| member.release.is_some()).then_some(()))
        })
        .await?;
    }
    let applied = async || -> Result<Vec<Option<u64>>> {
        Ok(cluster.status().await?.iter().map(|status| Some(status.as_ref()?.applied_index)).collect())
    };
    let newest = applied().await?.into_iter().max().flatten().unwrap_or_default();
    until("all servers to catch up", TIMEOUT, async || {
        Ok(applied().await?.iter().all(|index| *index >= Some(newest)).then_some(()))
    })
    .await
}

async fn replace_agents(
    cluster: &mut Cluster,
    load: &mut Load,
    indexes: &[usize],
    program: &Path,
) -> Result<()> {
    let client = cluster.client()?;
    let expected_level = if program == next_release::program() { NEXT } else { MAX_SUPPORTED };
    for &at in indexes {
        cluster.stop_agent(at).await?;
        cluster.agents[at].program = program.to_owned();
        cluster.start_agent(at)?;
        until("the agent to report its feature level", TIMEOUT, async || {
            let node = client.upgrade_status().await?.nodes.swap_remove(at);
            Ok(node.release.filter(|release| release.feature_level == expected_level))
        })
        .await?;
        load.wait_for_progress().await?;
    }
    Ok(())
}

async fn check_exits_as_too_old(cluster: &mut Cluster, at: usize) -> Result<()> {
    let mut daemon = cluster.servers[at].daemon.take().context("the server was not started")?;
    let status = daemon.wait_for_exit(TIMEOUT).await?;
    let log = daemon.log()?;
    ensure!(status.code().is_some_and(|code| code != 0) && !log.contains("panicked"), "{status}: {log}");
    ensure!(
        log.contains(&format!("too old for its cluster: the cluster is at feature level {NEXT}")),
        "{log}"
    );
    Ok(())
}

async fn level(cluster: &Cluster) -> Result<u32> {
    Ok(cluster.client()?.upgrade_status().await?.feature_level)
}

async fn check_succeeds(cluster: &Cluster, run: &str) -> Result<()> {
    let result = timeout(TIMEOUT, cluster.client()?.wait(run)).await??;
    ensure!(result.succeeded(), "run {run}: {:?}", result.reason);
    Ok(())
}

/// Runs the next release's CLI against one server, and returns its output.
fn run_ok(cluster: &Cluster, at: usize, line: &str) -> Result<String> {
    let mut command = programs::command_at(&next_release::program());
    command.env("BERTH_SERVER", cluster.servers[at].clients.to_string()).current_dir(cluster.path());
    let output = command.args(line.split(' ')).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

fn check_rejected(cluster: &Cluster, at: usize, line: &str, expected: &str) -> Result<()> {
    let message =
        run_ok(cluster, at, line).err().with_context(|| format!("`{line}` was accepted"))?.to_string();
    ensure!(message.contains(expected), "`{expected}` not found in: {message}");
    Ok(())
}
