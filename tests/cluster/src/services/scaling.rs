//! Autoscaling, and one instance per node.
//!
//! `tenant.deploy(version, changes)` rolls out `web`, an HTTP test application with three instances by
//! default, on a cluster with the nodes `a`, `b` and `c`. `settle(n)` waits for exactly `n` ready instances.
//! `events()` returns the starts and stops that the processes have logged. `Load` sends requests through a
//! node, and its `finish` fails if any of them did. `size(a, b)` is `a`, or `b` with `BERTH_TEST_SIZE=long`.

use std::io::Write as _;
use std::process::Stdio;

use anyhow::{Result, ensure};
use serde_json::json;

use super::fixture::with_tenant;
use super::lease::Lease;
use super::load::{CONNECTIONS, Load};
use crate::cli::command_line::check_output;
use crate::harness::waiting::{eventually, observe};
use crate::harness::{exit, programs};
use crate::size;

#[test]
fn per_node_instance_does_not_keep_a_pool_from_shrinking() {
    with_tenant(Lease::exclusive, async |tenant| {
        let site = &tenant.site;

        // The test leaves a pool behind, so no other test may reuse this cluster.
        site.discard();
        let script = programs::repository().join("examples/providers/local.sh");
        let berth = programs::program("berth");
        let [machines, tools, work] = ["machines", "tools", "work"].map(|name| site.path(name));
        let server = site.hosts.socket(1);
        // Temporary files are readable only by their owner, as the server requires.
        let mut file = tempfile::NamedTempFile::new_in(site.path(""))?;
        write!(
            file,
            r#"[local]
            kind = "command"
            command = [{script:?}]
            [local.env]
            INSTANCES = {machines:?}
            BERTH = {berth:?}
            BERTH_SERVER = {server:?}
            BERTH_POLICY_HOST_PATHS = {tools:?}
            BERTH_POLICY_WRITABLE_PATHS = {work:?}
            "#
        )?;
        file.persist(site.path("providers.toml"))?;
        tenant.deploy("v1", &json!({ "replicas": "per_node" }))?;
        let before = tenant.events()?.live();
        ensure!(before.len() == 3);

        // The pool's node gets a fourth instance, but must still count as idle once the minimum is 0.
        let pool = "pool apply edge --provider local --max 1 --shape cpu=1,memory=2Gi --cool-down 1s";
        tenant.berth(&format!("{pool} --min 1"))?;
        tenant.settle(4).await?;
        ensure!(tenant.events()?.live()[3].node.starts_with("edge"));
        tenant.berth(&format!("{pool} --min 0"))?;
        eventually("an empty pool", || Ok(machines.read_dir()?.count() == 0)).await?;
        tenant.settle(3).await?;
        let events = tenant.events()?;
        ensure!(events.live() == before && events.of("start").len() == 4);
        Ok(())
    });
}

#[test]
fn requests_wake_a_service_that_has_scaled_to_zero() {
    with_tenant(Lease::shared, async |tenant| {
        let replicas = |idle| json!({ "replicas": { "min": 0, "max": 3, "target": { "connections": 100 }, "idle": idle } });

        // Scale to zero quickly. Then raise the idle time, so that the woken instance stays up.
        tenant.deploy("v1", &replicas("1s"))?;
        tenant.settle(0).await?;
        tenant.deploy("v1", &replicas("1h"))?;
        tenant.settle(0).await?;
        tenant.wait_for_port("b").await?;
        let before = tenant.events()?.of("start").len();

        // 50 concurrent requests wait for the start. They are below the target of 100, so one instance serves
        // all.
        let request = |_| Ok(tenant.curl("b", "/")?.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?);
        for curl in (0..50).map(request).collect::<Result<Vec<_>>>()? {
            check_output(&curl.wait_with_output()?, exit::OK, &["response 0 v1"])?;
        }
        ensure!(tenant.events()?.of("start").len() == before + 1);
        tenant.deploy("v1", &replicas("1s"))?;
        tenant.settle(0).await
    });
}

#[test]
fn rejects_scaling_below_the_schedule_and_warns_about_a_missing_metric() {
    with_tenant(Lease::shared, async |tenant| {
        let schedule = json!([{ "cron": "* * * * *", "for": "1h", "min": 2 }]);
        let target = json!({ "metric": "jobs", "value": 20 });
        let replicas = json!({ "min": 1, "max": 3, "target": target, "schedule": schedule });
        tenant.deploy("v1", &json!({ "replicas": replicas }))?;
        tenant.settle(2).await?;
        check_output(
            &tenant.command("service scale web 1").output()?,
            exit::INVALID_SPEC,
            &["a minimum of 2"],
        )?;
        tenant.berth("service scale web 2")?;
        ensure!(tenant.berth("service show web")?.contains("has not reported the metric `jobs`"));
        Ok(())
    });
}

#[test]
fn steady_load_keeps_the_replica_count_steady() {
    with_tenant(Lease::shared, async |tenant| {
        // The load has two sources with 4 connections each, which `/slow` and a pause of 0 keep busy. At a
        // target of 5 per instance, 8 connections need two instances.
        let target = json!({ "connections": CONNECTIONS + 1 });
        tenant.deploy("v1", &json!({ "replicas": { "min": 1, "max": 9, "target": target } }))?;
        let load = Load::start_with(tenant, "a", "/slow", 0).await?;
        tenant.settle(2).await?;
        // The long size outlasts the delay before scaling down.
        observe(size(4, 360), || {
            let events = tenant.events()?;
            ensure!(
                events.of("start").len() == 2 && events.of("stop").is_empty(),
                "the replica count changed"
            );
            Ok(())
        })
        .await?;
        load.finish().await
    });
}
