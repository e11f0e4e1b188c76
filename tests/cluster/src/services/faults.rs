//! Drains, outages, partitions and a full cluster.
//!
//! `tenant.deploy(version, changes)` rolls out `web`, an HTTP test application with three instances by
//! default, on a cluster with the nodes `a`, `b` and `c`. `submit` does so without waiting. `settle(n)` waits
//! for exactly `n` ready instances. `events()` returns the starts and stops that the processes have logged.
//! `Load` sends requests through a node, and its `finish` fails if any of them did. `size(a, b)` is `a`, or
//! `b` with `BERTH_TEST_SIZE=long`.

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::app::{self, Event};
use super::fixture::{Tenant, merge, stdout_of, with_containers, with_tenant};
use super::lease::Lease;
use super::load::Load;
use super::site::{NODE_CPU, NODES, SERVERS};
use crate::cli::command_line::check_output;
use crate::harness::exit;
use crate::harness::waiting::{eventually, observe};
use crate::size;

#[test]
fn draining_a_single_process_loses_no_request() {
    with_tenant(Lease::exclusive, async |tenant| drain_under_load(tenant).await);
}

#[test]
fn draining_a_single_container_loses_no_request() {
    with_containers(Lease::exclusive, async |tenant| drain_under_load(tenant).await);
}

async fn drain_under_load(tenant: &Tenant) -> Result<()> {
    tenant.deploy("v1", &json!({ "replicas": 1 }))?;
    let drained = tenant.events()?.live().remove(0).node;
    let load = Load::start(tenant, if drained == "a" { "b" } else { "a" }).await?;
    tenant.berth(&format!("node drain {drained} --wait"))?;
    tenant.settle(1).await?;
    ensure!(tenant.events()?.live()[0].node != drained);
    tenant.berth(&format!("node undrain {drained}"))?;
    load.finish().await
}

#[test]
fn canary_waits_for_promotion_across_a_failover() {
    with_tenant(Lease::exclusive, async |tenant| {
        let changes = json!({ "replicas": 4, "update": { "canary": 1 } });
        tenant.deploy("v1", &changes)?;
        let members = tenant.json("operator members")?;
        let leader =
            members["members"].as_array().into_iter().flatten().find(|member| member["role"] == "leader");
        let leader = leader.and_then(|leader| leader["id"].as_u64()).context("no leader")?;

        // The leader dies as the update begins. Its successor must stop after one instance, the canary.
        tenant.submit("v2", &changes)?;
        tenant.site.kill_server(leader.try_into()?);
        eventually("the canary", || {
            Ok(tenant.status()?["update"]["state"] == "canary" && tenant.events()?.live().len() == 4)
        })
        .await?;
        observe(size(2, 30), || {
            ensure!(tenant.events()?.versions() == ["v1", "v1", "v1", "v2"]);
            Ok(())
        })
        .await?;

        // Eight starts are four of each version, so no instance was replaced twice.
        tenant.berth("service promote web")?;
        let events = tenant.events()?;
        ensure!(events.versions() == ["v2"; 4] && events.of("start").len() == 8);
        tenant.site.start_server(leader.try_into()?, None)
    });
}

#[test]
fn instance_keeps_its_capacity_ahead_of_a_queue() {
    with_tenant(Lease::exclusive, async |tenant| {
        let whole_node = json!({ "resources": { "cpu": NODE_CPU } });
        let changes =
            json!({ "replicas": 1, "update": { "overlap": false }, "restart": { "initial": "1s" } });
        let changes = merge(changes, &whole_node);
        tenant.deploy("v1", &changes)?;
        // These tasks outlast the test, so an instance that lost its capacity would never start again.
        let other = Tenant::create(&tenant.site)?;
        let mut task =
            merge(other.task("sleep", "umask 0; echo >> $DIR/starts; exec sleep 3600"), &whole_node);

        // Two tasks fill the other two nodes, and 1,000 wait.
        task["count"] = json!(1002);
        other.start_job("queue", &json!({ "tasks": [task] }))?;
        let started = || app::lines(&other.dir.join("starts")).len();
        eventually("a full cluster", || Ok(started() == 2)).await?;

        // Neither a crash nor an update that stops the instance first may give its node to the queue.
        tenant.wait_for_port("a").await?;
        tenant.curl("a", "/crash")?.args(["-X", "POST"]).output()?;
        eventually("a restart", || Ok(tenant.events()?.of("start").len() == 2)).await?;
        tenant.settle(1).await?;
        tenant.deploy("v2", &changes)?;
        let starts = tenant.events()?.of("start");
        ensure!(starts.len() == 3 && starts.iter().all(|start| start.node == starts[0].node));
        ensure!(started() == 2, "a queued task took the instance's capacity");
        other.berth("run cancel queue")?;
        check_output(&other.command("run wait queue").output()?, exit::RUN_FAILED, &["cancelled"])
    });
}

#[test]
fn outage_of_servers_and_agents_loses_no_request() {
    with_tenant(Lease::exclusive, async |tenant| {
        let site = &tenant.site;

        // Ordinary tasks may now run for only 5 s without a server. The instances must outlast that.
        tenant.berth("operator stop-after 5s")?;
        tenant.deploy("v1", &json!({}))?;
        let load = Load::start(tenant, "a").await?;
        let before = (tenant.processes()?, tenant.events()?);
        ensure!(before.0.len() >= 4, "cannot find the instances and wrk: {before:?}");
        let unchanged = || {
            ensure!((tenant.processes()?, tenant.events()?) == before, "the processes have changed");
            Ok(())
        };

        // Kill all servers, and then restart each agent while they are down.
        SERVERS.into_iter().for_each(|host| site.kill_server(host));
        observe(size(7, 60), unchanged).await?;
        for node in NODES {
            site.kill_agent(node);
            load.wait_for_responses().await?;
            site.start_agent(node)?;
        }
        observe(size(2, 20), unchanged).await?;
        // New connections work too.
        for node in NODES {
            stdout_of(&mut tenant.curl(node, "/")?)?;
        }
        SERVERS.into_iter().try_for_each(|host| site.start_server(host, None))?;
        // Until their leases expire, the servers cannot tell whether the agents have returned.
        observe(size(7, 30), unchanged).await?;
        tenant.settle(3).await?;
        unchanged()?;
        tenant.berth("operator stop-after 10m")?;
        load.finish().await
    });
}

#[test]
fn partitioned_node_gets_no_traffic_and_keeps_its_instance_for_a_while() {
    with_tenant(Lease::exclusive, async |tenant| {
        let hosts = &tenant.site.hosts;
        tenant.deploy("v1", &json!({}))?;
        // Leave connections to the node in the pools of the other proxy.
        eventually("a response from the node", || {
            Ok(Event::parse(&stdout_of(&mut tenant.curl("a", "/")?)?)?.node == "c")
        })
        .await?;
        hosts.network.partition(hosts.host_of("c")?)?;
        eventually("a lost node", || Ok(tenant.json("node show c")?["state"] == "lost")).await?;
        // A request that was sent to the node would fail or hang.
        let load = Load::start(tenant, "a").await?;
        load.wait_for_responses().await?;
        ensure!(tenant.events()?.of("start").len() == 3, "a short silence has started a replacement");
        ensure!(tenant.status()?["instances"].to_string().contains("berth node drain c"));

        // Draining the lost node replaces its instance without further waiting.
        tenant.berth("node drain c")?;
        eventually("a replacement", || {
            let elsewhere = tenant.events()?.live().iter().filter(|start| start.node != "c").count();
            Ok(elsewhere == 3 && tenant.status()?["ready"] == 3)
        })
        .await?;
        load.finish().await?;
        hosts.network.heal(hosts.host_of("c")?)?;
        tenant.berth("node undrain c")?;
        tenant.settle(3).await
    });
}
