//! What a spec says of a task's files, nodes and rights, from its text to the node.

use std::fs;
use std::time::Duration;

use anyhow::ensure;
use nix::unistd::Uid;

use crate::harness::cluster::with_cluster;
use crate::harness::waiting::until;

const PATIENCE: Duration = Duration::from_secs(30);

#[test]
fn each_task_of_a_distinct_array_has_a_node_of_its_own_and_finds_its_files() {
    with_cluster(1, async |cluster| {
        for name in ["a", "b"] {
            cluster.add_agent(name, "4")?;
            cluster.node_ready(name).await?;
        }
        let witness = cluster.directory("witness")?;
        let spec = format!(
            "apiVersion: berth/v1\nkind: Job\nname: spread\ntasks:\n  - name: work\n    count: 2\n    distinct: node\n    \
             files:\n      conf/me.txt: |\n        ${{node.name}}\n      bin/show: {{ text: \"cat conf/me.txt\", executable: true }}\n    \
             exec: {{ command: [sh, -c, \"./bin/show > {}/${{task.index}}; sleep 1\"] }}\n    \
             resources: {{ cpu: 100m, memory: 16Mi, cpu_max: 500m, disk_max: 1Gi }}\n",
            witness.display()
        );
        let path = cluster.path().join("spread.yaml");
        fs::write(&path, &spec)?;
        let run = cluster.berth(&["job", "run", &path.display().to_string(), "--wait"])?;
        ensure!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
        let mut nodes = [fs::read_to_string(witness.join("0"))?, fs::read_to_string(witness.join("1"))?];
        nodes.sort();
        ensure!(nodes == ["a\n", "b\n"], "{nodes:?}");

        let rights = spec.replace("distinct: node", "rights: { capabilities: [NET_RAW] }");
        fs::write(&path, rights)?;
        let refused = cluster.berth(&["job", "run", &path.display().to_string()])?;
        let text = String::from_utf8_lossy(&refused.stderr).into_owned();
        ensure!(refused.status.code() == Some(6) && text.contains("capabilities = [\"NET_RAW\"]"), "{text}");
        Ok(())
    });
}

#[test]
fn a_task_that_fills_the_disk_past_its_limit_is_ended_for_that_reason() {
    if !Uid::effective().is_root() {
        return;
    }
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "4")?;
        cluster.node_ready("a").await?;
        let path = cluster.path().join("greedy.yaml");
        // One half is in a file that is deleted and still open.
        fs::write(
            &path,
            "apiVersion: berth/v1\nkind: Job\nname: greedy\ntasks:\n  - name: work\n    \
             exec: { command: [sh, -c, \"exec 3> gone; rm gone; head -c 1500000 /dev/zero | tee file >&3; exec sleep 300\"] }\n    \
             resources: { cpu: 100m, memory: 16Mi, disk_max: 2Mi }\n",
        )?;
        ensure!(cluster.berth(&["job", "run", &path.display().to_string()])?.status.success());
        until("the end of the task", PATIENCE * 2, async || {
            let shown = cluster.berth(&["run", "show", "greedy"])?;
            Ok(String::from_utf8_lossy(&shown.stdout).contains("disk_exceeded").then_some(()))
        })
        .await
    });
}
