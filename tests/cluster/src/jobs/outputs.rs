//! End-to-end tests of file outputs and large lists, between tasks on different nodes.
//!
//! In `$BERTH_OUTPUT`, `KEY=VALUE` adds a text value and `KEY<PATH` adds a file. Repeating a key makes a
//! list, and large lists are stored in pages. As text, a file reads `blob:SHA256`. The task `forge` outputs
//! such a text, which must not grant access to the file.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node. `size(a, b)` is `a`, or
//! `b` with `BERTH_TEST_SIZE=long`.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::waiting::until;
use crate::harness::{attempts, exit};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Each consumer compares what it receives with the output of `seq`.
const FAN_OUT: &str = r#"
  - name: list
    constraints: name == a
    files:
      run.sh: |
        seq 500000 > big; echo small > $TMPDIR/small
        mkdir -p d/sub d/empty; echo deep > d/sub/f; ln -s sub/f d/link; tar -czf d.tgz -C d .; echo "dir<d.tgz"
        seq -f item=%0WIDTHg COUNT; seq -f many=%g 100000
        echo "table<big"; echo "mixed<$TMPDIR/small"; echo mixed=text; echo rows=7
    exec: { command: [sh, -c, 'sh -e run.sh > $BERTH_OUTPUT'] }
  - name: each
    after: [list]
    for_each: "${tasks.list.outputs.item}"
    env: { ITEM: "${task.value}" }
    exec: { command: [sh, -c, 'echo "seen=$ITEM" > $BERTH_OUTPUT'] }
  - name: each-file
    after: [list]
    for_each: "${tasks.list.outputs.mixed}"
    files: { in: { output: task.value } }
    exec: { command: [sh, -c, 'echo "seen=$(cat in)" > $BERTH_OUTPUT'] }
  - name: forge
    after: [list]
    env: { TABLE: "${tasks.list.outputs.table}" }
    exec: { command: [sh, -c, 'echo "table=$TABLE" > $BERTH_OUTPUT'] }
  - name: check
    after: [each, each-file, forge]
    if: int(tasks.list.outputs.rows) == 7
    constraints: name == b
    env: { LAST: "${tasks.list.outputs.many[99999]}" }
    files:
      in/table: { output: tasks.list.outputs.table }
      in/dir: { output: tasks.list.outputs.dir, unpack: true }
      middle: { output: "tasks.list.outputs.many[49999]" }
      many: { outputs: tasks.list.outputs.many }
      mixed: { outputs: tasks.list.outputs.mixed }
      seen: { outputs: tasks.each.outputs.seen }
      contents: { outputs: tasks.each-file.outputs.seen }
      forged: { outputs: tasks.forge.outputs.table }
      run.sh: |
        seq 500000 | cmp - in/table
        test "$(cat in/dir/link) $(ls -A in/dir | xargs)" = "deep empty link sub"; touch in/dir/sub/new
        seq 100000 | cmp - many/values
        seq -f %0WIDTHg COUNT | cmp - seen/values
        small=$(echo small | sha256sum | cut -c-64)
        printf 'blob:%s\ntext\n' $small | cmp - mixed/values
        printf 'small\ntext\n' | cmp - contents/values
        test "$LAST $(cat middle) $(cat mixed/$small) $(ls forged)" = "100000 50000 small values"
    exec: { command: [sh, -ex, run.sh] }
"#;

/// Every task except `up` must fail. The test lists the expected reasons in the order of the tasks.
const INVALID_OUTPUTS: &str = r#"
  - { name: link, exec: { command: [sh, -c, 'ln -s /etc/passwd link; echo "k<link" > $BERTH_OUTPUT'] } }
  - { name: parent, exec: { command: [sh, -c, 'echo "k<../output" > $BERTH_OUTPUT'] } }
  - { name: fifo, exec: { command: [sh, -c, 'mkfifo fifo; echo "k<fifo" > $BERTH_OUTPUT'] } }
  - { name: sparse, exec: { command: [sh, -c, 'truncate -s 1T huge; echo "k<huge" > $BERTH_OUTPUT'] } }
  - { name: endless, exec: { command: [sh, -c, 'truncate -s 1T $BERTH_OUTPUT'] } }
  - { name: grant, exec: { command: [sh, -c, 'printf "<%064d" 0 > $BERTH_OUTPUT'] } }
  - { name: page, exec: { command: [sh, -c, 'printf "k<%064d 1" 0 > $BERTH_OUTPUT'] } }
  - { name: up, exec: { command: [sh, -c, '(seq -f k=%g 20000; echo "json=[1,2,3]") > $BERTH_OUTPUT'] } }
  - { name: condition, after: [up], if: 'tasks.up.outputs.k == ""', exec: { command: ["true"] } }
  - { name: variable, after: [up], env: { K: "${tasks.up.outputs.k}" }, exec: { command: ["true"] } }
  - { name: single, after: [up], files: { in: { output: tasks.up.outputs.k } }, exec: { command: ["true"] } }
  - { name: text, after: [up], files: { in: { output: tasks.up.outputs.json, unpack: true } }, exec: { command: ["true"] } }
  - { name: json, after: [up], for_each: "${tasks.up.outputs.json}", exec: { command: ["true"] } }
"#;

/// A task that logs its start, waits for the file `go`, and then outputs a file.
const GATED: &str = r#"
  - name: up
    exec: { command: [sh, -c, 'echo ran >> DIR/log; until [ -e DIR/go ]; do sleep 0.05; done; echo kept > f; echo "k<f" > $BERTH_OUTPUT'] }
"#;

/// Starts the agents and writes `job.yaml` with these tasks.
async fn prepare(cluster: &mut Cluster, nodes: &[&str], tasks: &str) -> Result<()> {
    for node in nodes {
        cluster.add_agent(node, "4")?;
        cluster.wait_for_node(node).await?;
    }
    let header =
        "apiVersion: berth/v1\nkind: Job\nname: j\ndefaults: { resources: { cpu: 200m, memory: 32Mi } }";
    Ok(fs::write(cluster.path().join("job.yaml"), format!("{header}\ntasks:{tasks}"))?)
}

#[test]
fn files_and_large_lists_pass_between_nodes() {
    with_cluster(3, async |cluster| {
        // The items span several pages in both sizes.
        let count = crate::size(80, 100_000).to_string();
        let width = crate::size(4_000, 60).to_string();
        prepare(cluster, &["a", "b"], &FAN_OUT.replace("COUNT", &count).replace("WIDTH", &width)).await?;
        check_output(&cluster.berth(&["job", "run", "job.yaml", "--wait"])?, exit::OK, &[])?;
        check_output(
            &cluster.berth(&["logs", "j", "--task", "check"])?,
            exit::OK,
            &["100000 50000 small values"],
        )?;

        let output = |flags: &[&str]| cluster.berth(&[&["run", "output", "j"], flags].concat());
        let seq =
            |last: u32| (1..=last).flat_map(|number| format!("{number}\n").into_bytes()).collect::<Vec<u8>>();
        ensure!(output(&["--task=list", "--key=many"])?.stdout == seq(100_000), "the list differs");
        ensure!(
            output(&["--task=list", "--key=table", "--file"])?.stdout == seq(500_000),
            "the file differs"
        );
        ensure!(
            !output(&["--task=forge", "--key=table", "--file"])?.status.success(),
            "text passed as a file"
        );
        Ok(())
    });
}

#[test]
fn hostile_files_and_misused_lists_fail_with_a_reason() {
    with_cluster(1, async |cluster| {
        prepare(cluster, &["a"], INVALID_OUTPUTS).await?;
        check_output(&cluster.berth(&["job", "run", "job.yaml", "--wait"])?, exit::RUN_FAILED, &[])?;
        let reasons = [
            "`link` points outside",
            "`../output` points outside",
            "`fifo` is not a regular file",
            "`huge` exceeds 1 GiB",
            "the output exceeds 64 MiB",
            "must be `KEY<PATH`",
            "0 1` does not exist",
            "`if`: output `k` of task `up` is too large",
            "(output `k` of task `up` is too large",
            "the output has 20000 values",
            "the output is text",
            "is a JSON list",
        ];
        check_output(&cluster.berth(&["run", "show", "j", "--tasks", "-o", "json"])?, exit::OK, &reasons)
    });
}

#[test]
fn outputs_are_stored_after_the_agent_and_the_server_crash() {
    with_cluster(1, async |cluster| {
        let dir = cluster.directory("data")?;
        prepare(cluster, &["a"], &GATED.replace("DIR", &dir.display().to_string())).await?;
        check_output(&cluster.berth(&["job", "run", "job.yaml"])?, exit::OK, &[])?;
        until("the task to start", TIMEOUT, async || Ok(dir.join("log").exists().then_some(()))).await?;

        // The task exits while the server is down, so its file cannot be uploaded yet.
        cluster.kill_server(0)?;
        fs::write(dir.join("go"), "")?;
        until("the task to exit", TIMEOUT, async || {
            Ok(attempts::finished(&cluster.agents[0].data_dir)?.pop())
        })
        .await?;

        // A restarted agent must upload the file without running the task again.
        cluster.kill_agent(0)?;
        cluster.start_agent(0)?;
        cluster.start_server(0)?;
        cluster.leader().await?;
        check_output(&cluster.berth(&["run", "wait", "j"])?, exit::OK, &[])?;
        ensure!(fs::read_to_string(dir.join("log"))? == "ran\n", "the task ran again");
        check_output(
            &cluster.berth(&["run", "output", "j", "--task=up", "--key=k", "--file"])?,
            exit::OK,
            &["kept"],
        )
    });
}
