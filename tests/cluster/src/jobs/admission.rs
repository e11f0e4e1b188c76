//! Admission control: specs that can never fit, and specs that must wait for quota.
//!
//! E801 is the warning "over quota, queued". The errors are E802, "can never fit", and E722, "resource amount
//! out of range".
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node. `specs::shell` builds a
//! job from its name, number of tasks, CPU per task and script.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Result, ensure};
use berth_client::api::TenantSpec;
use serde_json::Value;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::waiting::until;
use crate::harness::{exit, specs};

const NODE_CPU: &str = "2";

#[test]
fn rejects_unschedulable_jobs_and_queues_jobs_over_quota() {
    with_cluster(3, async |cluster| {
        cluster.add_agent("a", NODE_CPU)?;
        cluster.wait_for_node("a").await?;
        let client = cluster.client()?;

        // The limit is in millicores, so this is one CPU.
        let limit = BTreeMap::from([("cpu".to_owned(), 1000)]);
        client.apply_tenant(TenantSpec { name: "small".into(), limit, ..TenantSpec::default() }).await?;

        // The first request fits the node but not the tenant's limit. The second exceeds the node.
        check_never_fits(cluster, "small", "1500m", &["tenant small is limited to 1", "1500m cpu"])?;
        check_never_fits(cluster, "default", "64", &["the largest node has 2", "64 cpu"])?;
        let error = client.submit(specs::submit(specs::shell("sdk", 1, "64", "true")?)).await;
        let error = error.expect_err("SDK submissions are rejected too");
        ensure!(
            error.code() == Some("E802") && error.to_string().contains("the largest node has 2"),
            "{error}"
        );
        check_out_of_range(cluster)?;
        check_queued_over_quota(cluster).await
    });
}

/// Checks that every subcommand rejects the spec with these messages, and that no job is registered.
fn check_never_fits(cluster: &Cluster, tenant: &str, cpu: &str, parts: &[&str]) -> Result<()> {
    write(cluster, "never", tenant, cpu, "true")?;
    let all: Vec<&str> = ["E802", "never.yaml:9", "^", "help:"].iter().chain(parts).copied().collect();
    for (subcommand, exit) in
        [("validate", exit::INVALID_SPEC), ("apply", exit::CONFLICT), ("run", exit::CONFLICT)]
    {
        check_output(&cluster.berth(&["job", subcommand, "never.yaml"])?, exit, &all)?;
    }
    let job = format!("{tenant}/never");
    check_output(&cluster.berth(&["job", "show", &job])?, exit::NOT_FOUND, &[])
}

/// Checks that an absurd amount (line 9) and a misspelled kind (line 2) are reported together, with the size
/// of the largest node as a hint.
fn check_out_of_range(cluster: &Cluster) -> Result<()> {
    let path = write(cluster, "vast", "default", "99999999999", "true")?;
    fs::write(&path, fs::read_to_string(&path)?.replace("kind: Job", "kind: Jop"))?;
    for subcommand in ["validate", "apply", "run"] {
        let parts =
            ["E722", "the largest node in this cluster has 2 cpu", "vast.yaml:9", "vast.yaml:2", "Jop"];
        check_output(&cluster.berth(&["job", subcommand, "vast.yaml"])?, exit::INVALID_SPEC, &parts)?;
    }
    let output = cluster.berth(&["job", "validate", "vast.yaml", "-o", "json"])?;
    check_output(&output, exit::INVALID_SPEC, &[])?;
    let value: Value = serde_json::from_slice(&output.stdout)?;
    ensure!(value["valid"] == false && value.to_string().contains("largest node"), "{value}");
    Ok(())
}

async fn check_queued_over_quota(cluster: &Cluster) -> Result<()> {
    // The first job holds 900m of the tenant's 1000m until the file `gate` exists.
    let gate = cluster.path().join("gate");
    let wait = format!("until [ -e {} ]; do sleep 0.1; done", gate.display());
    write(cluster, "first", "small", "900m", &wait)?;
    check_output(&cluster.berth(&["job", "run", "first.yaml"])?, exit::OK, &[])?;
    let client = cluster.client()?;
    until("a running task", crate::harness::cluster::READY_TIMEOUT, async || {
        Ok((client.node("a").await?.attempts == 1).then_some(()))
    })
    .await?;

    // Another 500m would exceed the limit, so the second job is accepted with a warning, and waits.
    write(cluster, "second", "small", "500m", "true")?;
    let quota = ["tenant small uses 900m of its 1 cpu", "requested 500m"];
    let all: Vec<&str> = ["E801", "warning", "accepted and queued first:", "second.yaml:9"]
        .iter()
        .chain(&quota)
        .copied()
        .collect();
    check_output(&cluster.berth(&["job", "validate", "second.yaml"])?, exit::OK, &all)?;
    let output = cluster.berth(&["job", "run", "second.yaml"])?;
    check_output(&output, exit::OK, &all)?;
    let run = String::from_utf8(output.stdout)?;
    check_output(&cluster.berth(&["run", "show", run.trim()])?, exit::OK, &quota)?;
    let behind = ["E801", "behind 1 other task of this tenant"];
    check_output(&cluster.berth(&["job", "validate", "second.yaml"])?, exit::OK, &behind)?;

    // Once the first job exits, the second one runs.
    fs::write(gate, "")?;
    check_output(&cluster.berth(&["run", "wait", run.trim()])?, exit::OK, &["succeeded"])
}

/// Writes a spec with one task. The task's `resources` field is on line 9 of the file.
fn write(cluster: &Cluster, name: &str, tenant: &str, cpu: &str, script: &str) -> Result<std::path::PathBuf> {
    let path = cluster.path().join(format!("{name}.yaml"));
    let text = format!(
        "apiVersion: berth/v1\nkind: Job\nname: {name}\ntenant: {tenant}\n\ntasks:\n  - name: work\n    \
         exec: {{ command: [\"sh\", \"-c\", \"{script}\"] }}\n    resources: {{ cpu: {cpu}, memory: 16Mi }}\n"
    );
    fs::write(&path, text)?;
    Ok(path)
}
