//! End-to-end tests of arrays: their outputs, trigger rules and concurrency limit, and of data in scripts.
//!
//! An array is a task with `count` or `for_each`, which runs once per index. A task publishes outputs by
//! writing `KEY=VALUE` lines to `$BERTH_OUTPUT`.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::exit;
use crate::harness::waiting::until;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Independent groups of tasks, each of which writes what it received to the file `log`.
const OUTPUTS: &str = r#"
  - name: list
    for_each: [a, b, c]
    exec: { command: [sh, -c, 'if [ ${task.value} = b ]; then echo file=; else printf "file=%s\n" ${task.value}1 ${task.value}2; fi > $BERTH_OUTPUT'] }
  - name: load
    after: [list]
    for_each: "${tasks.list.outputs.file}"
    exec: { command: [sh, -c, 'echo "load $1" >> DIR/log', sh, "${task.value}"] }
  - name: price
    for_each: [de, fr, it]
    exec: { command: [sh, -c, '[ ${task.value} = fr ] || echo price=of-${task.value} > $BERTH_OUTPUT'] }
  - name: bill
    after: [price]
    for_each: [de, fr, it]
    exec: { command: [sh, -c, 'echo "bill ${task.value} $1" >> DIR/log', sh, "${tasks.price.outputs.price[index]}"] }
  - { name: shard, count: 3, exec: { command: [sh, -c, '[ ${task.index} != 1 ]'] } }
  - { name: publish, after: [shard], trigger_rule: one_success, exec: { command: [sh, -c, 'echo publish >> DIR/log'] } }
  - { name: wipe, after: [shard], trigger_rule: all_failed, exec: { command: [sh, -c, 'echo wipe >> DIR/log'] } }
  - { name: keep, count: 2, exec: { command: ["true"] } }
  - { name: sum, after: [keep], exec: { command: [sh, -c, 'echo "sum [${tasks.keep.outputs.row}]" >> DIR/log'] } }
  - { name: forge, exec: { command: [sh, -c, 'printf "name=\000db/pw\000\n" > $BERTH_OUTPUT'] } }
  - { name: use, after: [forge], env: { NAME: "${tasks.forge.outputs.name}" }, exec: { command: [sh, -c, 'echo use >> DIR/log'] } }
"#;

/// An array whose tasks run until the file `go` exists.
const LIMITED: &str = r#"
  - name: work
    count: 5
    max_parallel: 2
    exec: { command: [sh, -c, 'echo begin >> DIR/log; until [ -e DIR/go ]; do sleep 0.05; done; echo end >> DIR/log'] }
"#;

/// Starts an agent and writes `job.yaml` with these tasks. Returns the directory that `DIR` stands for.
async fn prepare(cluster: &mut Cluster, tasks: &str) -> Result<PathBuf> {
    cluster.add_agent("a", "4")?;
    cluster.wait_for_node("a").await?;
    let dir = cluster.directory("data")?;
    let tasks = tasks.replace("DIR", &dir.display().to_string());
    fs::write(
        cluster.path().join("job.yaml"),
        format!("apiVersion: berth/v1\nkind: Job\nname: j\ntasks:{tasks}"),
    )?;
    Ok(dir)
}

#[test]
fn each_task_receives_its_own_values() {
    with_cluster(1, async |cluster| {
        let dir = prepare(cluster, OUTPUTS).await?;

        check_output(&cluster.berth(&["job", "apply", "job.yaml"])?, exit::OK, &[])?;
        check_output(&cluster.berth(&["job", "run", "j", "--wait"])?, exit::RUN_FAILED, &[])?;
        let log = fs::read_to_string(dir.join("log"))?;
        let mut lines: Vec<&str> = log.lines().collect();
        lines.sort_unstable();

        // - `bill`: `fr` has no price and is not billed, and `it` still gets the price of its own index.
        // - `load`: one task per file. The empty value from `b` adds none.
        // - `publish` runs and `wipe` does not, because only one of the three shards fails.
        // - `sum`: an output that no index has set is empty.
        // - `use` never runs, because the output of `forge` contains NUL bytes.
        let expected = "bill de of-de,bill it of-it,load a1,load a2,load c1,load c2,publish,sum []";
        ensure!(lines.join(",") == expected, "{lines:?}");
        Ok(())
    });
}

#[test]
fn max_parallel_limits_running_tasks() {
    with_cluster(1, async |cluster| {
        let dir = prepare(cluster, LIMITED).await?;
        check_output(&cluster.berth(&["job", "run", "job.yaml"])?, exit::OK, &[])?;

        let log = || fs::read_to_string(dir.join("log")).unwrap_or_default();
        until("two tasks to start", TIMEOUT, async || Ok((log().lines().count() >= 2).then_some(()))).await?;
        check_output(&cluster.berth(&["why", "j"])?, exit::OK, &["`max_parallel` of 2"])?;

        fs::write(dir.join("go"), "")?;
        check_output(&cluster.berth(&["run", "wait", "j"])?, exit::OK, &[])?;

        // Replay the log to count the tasks that ran at the same time.
        let log = log();
        let mut running = 0;
        for line in log.lines() {
            running += if line == "begin" { 1 } else { -1 };
            ensure!(running <= 2, "{log}");
        }

        // Each of the five tasks writes `begin` and `end`.
        ensure!(log.lines().count() == 10, "{log}");
        Ok(())
    });
}
