//! Directories uploaded with a spec, so that a job's scripts need not be on the nodes.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::ensure;
use berth_test_support::Capability;

use crate::harness::cluster::with_cluster;

const SPEC: &str = r#"
apiVersion: berth/v1
kind: Job
name: scripts
tenant: default
tasks:
  - name: say
    count: 20
    exec: { command: ["${spec.dir}/bin/say.sh"] }
    env: { WORDS: "${spec.dir}/words.txt" }
    resources: { cpu: 100m, memory: 16Mi }
"#;

#[test]
fn uploaded_scripts_reach_every_node() {
    if !Capability::Sandboxes.require() {
        return;
    }
    with_cluster(3, async |cluster| {
        for name in ["a", "b"] {
            cluster.add_agent(name, "1")?;
            cluster.wait_for_node(name).await?;
        }
        // Put the files in a directory that tasks cannot see, so that they can only get them through the
        // upload.
        let home = tempfile::tempdir()?;
        let jobs = home.path().join("jobs");
        fs::create_dir_all(jobs.join("bin"))?;

        // The script prints `words.txt` and then overwrites it. All 20 tasks must still print the original,
        // because each has a private copy of the upload.
        fs::write(
            jobs.join("bin/say.sh"),
            "#!/bin/sh\ncat \"$WORDS\" && echo private > words.txt && grep -q private \"$WORDS\"\n",
        )?;
        fs::set_permissions(jobs.join("bin/say.sh"), fs::Permissions::from_mode(0o755))?;
        // Large enough to need several upload parts.
        fs::write(jobs.join("large"), vec![7; 3 << 20])?;
        fs::write(jobs.join("scripts.yaml"), SPEC)?;
        let file = jobs.join("scripts.yaml").display().to_string();

        // The second round shows that a changed file replaces the one from the first upload.
        for words in ["first", "second"] {
            fs::write(jobs.join("words.txt"), words)?;
            let output = cluster.berth(&["job", "run", &file, "--upload", "--wait", "-o", "json"])?;
            ensure!(output.status.success(), "{output:?}");
            let run: serde_json::Value = serde_json::from_slice(&output.stdout)?;
            let logs = cluster.berth(&["logs", run["id"].as_str().unwrap_or_default()])?;
            let logs = String::from_utf8_lossy(&logs.stdout).into_owned();
            ensure!(logs.matches(words).count() == 20, "{logs}");
        }
        // A registered job no longer needs the local directory.
        fs::remove_dir_all(&jobs)?;
        let output = cluster.berth(&["job", "run", "scripts", "--wait"])?;
        let warning = "left words.txt (changed) in its working directory, as did 19 other tasks";
        ensure!(
            output.status.success() && String::from_utf8_lossy(&output.stdout).contains(warning),
            "{output:?}"
        );
        Ok(())
    });
}
