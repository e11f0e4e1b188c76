//! Crashes, failed health checks and recycling.

use std::fs;
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, ensure};
use serde_json::json;

use super::app::{self, Event};
use super::fixture::{stdout_of, with_tenant};
use super::lease::Lease;
use super::load::Load;
use crate::cli::command_line::check_output;
use crate::harness::network::CLIENT;
use crate::harness::waiting::{eventually, observe};
use crate::harness::webhook_receiver::Receiver;
use crate::jobs::notifications::add_channel;
use crate::size;

#[test]
fn crash_loop_notifies_once_and_retains_ten_attempts() {
    with_tenant(Lease::shared, async |tenant| {
        let receiver = Receiver::start_on(CLIENT, 204).await?;
        add_channel(&tenant.site.path("channels.toml"), &receiver)?;
        let crashes = usize::try_from(size(15, 1000))?;
        // The first attempt completes the deployment. The last one stays up, but does not end the crash loop.
        let script = format!(
            "umask 0; echo >> $DIR/attempts; [ $BERTH_ATTEMPT != 1 ] || exec $APP 0 v1; \
             [ $BERTH_ATTEMPT -le {crashes} ] || exec $APP 0 unready; echo crash $BERTH_ATTEMPT; exit 3"
        );
        let exec = json!({ "command": ["sh", "-c", script] });
        tenant.deploy(
            "v1",
            &json!({ "replicas": 1, "notify": "ops", "restart": { "initial": "10ms", "max": "10ms" }, "exec": exec }),
        )?;
        tenant.wait_for_port("a").await?;
        tenant.curl("a", "/crash")?.args(["-X", "POST"]).output()?;
        for crash in 1..=crashes {
            eventually("a restart", || Ok(app::lines(&tenant.dir.join("attempts")).len() > crash)).await?;
        }

        eventually("the notification", || Ok(!receiver.received().is_empty())).await?;
        let run = tenant.json(&format!("run show {} --tasks", tenant.events()?.of("start")[0].run))?;
        let attempts =
            run["all_tasks"][0]["attempts"].as_array().with_context(|| format!("no attempts in {run}"))?;
        ensure!(attempts.len() == 10, "{} attempts are retained", attempts.len());
        let log = tenant.berth(&format!("logs web-0 --attempt {crashes}"))?;
        ensure!(log.contains(&format!("crash {crashes}")), "{log}");
        let received = receiver.received();
        ensure!(received.iter().all(|message| message.id() == received[0].id()), "{received:?}");
        ensure!(String::from_utf8_lossy(&received[0].body).contains("crash_loop"), "{received:?}");
        Ok(())
    });
}

#[test]
fn cron_recycles_each_instance_once() {
    with_tenant(Lease::shared, async |tenant| {
        tenant.deploy("v1", &json!({}))?;
        let second = (UNIX_EPOCH.elapsed()?.as_secs() + 3) % 60;
        tenant.deploy("v1", &json!({ "recycle": { "cron": format!("{second} * * * * *") } }))?;
        eventually("the scheduled time", || Ok(tenant.events()?.of("stop").len() >= 3)).await?;
        tenant.settle(3).await?;
        observe(size(2, 20), || {
            let mut indexes: Vec<u32> =
                tenant.events()?.of("start").iter().map(|start| start.index).collect();
            indexes.sort_unstable();
            ensure!(indexes == [0, 0, 1, 1, 2, 2]);
            Ok(())
        })
        .await
    });
}

#[test]
fn no_instance_is_stopped_while_all_fail_their_checks() {
    with_tenant(Lease::shared, async |tenant| {
        tenant.deploy("v1", &json!({ "replicas": 5, "health": { "replace_after": "1s" } }))?;
        tenant.wait_for_port("a").await?;
        fs::write(tenant.dir.join("sick"), "")?;
        eventually("a replacement", || {
            Ok(tenant.status()?["ready"] == 0 && tenant.events()?.live().len() > 5)
        })
        .await?;
        observe(size(3, 180), || {
            ensure!(tenant.events()?.of("stop").is_empty(), "an instance was stopped");
            stdout_of(&mut tenant.curl("a", "/")?).map(drop)
        })
        .await?;
        fs::remove_file(tenant.dir.join("sick"))?;
        tenant.settle(5).await
    });
}

#[test]
fn missed_watchdog_deadline_replaces_one_instance() {
    with_tenant(Lease::shared, async |tenant| {
        let mut spec = tenant.web("v1", &json!({}));
        spec["health"] = json!({ "notify": true, "watchdog": "4s", "replace_after": "1s" });
        check_output(&tenant.try_apply(&spec)?, 0, &[])?;
        tenant.wait_for_port("a").await?;
        let hung = Event::parse(&stdout_of(&mut tenant.curl("a", "/hang")?)?)?;
        eventually("a replacement", || Ok(!tenant.events()?.of("stop").is_empty())).await?;
        tenant.settle(3).await?;
        let stopped = tenant.events()?.of("stop");
        ensure!(stopped.len() == 1 && stopped[0].run == hung.run, "{hung:?} hung");
        Ok(())
    });
}

#[test]
fn leaking_instance_is_recycled_before_it_runs_out_of_memory() {
    with_tenant(Lease::shared, async |tenant| {
        tenant.deploy("leaks", &json!({ "replicas": 1, "recycle": { "memory": "16Mi" } }))?;
        let load = Load::start_with(tenant, "c", "/", 100).await?;
        for recycled in 1..=size(2, 5) {
            eventually("recycling", || Ok(tenant.events()?.of("stop").len() as u64 >= recycled)).await?;
        }
        load.finish().await?;
        // A process that the kernel had killed would have recorded no stop, and would still count.
        tenant.settle(1).await
    });
}
