//! End-to-end tests of a task's files, placement and security settings.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node.

use std::fs;
use std::time::Duration;

use anyhow::ensure;
use berth_test_support::Capability;

use crate::harness::cluster::with_cluster;
use crate::harness::exit;
use crate::harness::waiting::until;

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn distinct_array_tasks_run_on_separate_nodes_with_their_files() {
    with_cluster(1, async |cluster| {
        for name in ["a", "b"] {
            cluster.add_agent(name, "4")?;
            cluster.wait_for_node(name).await?;
        }
        let results = cluster.directory("results")?;

        // Each of the two tasks writes its node's name, taken from a templated file, to `results/INDEX`.
        let spec = format!(
            "apiVersion: berth/v1\nkind: Job\nname: spread\ntasks:\n  - name: work\n    count: 2\n    distinct: node\n    \
             files:\n      conf/me.txt: |\n        ${{node.name}}\n      bin/show: {{ text: \"cat conf/me.txt\", executable: true }}\n    \
             exec: {{ command: [sh, -c, \"./bin/show > {}/${{task.index}}; sleep 1\"] }}\n    \
             resources: {{ cpu: 100m, memory: 16Mi, cpu_max: 500m, disk_max: 1Gi }}\n",
            results.display()
        );
        let path = cluster.path().join("spread.yaml");
        fs::write(&path, &spec)?;
        let run = cluster.berth(&["job", "run", &path.display().to_string(), "--wait"])?;
        ensure!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
        let mut nodes = [fs::read_to_string(results.join("0"))?, fs::read_to_string(results.join("1"))?];
        nodes.sort();
        ensure!(nodes == ["a\n", "b\n"], "{nodes:?}");

        // No node's policy grants this capability. The rejection shows the setting that would.
        let privileged = spec.replace("distinct: node", "security: { capabilities: [NET_RAW] }");
        fs::write(&path, privileged)?;
        let rejected = cluster.berth(&["job", "run", &path.display().to_string()])?;
        let text = String::from_utf8_lossy(&rejected.stderr).into_owned();
        ensure!(
            rejected.status.code() == Some(exit::CONFLICT)
                && text.contains("capabilities = [{ name = \"NET_RAW\""),
            "{text}"
        );
        Ok(())
    });
}

#[test]
fn task_over_disk_limit_fails_with_disk_exceeded() {
    if !Capability::Sandboxes.require() {
        return;
    }
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "4")?;
        cluster.wait_for_node("a").await?;
        let path = cluster.path().join("greedy.yaml");
        // The task writes half of its data to a deleted file that is still open, which must also count toward
        // `disk_max`.
        fs::write(
            &path,
            "apiVersion: berth/v1\nkind: Job\nname: greedy\ntasks:\n  - name: work\n    \
             exec: { command: [sh, -c, \"exec 3> gone; rm gone; head -c 1500000 /dev/zero | tee file >&3; exec sleep 300\"] }\n    \
             resources: { cpu: 100m, memory: 16Mi, disk_max: 2Mi }\n",
        )?;
        ensure!(cluster.berth(&["job", "run", &path.display().to_string()])?.status.success());
        until("the task to be stopped", TIMEOUT * 2, async || {
            let shown = cluster.berth(&["run", "show", "greedy"])?;
            Ok(String::from_utf8_lossy(&shown.stdout).contains("disk_exceeded").then_some(()))
        })
        .await
    });
}
