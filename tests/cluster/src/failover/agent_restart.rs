//! Kills an agent while its tasks are running.
//!
//! `with_cluster(n, ..)` starts `n` server processes, and `add_agent(name, cpu)` starts a node with that much
//! CPU. `specs::shell(name, count, cpu, script)` is a job of `count` tasks that each request `cpu` and run
//! the script. `attempts::running` reads the running tasks and their PIDs from the agent's data directory, so
//! it works while the agent is down.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use berth_client::TaskFilter;
use berth_client::api::end_reason::Kind;

use crate::harness::attempts;
use crate::harness::cluster::with_cluster;
use crate::harness::specs;
use crate::harness::waiting::until;
use crate::hung_engine::HungEngine;

const TASKS: u32 = 50;
/// Number of tasks that exit while the agent is down.
const EXIT_WHILE_DOWN: u32 = 10;
const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn tasks_survive_agent_kill_with_correct_exit_codes() {
    with_cluster(1, async |cluster| {
        // Five cores hold all 50 tasks of 100 millicores at once.
        let agent = cluster.add_agent("a", "5")?;
        let data = cluster.agents[agent].data_dir.clone();
        let dir = cluster.directory("gates")?;
        for gate in ["first", "second"] {
            ensure!(Command::new("mkfifo").arg(dir.join(gate)).status()?.success());
        }
        // Each task blocks on a FIFO until the test releases it, then exits with its index as the exit code.
        let script = format!(
            "gate=second; [ $BERTH_TASK_INDEX -lt {EXIT_WHILE_DOWN} ] && gate=first; : < {}/$gate; exit $BERTH_TASK_INDEX",
            dir.display()
        );
        let client = cluster.client()?;
        let submit = specs::submit(specs::shell("fifty", TASKS, "100m", &script)?).start();
        let run = client.submit(submit).await?.run.context("no run was started")?;
        let total = usize::try_from(TASKS)?;
        let before = until("fifty running tasks", MINUTE, async || {
            Ok(Some(attempts::running(&data)?).filter(|running| running.len() == total))
        })
        .await?;

        cluster.kill_agent(agent)?;

        // Ten tasks exit while there is no agent. The next agent must report them.
        open_gate(&dir.join("first"))?;
        until("tasks to exit while the agent is down", MINUTE, async || {
            let ended = before.keys().filter(|name| attempts::has_exited(&data, name)).count();
            Ok((ended == usize::try_from(EXIT_WHILE_DOWN)?).then_some(()))
        })
        .await?;
        cluster.start_agent(agent)?;
        let client = cluster.client()?;
        until("the agent to report the missed exits", MINUTE, async || {
            let run = client.run(&run).await?;
            Ok((run.tasks_succeeded + run.tasks_failed == u64::from(EXIT_WHILE_DOWN)).then_some(()))
        })
        .await?;

        // The other 40 must be adopted with the same processes.
        let after = attempts::running(&data)?;
        ensure!(
            after.len() == total - usize::try_from(EXIT_WHILE_DOWN)?,
            "{} tasks are still running",
            after.len()
        );
        ensure!(
            after.iter().all(|(name, record)| before.get(name) == Some(record)),
            "the tasks' processes changed"
        );
        ensure!(after.values().all(|record| attempts::is_alive(record.task)), "a task has exited");
        open_gate(&dir.join("second"))?;

        // The run fails, because only index 0 exits with 0. Each task must have one attempt, with its own
        // code.
        let result = client.wait(&run).await?;
        let reason = specs::end_reason(&result)?;
        ensure!(reason.to_string().contains("failed"), "{reason}");

        let mut exits = BTreeMap::new();
        for task in client.tasks(&run, TaskFilter::default()).collect().await? {
            ensure!(
                task.attempts.len() == 1,
                "{}[{}] has attempts {:?}",
                task.name,
                task.index,
                task.attempts
            );

            let reason = task.reason.context("the task has not finished")?;
            let exit = match reason.kind() {
                Kind::Succeeded => 0,
                Kind::FailedExit => reason.number,
                _ => anyhow::bail!("task {} has an unexpected result: {reason:?}", task.index),
            };
            exits.insert(i64::from(task.index), i64::from(exit));
        }

        ensure!(exits.len() == total && exits.iter().all(|(index, exit)| index == exit), "{exits:?}");
        println!(
            "{} tasks kept their processes, {EXIT_WHILE_DOWN} exited while the agent was down; all exit \
             codes are correct",
            after.len()
        );
        Ok(())
    });
}

#[test]
fn array_of_short_tasks_runs_each_index_once_despite_agent_kills() {
    const COUNT: usize = 600;
    with_cluster(1, async |cluster| {
        let agent = cluster.add_agent("a", "1")?;
        let dir = cluster.directory("marks")?;
        let spec = specs::shell(
            "short",
            u32::try_from(COUNT)?,
            "100m",
            &format!("echo $BERTH_TASK_INDEX >> {}/ran", dir.display()),
        )?;
        let client = cluster.client()?;
        let run = client.submit(specs::submit(spec).start()).await?.run.context("no run was started")?;
        let ran = || fs::read_to_string(dir.join("ran")).unwrap_or_default();

        // Kill the agent three times, when this many of the tasks have run.
        for progress in [50, 200, 350] {
            until(
                "more tasks to run",
                MINUTE,
                async || Ok((ran().lines().count() >= progress).then_some(())),
            )
            .await?;
            cluster.kill_agent(agent)?;
            cluster.start_agent(agent)?;
        }
        let result = client.wait(&run).await?;
        ensure!(result.succeeded(), "{:?}", result.reason);
        let mut indexes = ran().lines().map(str::parse).collect::<Result<Vec<usize>, _>>()?;
        indexes.sort_unstable();
        ensure!(indexes == Vec::from_iter(0..COUNT), "{indexes:?}");
        Ok(())
    });
}

#[test]
fn hung_docker_engine_at_startup_does_not_affect_exec_tasks() {
    with_cluster(1, async |cluster| {
        let engine = HungEngine::new(cluster.path());
        engine.set_appears_ready(true);
        let agent = cluster.add_agent("a", "5")?;

        // The agent first starts without Docker. Restart it with the engine's socket.
        cluster.kill_agent(agent)?;
        cluster.agents[agent].docker = Some(engine.socket.clone());
        cluster.agents[agent].env.push(("BERTH_POLICY_DOCKER_ENGINE", "true".to_owned()));
        cluster.start_agent(agent)?;

        let data = cluster.agents[agent].data_dir.clone();
        let gate = cluster.directory("gates")?.join("gate");
        ensure!(Command::new("mkfifo").arg(&gate).status()?.success());

        // The shell task blocks on opening the FIFO until a writer opens it too.
        let client = cluster.client()?;
        let script = format!(": < {}", gate.display());
        let submit = specs::submit(specs::shell("waits", 1, "100m", &script)?).start();
        let run = client.submit(submit).await?.run.context("no run was started")?;
        client.submit(specs::submit(specs::container("hangs")?).start()).await?;

        until("a running task and a starting container", MINUTE, async || {
            let both = attempts::running(&data)?.len() == 1 && attempts::containers(&data) == 1;
            Ok(both.then_some(()))
        })
        .await?;

        cluster.kill_agent(agent)?;
        let log = cluster.agents[agent].data_dir.with_extension("log");
        let count_sessions =
            || anyhow::Ok(fs::read_to_string(&log)?.matches("session established with the leader").count());
        let before = count_sessions()?;
        let started = Instant::now();
        cluster.start_agent(agent)?;
        // The agent must register quickly. If its recovery takes longer than its lease, it loses its
        // attempts.
        until("the restarted agent to register", MINUTE, async || {
            Ok((count_sessions()? > before).then_some(()))
        })
        .await?;
        println!("the agent registered {:?} after starting", started.elapsed());
        open_gate(&gate)?;
        let result = client.wait(&run).await?;
        ensure!(result.succeeded(), "{:?}", result.reason);
        for task in client.tasks(&run, TaskFilter::default()).collect().await? {
            ensure!(task.attempts.len() == 1, "unexpected retries: {:?}", task.attempts);
        }
        Ok(())
    });
}

/// Releases all tasks blocked on the FIFO.
fn open_gate(gate: &Path) -> Result<()> {
    OpenOptions::new().write(true).open(gate)?;
    Ok(())
}
