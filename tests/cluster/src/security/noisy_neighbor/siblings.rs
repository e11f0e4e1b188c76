//! A tenant's services attack the proxy and the lock API, and its jobs the leader, while a sibling uses all of them.
//!
//! `with_only_cluster(0, ..)` starts no servers, because `SecureServer` provides one with authentication.
//! `size(a, b)` is `a`, or `b` with `BERTH_TEST_SIZE=long`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, Result, ensure};
use berth_client::{Client, Config};
use berth_test_support::Capability;
use berth_types::job_spec::JobSpec;
use berth_types::time::{Millis, Timestamp};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::attacks::expensive_schedule;
use super::{PARENT, RUN_TIMEOUT, add_tenant};
use crate::cli::command_line::check_output;
use crate::harness::cluster::with_only_cluster;
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::{eventually, until};
use crate::harness::{exit, specs};

#[test]
fn hostile_services_cannot_fail_the_locks_conditions_or_schedules_of_a_sibling() {
    if !Capability::Sandboxes.require() {
        return;
    }
    with_only_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let _node = secure.node("n1").await?;
        check_output(&secure.local(&["tenant", "apply", PARENT])?, exit::OK, &[])?;
        let connect = async |name| {
            let token = add_tenant(&secure, name, &["--parent", PARENT]).await?;
            anyhow::Ok(Client::connect(Config::new([&secure.port]).token(token))?)
        };
        let evil = connect("evil").await?;
        let good = connect("good").await?;
        let log = |role: &str| fs::read_to_string(secure.dir.join(format!("{role}.log"))).unwrap_or_default();

        // Start one good instance, which keeps writing a key, and then four hostile ones.
        good.submit(specs::submit(service(&secure, "good", 1)?)).await?;
        eventually("the good service", || Ok(!log("good").is_empty())).await?;
        evil.submit(specs::submit(service(&secure, "evil", 4)?)).await?;

        // Load the leader with 10,000 evaluations of a condition that is padded to 1,000 bytes, and with
        // schedules whose times are expensive to compute.
        let condition = format!("{:1000}", "task.index < 0");
        evil.submit(specs::submit(job("evil", &json!({ "count": 10_000, "if": condition }))?).start())
            .await?;
        for number in 0..8 {
            let mut spec = JobSpec { name: format!("never-{number}"), ..expensive_schedule() };
            // Different bounds keep the schedules from sharing an entry of the leader's cache.
            spec.schedule.as_mut().context("no schedule")?.when.not_before = Some(Timestamp(number));
            evil.submit(specs::submit(spec)).await?;
        }
        eventually("all attacks", || {
            Ok(["abandoned", "wrote", "filled"].iter().all(|line| log("evil").contains(line)))
        })
        .await?;

        // During the attacks, the sibling's schedule must fire and its condition must be evaluated.
        let before = log("good").lines().count() as u64;
        let mut scheduled = job("good", &json!({ "count": 2, "if": "task.index == 0" }))?;
        scheduled.schedule = Some(specs::every_without_gaps(Millis(1000)));
        good.submit(specs::submit(scheduled)).await?;
        let first = until("a scheduled run", RUN_TIMEOUT, async || {
            Ok(good.job_with_history("good", "job", 0, 1).await?.outcomes.pop())
        })
        .await?;
        let result = timeout(RUN_TIMEOUT, good.wait(first.run.as_str())).await??;
        ensure!(result.succeeded(), "the scheduled run ended: {:?}", result.reason);

        // The attacks take all CPUs, so each write has its own timeout.
        for count in before..=before + crate::size(60, 600) {
            eventually("another write", || Ok(log("good").lines().count() as u64 > count)).await?;
        }

        // Each line is the HTTP status and body of one write, as Python prints them.
        let written = log("good");
        ensure!(written.lines().all(|line| line == "200 b'true'"), "{written}");
        let status = secure.local(&["service", "show", "good/good", "-o", "json"])?;
        let status: Value = serde_json::from_slice(&status.stdout)?;
        ensure!(status["instances"][0]["restarts"] == 0, "{status}");
        Ok(())
    });
}

/// Returns a service of `instance.py`. Its role is also its name and its tenant.
fn service(secure: &SecureServer, role: &str, replicas: u32) -> Result<JobSpec> {
    let log = secure.dir.join(format!("{role}.log"));
    fs::write(&log, "")?;
    fs::set_permissions(&log, fs::Permissions::from_mode(0o666))?;
    let spec = json!({
        "apiVersion": "berth/v1",
        "kind": "Service",
        "name": role,
        "tenant": role,
        "replicas": replicas,
        "ports": { "sink": 8080 },
        "exec": { "command": ["python3", "-c", include_str!("instance.py"), role, log] },
        "resources": { "cpu": "100m", "memory": "64Mi", "memory_max": "512Mi" },
    });
    specs::parse(role, &spec.to_string())
}

/// Returns a job named `job` with one trivial task, to which `fields` are added.
fn job(tenant: &str, fields: &Value) -> Result<JobSpec> {
    let mut task = json!({ "name": "a", "exec": { "command": ["true"] }, "resources": { "cpu": "100m", "memory": "16Mi" } });
    task.as_object_mut().context("a task")?.extend(fields.as_object().context("fields")?.clone());
    let spec =
        json!({ "apiVersion": "berth/v1", "kind": "Job", "name": "job", "tenant": tenant, "tasks": [task] });
    specs::parse("job", &spec.to_string())
}
