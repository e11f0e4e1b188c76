//! Rolling updates, and updates that fail.
//!
//! `tenant.deploy(version, changes)` rolls out `web`, an HTTP test application with three instances by
//! default, on a cluster with the nodes `a`, `b` and `c`. `submit` does so without waiting. `settle(n)` waits
//! for exactly `n` ready instances. `events()` returns the starts and stops that the processes have logged.
//! `Load` sends requests through a node, and its `finish` fails if any of them did. `size(a, b)` is `a`, or
//! `b` with `BERTH_TEST_SIZE=long`.
//!
//! Two versions of the application are faulty: `exits` exits at once, and `unready` never passes its health
//! check. `history()` lists the running processes after each event, and `skip(2)` omits the states before the
//! third instance first started.

use anyhow::{Result, ensure};
use serde_json::json;

use super::app;
use super::fixture::{Tenant, with_containers, with_tenant};
use super::lease::Lease;
use super::load::Load;
use crate::cli::command_line::check_output;
use crate::harness::exit;
use crate::harness::waiting::eventually;
use crate::size;

#[test]
fn rolling_updates_of_processes_lose_no_request() {
    with_tenant(Lease::shared, async |tenant| update_under_load(tenant, size(2, 10)).await);
}

#[test]
fn rolling_updates_of_containers_lose_no_request() {
    with_containers(Lease::shared, async |tenant| update_under_load(tenant, size(1, 10)).await);
}

async fn update_under_load(tenant: &Tenant, updates: u64) -> Result<()> {
    tenant.deploy("v0", &json!({}))?;
    let load = Load::start(tenant, "a").await?;
    for update in 1..=updates {
        let version = format!("v{update}");
        tenant.submit(&version, &json!({}))?;
        let mut least_ready = Some(3);
        eventually(&version, || {
            let status = tenant.status()?;
            least_ready = least_ready.min(status["ready"].as_u64());
            Ok(status["settled"] == true && tenant.events()?.versions() == [version.as_str(); 3])
        })
        .await?;
        ensure!(least_ready == Some(3), "only {least_ready:?} instances were ready");
    }
    load.finish().await?;

    // An update starts one replacement at a time, before it stops the old instance.
    let events = tenant.events()?;
    ensure!(events.history().skip(2).all(|live| matches!(live.len(), 3 | 4)), "the budget was exceeded");
    ensure!(events.of("stop").len() as u64 == 3 * updates);
    Ok(())
}

#[test]
fn bad_versions_are_reverted_without_stopping_an_old_instance() {
    with_tenant(Lease::shared, async |tenant| {
        tenant.deploy("good", &json!({}))?;
        let before = tenant.events()?.live();
        let load = Load::start(tenant, "b").await?;
        for (version, start_timeout) in [("exits", "5m"), ("unready", "2s")] {
            let spec = tenant.web(version, &json!({ "health": { "start_timeout": start_timeout } }));
            check_output(&tenant.try_apply(&spec)?, exit::RUN_FAILED, &[])?;
            tenant.settle(3).await?;
            ensure!(tenant.status()?["update"]["state"] == "reverted");
            ensure!(tenant.events()?.live() == before, "an old instance was stopped");
        }
        load.finish().await
    });
}

#[test]
fn instances_keep_their_volumes_through_a_bad_update_and_its_fix() {
    with_tenant(Lease::shared, async |tenant| {
        // Each process appends its index and version to a file in its volume, and copies that file for the
        // test.
        let spec = |version: &str| {
            let script = format!(
                "umask 0; echo $0 {version} >> /data/starts; uniq /data/starts > $DIR/volume-$0; exec $APP $0 {version}"
            );
            let exec = json!({ "command": ["sh", "-c", script, "${instance.index}"] });
            tenant.web(version, &json!({ "volumes": ["data-${instance.index}:/data"], "exec": exec }))
        };
        check_output(&tenant.try_apply(&spec("v1"))?, exit::OK, &[])?;
        check_output(&tenant.try_apply(&spec("exits"))?, exit::RUN_FAILED, &[])?;
        ensure!(tenant.status()?["update"]["state"] == "paused");
        check_output(&tenant.try_apply(&spec("v2"))?, exit::OK, &[])?;

        // With a volume, the old instance must stop first. At most one of the three may be missing at a time.
        for live in tenant.events()?.history().skip(2) {
            let good = live.iter().filter(|start| start.version != "exits").count();
            ensure!(matches!(good, 2 | 3), "{live:?}");
        }
        for index in 0..3 {
            let mut starts = app::lines(&tenant.dir.join(format!("volume-{index}")));
            starts.retain(|start| *start != format!("{index} exits"));
            ensure!(starts == [format!("{index} v1"), format!("{index} v2")], "{starts:?}");
        }
        Ok(())
    });
}
