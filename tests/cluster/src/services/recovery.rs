//! Crashes, failed health checks and recycling.
//!
//! `tenant.deploy(version, changes)` rolls out `web`, an HTTP test application with three instances by
//! default, on a cluster with the nodes `a`, `b` and `c`. `settle(n)` waits for exactly `n` ready instances.
//! `events()` returns the starts and stops that the processes have logged. `Load` sends requests through a
//! node, and its `finish` fails if any of them did. `size(a, b)` is `a`, or `b` with `BERTH_TEST_SIZE=long`.
//!
//! A request for `/crash` makes an instance exit, `/sicken` makes it fail its health checks, and `/hang`
//! stops its watchdog messages. All instances fail their checks while the file `sick` exists.

use std::fs;
use std::time::UNIX_EPOCH;

use anyhow::{Result, ensure};
use serde_json::json;

use super::app::{self, Event};
use super::fixture::{Tenant, stdout_of, with_containers, with_tenant};
use super::lease::Lease;
use super::load::Load;
use super::site::{NODES, SERVERS};
use crate::cli::command_line::check_output;
use crate::harness::exit;
use crate::harness::network::CLIENT;
use crate::harness::waiting::{eventually, observe};
use crate::harness::webhook_receiver::Receiver;
use crate::jobs::notifications::add_channel;
use crate::size;

#[test]
fn crash_loop_notifies_once_and_keeps_the_output() {
    with_tenant(Lease::shared, async |tenant| {
        let receiver = Receiver::start_on(CLIENT, 204).await?;
        add_channel(&tenant.site.path("channels.toml"), &receiver)?;
        let crashes = usize::try_from(size(15, 200))?;
        // The first process completes the deployment. The last one stays up, but does not end the crash loop.
        let script = format!(
            "umask 0; echo >> $DIR/starts; n=$(wc -l < $DIR/starts); [ $n != 1 ] || exec $APP 0 v1; \
             [ $n -le {crashes} ] || exec $APP 0 unready; echo crash $n; exit 3"
        );
        let exec = json!({ "command": ["sh", "-c", script] });
        tenant.deploy(
            "v1",
            &json!({ "replicas": 1, "notify": "ops", "restart": { "initial": "10ms", "max": "10ms" }, "exec": exec }),
        )?;
        tenant.wait_for_port("a").await?;
        tenant.curl("a", "/crash")?.args(["-X", "POST"]).output()?;
        for crash in 1..=crashes {
            eventually("a restart", || Ok(app::lines(&tenant.dir.join("starts")).len() > crash)).await?;
        }

        eventually("the notification", || Ok(!receiver.received().is_empty())).await?;
        eventually("the last crash in the status", || {
            Ok(tenant.berth("why web")?.contains("crash ")
                && tenant.status()?["instances"][0]["restarts"].as_u64() >= Some(10))
        })
        .await?;

        // Deliveries may be repeated, but they must all be of one notification.
        let received = receiver.received();
        ensure!(received.iter().all(|message| message.id() == received[0].id()), "{received:?}");
        ensure!(String::from_utf8_lossy(&received[0].body).contains("crash_loop"), "{received:?}");
        Ok(())
    });
}

#[test]
fn nodes_restart_and_check_processes_without_servers() {
    with_tenant(Lease::exclusive, async |tenant| survive_without_servers(tenant).await);
}

#[test]
fn nodes_restart_and_check_containers_without_servers() {
    with_containers(Lease::exclusive, async |tenant| survive_without_servers(tenant).await);
}

async fn survive_without_servers(tenant: &Tenant) -> Result<()> {
    fs::write(tenant.dir.join("word"), "opensesame")?;
    tenant.berth("secret set word --file word")?;

    // The application starts only if it has its secret and a fresh `/tmp`, so each restart proves both.
    let script =
        "[ $WORD = opensesame ] && mkdir /tmp/fresh && echo begins && exec $APP ${instance.index} v1";
    let mut changes = tenant.task("web", script);
    changes["replicas"] = json!(2);
    changes["env"]["WORD"] = json!("${secrets.word}");
    tenant.deploy("v1", &changes)?;
    let ask = |node, path| Event::parse(&stdout_of(&mut tenant.curl(node, path)?)?);
    for node in NODES {
        eventually("routes to both instances", || Ok(ask(node, "/")?.index != ask(node, "/")?.index)).await?;
    }
    SERVERS.into_iter().for_each(|host| tenant.site.kill_server(host));

    // Without servers, every node must still stop sending requests to an unhealthy instance.
    let sick = ask("a", "/sicken")?;
    let avoids_sick =
        |node| (0..6).all(|_| ask(node, "/").is_ok_and(|response| response.index != sick.index));
    for node in NODES {
        eventually("no requests for the sick instance", || Ok(avoids_sick(node))).await?;
    }

    // Crash the healthy instance twice, the second time while its agent is down too. `starts` includes the
    // two original starts.
    let healthy = ask("a", "/")?;
    for (starts, is_agent_down) in [(3, false), (4, true)] {
        if is_agent_down {
            tenant.site.kill_agent(&healthy.node);
        }
        tenant.curl("a", "/crash")?.args(["-X", "POST"]).output()?;
        if is_agent_down {
            tenant.site.start_agent(&healthy.node)?;
        }
        eventually("a restart", || Ok(tenant.events()?.of("start").len() == starts)).await?;
        eventually("requests for the new process", || Ok(NODES.into_iter().all(avoids_sick))).await?;
    }

    // The servers return, and learn of the instance's two restarts and the output of all three processes.
    SERVERS.into_iter().try_for_each(|host| tenant.site.start_server(host, None))?;
    eventually("the restarts in the status and the log", || {
        let log = tenant.berth(&format!("logs web-{}", healthy.index))?;
        ensure!(log.matches("begins").count() == 3, "{log}");
        Ok(tenant.status()?["instances"][healthy.index as usize]["restarts"] == 2)
    })
    .await
}

#[test]
fn cron_recycles_each_instance_once() {
    with_tenant(Lease::shared, async |tenant| {
        tenant.deploy("v1", &json!({}))?;

        // The first cron field is the second, so the schedule is due in 3 s and then not for a minute.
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

        // The replacement fails its checks too, so the old instances must keep running and receiving
        // requests.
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
        check_output(&tenant.try_apply(&spec)?, exit::OK, &[])?;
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
        // This version leaks 128 KiB per request. Each connection of the load pauses for 100 ms between
        // requests.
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
