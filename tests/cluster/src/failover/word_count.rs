//! Runs the word count example on three servers and two agents, killing the leader and an agent partway
//! through.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::TaskFilter;
use berth_client::api::RunState;
use serde_json::Value;

use crate::harness::cluster::with_cluster;
use crate::harness::daemon::Daemon;
use crate::harness::waiting::until;
use crate::harness::{attempts, exit, programs, specs};

const MINUTE: Duration = Duration::from_secs(60);

#[test]
fn word_count_survives_leader_and_agent_kill() {
    with_cluster(3, async |cluster| {
        // Each node has capacity for five of the example's `count` tasks at a time.
        let agents = [cluster.add_agent("a", "500m")?, cluster.add_agent("b", "500m")?];
        cluster.wait_for_node("a").await?;
        cluster.wait_for_node("b").await?;
        cluster.sign_in("submitter").await?;
        let examples = cluster.directory("examples")?;
        slow_example(&examples)?;

        let mut wait = cluster.command();
        wait.args(["job", "run", "examples/wordcount.yaml", "--wait", "-o", "json"]).stdout(Stdio::piped());
        let log = cluster.path().join("wait.log");
        let mut wait = Daemon::start("berth job run --wait", &mut wait, &log)?;
        let client = cluster.client()?;

        // More than four successes are `split` and at least four `count` tasks.
        let run = until("some count tasks to finish", MINUTE, async || {
            let runs = client.runs(Default::default()).collect().await?;
            let counted = runs.first().filter(|run| run.tasks_succeeded > 4);
            Ok(counted.map(|run| run.id.clone()))
        })
        .await?;

        // Kill the leader, and then an agent with at least three tasks, which stays down until they have
        // exited.
        let leader = cluster.leader().await?;
        cluster.kill_server(leader)?;
        let data = agents.map(|at| cluster.agents[at].data_dir.clone());
        let (killed, running) = until("an agent with tasks", MINUTE, async || {
            let busy = (0..2).map(|at| (at, attempts::running(&data[at])));
            Ok(busy
                .filter_map(|(at, running)| Some((at, running.ok()?)))
                .find(|(_, running)| running.len() > 2))
        })
        .await?;
        cluster.kill_agent(agents[killed])?;
        until("tasks to exit while their agent is down", MINUTE, async || {
            Ok(running.keys().all(|name| attempts::has_exited(&data[killed], name)).then_some(()))
        })
        .await?;
        ensure!(
            client.run(&run).await?.state() != RunState::Ended,
            "the run finished too early to test anything"
        );
        cluster.start_agent(agents[killed])?;

        let status = wait.wait_for_exit(MINUTE).await?;
        ensure!(status.code() == Some(exit::OK), "berth job run --wait: {status}\n{}", wait.log()?);
        let stdout = wait.child().stdout.take().context("stdout is not piped")?;
        let last = serde_json::Deserializer::from_reader(stdout).into_iter::<Value>().last();
        let result = last.context("no result was printed")??;
        ensure!(result["reason"]["kind"] == "succeeded", "{result}");
        // An attempt whose assignment was in flight when the agent was killed never starts, and is replaced
        // by a new one.
        for task in client.tasks(&run, TaskFilter::default()).collect().await? {
            let starts = task.attempts.iter().filter(|attempt| attempt.started_at.is_some()).count();
            ensure!(starts == 1, "{}[{}] started {starts} times: {:?}", task.name, task.index, task.attempts);
        }

        // Confirm that from the nodes' own records, independently of the servers.
        let mut started = BTreeSet::new();
        for name in
            data.iter().map(|data| attempts::finished(data)).collect::<Result<Vec<_>>>()?.iter().flatten()
        {
            let (task, _number) = name.rsplit_once('.').context("attempts are named TASK.NUMBER")?;
            ensure!(started.insert(task.to_owned()), "{task} started twice");
        }
        let counted = fs::read(cluster.shared().join(specs::run_dir(&run)).join("result"))?;
        ensure!(counted == expected()?, "the result differs from sort | uniq -c");
        println!("{} tasks exited while their agent was down; the result is correct", running.len());
        cluster.start_server(leader)?;
        cluster.wait_for_convergence().await
    });
}

/// Copies the word count example, modified to have more and slower `count` tasks.
fn slow_example(to: &Path) -> Result<()> {
    specs::copy_word_count(to)?;
    let file = to.join("wordcount.yaml");
    let spec = fs::read_to_string(&file)?;
    fs::write(file, spec.replace("LINES_PER_PART: \"20\"", "LINES_PER_PART: \"5\""))?;
    let count = to.join("wordcount/count.sh");
    let script = fs::read_to_string(&count)?.replace("set -eu\n", "set -eu\nsleep 1\n");
    Ok(fs::write(count, script)?)
}

/// Computes the expected word counts with standard Unix tools, independently of the example's scripts.
fn expected() -> Result<Vec<u8>> {
    let script = r"cat examples/wordcount/texts/*.txt | tr 'A-Z' 'a-z' | tr -cs 'a-z' '\n' | grep . | sort | uniq -c |
        sed -e 's/^ *//' | sort -k1,1nr -k2,2";
    let output = Command::new("sh")
        .args(["-c", script])
        .env("LC_ALL", "C")
        .current_dir(programs::repository())
        .output()?;
    ensure!(output.status.success() && !output.stdout.is_empty());
    Ok(output.stdout)
}
