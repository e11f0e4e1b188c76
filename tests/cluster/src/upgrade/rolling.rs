//! This release and the next one side by side.

mod load;

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::api::TenantSpec;
use berth_client::{Client, Config, Submit};
use berth_types::encoding::level::KNOWN;
use berth_types::job_spec::Constraint;
use tokio::time::timeout;

use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::waiting::until;
use crate::harness::{attempts, programs, specs};
use crate::upgrade::next_release::{self, LEVEL as NEXT};
use load::Load;

const PATIENCE: Duration = Duration::from_secs(60);

const FINALIZE: &str = "operator upgrade finalize";
const NEW_COMMAND: &str = "operator upgrade relax";
const NEW_FIELD: &str = "job run patient.yaml";
/// Succeeds only if the new field has reached an agent that knows it.
const PATIENT: &str = r#"apiVersion: berth/v1
kind: Job
name: patient
tenant: default
tasks:
  - name: work
    patience: 3s
    constraints: ["name == b"]
    exec: { command: ["sh", "-c", "env | grep -x PATIENCE_MS=3000"] }
    resources: { cpu: 10m, memory: 16Mi }
"#;

#[test]
fn a_cluster_under_load_goes_forward_back_and_forward_and_loses_nothing() {
    with_cluster(3, async |cluster| {
        let (old, new) = (programs::program("berth"), next_release::program());
        fs::write(cluster.path().join("patient.yaml"), PATIENT)?;
        for name in ["a", "b"] {
            cluster.add_agent(name, "1")?;
            cluster.node_ready(name).await?;
        }
        let lasting = start_lasting_tasks(cluster).await?;
        let mut load = Load::start(cluster)?;
        load.goes_on().await?;

        // A new follower under an old leader.
        let leader = cluster.leader().await?;
        let [first, second] = [(leader + 1) % 3, (leader + 2) % 3];
        replace_servers(cluster, &mut load, &[first], &new).await?;
        refused(cluster, first, FINALIZE, "upgrade it first")?;
        refused(cluster, first, NEW_COMMAND, "berth operator upgrade")?;
        refused(cluster, first, NEW_FIELD, "berth operator upgrade")?;
        refused(cluster, leader, NEW_FIELD, "needs feature level")?;

        // Everything is new, and the level stays.
        replace_servers(cluster, &mut load, &[second, leader], &new).await?;
        replace_agents(cluster, &mut load, &[0, 1], &new).await?;
        refused(cluster, 0, NEW_COMMAND, FINALIZE)?;
        refused(cluster, 0, NEW_FIELD, FINALIZE)?;

        // Back: new agents under old servers, then old agents with what new ones wrote.
        replace_servers(cluster, &mut load, &[0, 1, 2], &old).await?;
        replace_agents(cluster, &mut load, &[0, 1], &old).await?;

        // Forward again, but for one agent.
        replace_agents(cluster, &mut load, &[0], &new).await?;
        replace_servers(cluster, &mut load, &[0, 1, 2], &new).await?;
        cluster.stop_server(2).await?;
        refused(cluster, 0, FINALIZE, "server 3 does not answer")?;
        start_server(cluster, 2, &new).await?;
        ensure!(level(cluster).await? == KNOWN);
        accepted(cluster, 0, FINALIZE)?;
        ensure!(level(cluster).await? == NEXT);
        accepted(cluster, 1, NEW_COMMAND)?;
        new_field_waits_for_its_agent(cluster, &mut load, &new).await?;

        // There is no way back now, and the try does no harm.
        cluster.stop_server(2).await?;
        cluster.servers[2].program = old;
        cluster.start_server(2)?;
        stops_as_too_old(cluster, 2).await?;
        start_server(cluster, 2, &new).await?;

        println!("{} runs during the upgrade", load.finish().await?);
        fs::write(cluster.path().join("lasting/end"), "")?;
        succeeds(cluster, &lasting).await?;
        cluster.agree().await?;
        let relaxed =
            cluster.status().await?.into_iter().flatten().filter(|status| status.stop_after_s == 1_200);
        ensure!(relaxed.count() == 3, "every server has applied the new command once");
        Ok(())
    });
}

#[test]
fn a_new_cluster_has_the_highest_level_that_all_first_members_know() {
    with_cluster(3, async |cluster| {
        let (old, new) = (programs::program("berth"), next_release::program());
        begin_again(cluster, [&new, &new, &old]).await?;
        ensure!(level(cluster).await? == KNOWN);
        begin_again(cluster, [&new, &new, &new]).await?;
        ensure!(level(cluster).await? == NEXT);

        // An old server that joins meets the level in a snapshot.
        let client = cluster.client()?;
        cluster.stop_server(2).await?;
        client.remove_member(3).await?;
        fs::remove_dir_all(&cluster.servers[2].data_dir)?;
        let peers = cluster.servers[2].peers.to_string();
        let added = client.add_member(&peers).await?;
        (cluster.servers[2].id, cluster.servers[2].program) = (added.id, old);
        let flags = format!(
            "--id {} --join {} --peer-listen {peers} --member {}",
            added.id,
            added.cluster_id,
            cluster.members()
        );
        cluster.start_server_with(2, &flags.split(' ').collect::<Vec<_>>())?;
        stops_as_too_old(cluster, 2).await
    });
}

/// Makes a new cluster of these programs, and writes to it.
async fn begin_again(cluster: &mut Cluster, programs: [&Path; 3]) -> Result<()> {
    for (at, program) in programs.into_iter().enumerate() {
        cluster.kill_server(at)?;
        fs::remove_dir_all(&cluster.servers[at].data_dir)?;
        cluster.servers[at].program = program.to_owned();
    }
    (0..3).try_for_each(|at| cluster.start_server(at))?;
    cluster.leader().await?;
    let tenant = TenantSpec { name: "default".to_owned(), weight: 1, ..TenantSpec::default() };
    cluster.client()?.apply_tenant(tenant).await?;
    cluster.agree().await
}

/// Starts a task on each node that runs until the file `lasting/end` exists. It fails if it is started twice.
async fn start_lasting_tasks(cluster: &Cluster) -> Result<String> {
    let dir = cluster.directory("lasting")?;
    let line =
        format!("cd {} && mkdir ${{task.index}} && until [ -e end ]; do sleep 0.2; done", dir.display());
    let mut spec = specs::shell("lasting", 2, "10m", &line)?;
    spec.tasks[0].one_per_node = true;
    let run = cluster.client()?.submit(Submit::spec(spec).start()).await?.run.context("a run")?;
    for agent in &cluster.agents {
        until("a lasting task", PATIENCE, async || Ok(attempts::running(&agent.data_dir)?.pop_first()))
            .await?;
    }
    Ok(run)
}

async fn new_field_waits_for_its_agent(cluster: &mut Cluster, load: &mut Load, new: &Path) -> Result<()> {
    let run = accepted(cluster, 0, NEW_FIELD)?;
    // The old agent still gets other work.
    let mut usual = specs::shell("usual", 2, "10m", "true")?;
    usual.tasks[0].constraints = vec![Constraint::parse("name == b").map_err(anyhow::Error::msg)?];
    let usual = cluster.client()?.submit(Submit::spec(usual).start()).await?.run.context("a run")?;
    succeeds(cluster, &usual).await?;
    let shown = accepted(cluster, 0, &format!("run show {run}"))?;
    ensure!(shown.contains(&format!("1 does not meet `berth.level >= {NEXT}`")), "{shown}");
    replace_agents(cluster, load, &[1], new).await?;
    succeeds(cluster, &run).await
}

async fn replace_servers(
    cluster: &mut Cluster,
    load: &mut Load,
    which: &[usize],
    program: &Path,
) -> Result<()> {
    for &at in which {
        cluster.stop_server(at).await?;
        start_server(cluster, at, program).await?;
        load.goes_on().await?;
    }
    Ok(())
}

/// Starts a server again, and waits until all hear it and it has caught up. Under load, two servers are seldom seen at one index.
async fn start_server(cluster: &mut Cluster, at: usize, program: &Path) -> Result<()> {
    cluster.servers[at].program = program.to_owned();
    cluster.start_server(at)?;
    for asked in &cluster.servers {
        let client = Client::connect(Config::new([asked.clients.to_string()]))?;
        until("the answers of all servers", PATIENCE, async || {
            let members = client.upgrade_status().await?.members;
            Ok(members.iter().all(|member| member.release.is_some()).then_some(()))
        })
        .await?;
    }
    let applied = async || -> Result<Vec<Option<u64>>> {
        Ok(cluster.status().await?.iter().map(|status| Some(status.as_ref()?.applied_index)).collect())
    };
    let newest = applied().await?.into_iter().max().flatten().unwrap_or_default();
    until("all servers have caught up", PATIENCE, async || {
        Ok(applied().await?.iter().all(|index| *index >= Some(newest)).then_some(()))
    })
    .await
}

async fn replace_agents(
    cluster: &mut Cluster,
    load: &mut Load,
    which: &[usize],
    program: &Path,
) -> Result<()> {
    let (client, knows) = (cluster.client()?, if program == next_release::program() { NEXT } else { KNOWN });
    for &at in which {
        cluster.stop_agent(at).await?;
        cluster.agents[at].program = program.to_owned();
        cluster.start_agent(at)?;
        until("the level of the agent", PATIENCE, async || {
            let node = client.upgrade_status().await?.nodes.swap_remove(at);
            Ok(node.release.filter(|release| release.feature_level == knows))
        })
        .await?;
        load.goes_on().await?;
    }
    Ok(())
}

async fn stops_as_too_old(cluster: &mut Cluster, at: usize) -> Result<()> {
    let mut daemon = cluster.servers[at].daemon.take().context("it was started")?;
    let (status, log) = (daemon.end(PATIENCE).await?, daemon.log()?);
    ensure!(status.code().is_some_and(|code| code != 0) && !log.contains("panicked"), "{status}: {log}");
    ensure!(log.contains(&format!("too old for its cluster: the cluster has feature level {NEXT}")), "{log}");
    Ok(())
}

async fn level(cluster: &Cluster) -> Result<u32> {
    Ok(cluster.client()?.upgrade_status().await?.feature_level)
}

async fn succeeds(cluster: &Cluster, run: &str) -> Result<()> {
    let end = timeout(PATIENCE, cluster.client()?.wait(run)).await??;
    ensure!(end.succeeded(), "run {run}: {}", end.reason);
    Ok(())
}

/// Runs the command line of the next release against one server, and returns what it prints.
fn accepted(cluster: &Cluster, at: usize, line: &str) -> Result<String> {
    let mut command = programs::command_of(&next_release::program());
    command.env("BERTH_SERVER", cluster.servers[at].clients.to_string()).current_dir(cluster.path());
    let output = command.args(line.split(' ')).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

fn refused(cluster: &Cluster, at: usize, line: &str, why: &str) -> Result<()> {
    let said =
        accepted(cluster, at, line).err().with_context(|| format!("`{line}` was accepted"))?.to_string();
    ensure!(said.contains(why), "`{why}` is missing in: {said}");
    Ok(())
}
