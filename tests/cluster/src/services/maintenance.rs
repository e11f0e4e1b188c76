//! Services during routine maintenance: drains, cordons, missing disks and changes of scale.
//!
//! `tenant.deploy(version, changes)` rolls out `web`, an HTTP test application with three instances by
//! default, on a cluster with the nodes `a`, `b` and `c`. `submit` does so without waiting. `settle(n)` waits
//! for exactly `n` ready instances. `events()` returns the starts and stops that the processes have logged.
//! `Load` sends requests through a node, and its `finish` fails if any of them did.

use std::fs;

use anyhow::{Context as _, ensure};
use serde_json::json;

use super::fixture::{stdout_of, with_tenant};
use super::lease::Lease;
use super::load::Load;
use crate::cli::command_line::check_output;
use crate::harness::exit;
use crate::harness::waiting::eventually;

#[test]
fn a_service_is_updated_while_a_node_is_drained() {
    with_tenant(Lease::exclusive, async |tenant| {
        // Each instance needs its own node, so the drained one has nowhere to go. The other two are still
        // updated.
        let changes = json!({ "distinct": "node" });
        tenant.deploy("v1", &changes)?;
        tenant.berth("node drain a --deadline 1s --wait")?;
        let load = Load::start(tenant, "b").await?;
        check_output(
            &tenant.try_apply(&tenant.web("v2", &changes))?,
            exit::OK,
            &["2 of 3 ready", "1 draining"],
        )?;
        load.finish().await?;
        ensure!(tenant.events()?.versions() == ["v2"; 2]);
        tenant.berth("node undrain a")?;
        tenant.settle(3).await
    });
}

#[test]
fn with_volumes_a_drain_holds_up_updates_but_not_repairs() {
    with_tenant(Lease::exclusive, async |tenant| {
        let changes = json!({ "distinct": "node", "volumes": ["data-${instance.index}:/data"], "health": { "replace_after": "1s" } });
        tenant.deploy("v1", &changes)?;
        tenant.berth("node drain a --wait")?;
        tenant.berth("node cordon b")?;

        // The instance on `a` now waits for its volume. The file `sick` fails the checks of the other two,
        // which are replaced even on a cordoned node: 3 + 2 starts.
        fs::write(tenant.dir.join("sick"), "")?;
        eventually("both repairs", || Ok(tenant.events()?.of("start").len() == 5)).await?;
        fs::remove_file(tenant.dir.join("sick"))?;
        tenant.berth("service wait web")?;

        // An update or another drain would take down a second, healthy instance. Both wait, and name an
        // override.
        tenant.submit("v2", &changes)?;
        eventually("the override", || Ok(tenant.berth("why web")?.contains("update.max_parallel: 2")))
            .await?;
        let drain = tenant.command("node drain b --wait --timeout 10s").output()?;
        check_output(&drain, exit::TIMED_OUT, &["berth node drain b --deadline"])?;
        ensure!(tenant.events()?.versions() == ["v1"; 2]);
        tenant.berth("node undrain b")?;
        tenant.berth("node undrain a")?;
        tenant.settle(3).await
    });
}

#[test]
fn an_instance_does_not_start_without_its_volume() {
    with_tenant(Lease::shared, async |tenant| {
        let changes = json!({ "replicas": 1, "volumes": ["data:/data"] });
        tenant.deploy("v1", &changes)?;
        tenant.berth("exec web-0 -- touch /data/row")?;
        let hosts = fs::read_dir(tenant.site.path(""))?.flatten();
        let mut volumes =
            hosts.flat_map(|host| fs::read_dir(host.path().join("volumes"))).flatten().flatten();
        let dir = volumes
            .find(|dir| dir.file_name().to_string_lossy().starts_with(&tenant.name))
            .context("no volume")?
            .path();

        // Simulate an unmounted disk: the volume's directory is missing or empty. The instance starts only
        // once the data is back.
        let elsewhere = tenant.dir.join("unmounted");
        for leaves_mount_point in [false, true] {
            tenant.berth("service stop web")?;
            fs::rename(&dir, &elsewhere)?;
            if leaves_mount_point {
                fs::create_dir(&dir)?;
            }
            check_output(
                &tenant.try_apply(&tenant.web("v1", &changes))?,
                exit::RUN_FAILED,
                &["is missing", "berth volume delete"],
            )?;
            ensure!(tenant.events()?.live().is_empty());
            fs::rename(&elsewhere, &dir)?;
            tenant.settle(1).await?;
            tenant.berth("exec web-0 -- ls /data/row")?;
        }
        Ok(())
    });
}

#[test]
fn renaming_a_port_loses_no_request() {
    with_tenant(Lease::shared, async |tenant| {
        tenant.deploy("v1", &json!({}))?;
        let load = Load::start(tenant, "a").await?;
        let ports =
            json!({ "http": null, "api": { "port": 8080, "protocol": "http", "publish": tenant.port } });
        let changes = json!({ "ports": ports, "health": { "port": "api" } });

        // The version `unready` never passes its check, so the old instances must keep serving the renamed
        // port.
        tenant.submit("unready", &changes)?;
        eventually("the new instance", || Ok(tenant.events()?.live().len() == 4)).await?;
        stdout_of(&mut tenant.curl("a", "/")?)?;
        tenant.deploy("v2", &changes)?;
        tenant.berth("service rollback web")?;
        load.finish().await
    });
}

#[test]
fn editing_the_specs_in_an_upload_restarts_nothing() {
    with_tenant(Lease::shared, async |tenant| {
        fs::create_dir(tenant.dir.join("project"))?;

        // `starts` is the total so far. Scaling up edits only spec files, and starts just the new instance.
        // Editing another uploaded file replaces both instances.
        for (replicas, settings, starts) in [(1, "a: 1", 1), (2, "a: 1", 2), (2, "a: 2", 4)] {
            let spec = tenant.web("v1", &json!({ "replicas": replicas })).to_string();
            fs::write(tenant.dir.join("project/web.yaml"), &spec)?;
            fs::write(tenant.dir.join("project/other.yaml"), &spec)?;
            fs::write(tenant.dir.join("project/settings.yaml"), settings)?;
            tenant.berth("service apply project/web.yaml --upload")?;
            ensure!(tenant.events()?.of("start").len() == starts);
        }
        Ok(())
    });
}
