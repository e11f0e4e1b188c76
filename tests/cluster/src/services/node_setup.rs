//! Damage to a node's firewall, routes and proxy. The agent must repair it, or say what is wrong.
//!
//! `tenant.deploy(version, changes)` rolls out `web`, an HTTP test application with three instances by
//! default, on a cluster with the nodes `a`, `b` and `c`.
//!
//! Tasks have addresses in 198.18.0.0/16, on interfaces that match `berth+`. Services have virtual addresses
//! in 198.19.0.0/16. Proxies connect to each other on port 7074. Each node's `zone` is its name.

use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::app;
use super::fixture::{Tenant, merge, stdout_of, with_containers, with_tenant};
use super::lease::Lease;
use crate::harness::waiting::eventually;

const FLUSH: &str =
    "for table in filter nat raw mangle; do iptables -t $table -F; iptables -t $table -X; done";

fn on_node(tenant: &Tenant, node: &str, script: &str) -> Result<String> {
    let hosts = &tenant.site.hosts;
    stdout_of(
        hosts.network.command_on(hosts.host_of(node)?, "sh").args(["-ec", script]).stdout(Stdio::piped()),
    )
}

fn pinned_to(node: &str) -> serde_json::Value {
    json!({ "replicas": 1, "constraints": [format!("zone == {node}")] })
}

/// Waits until the outputs of `berth operator doctor` and `berth service show web` contain these texts, or lack them.
async fn wait_for_reports(tenant: &Tenant, doctor: &str, show: &str, are_present: bool) -> Result<()> {
    eventually(doctor, || {
        for (command, expected) in [("operator doctor", doctor), ("service show web", show)] {
            let output = tenant.command(command).output()?;
            let text = String::from_utf8([output.stdout, output.stderr].concat())?;
            ensure!(text.contains(expected) == are_present, "{text}");
        }
        Ok(true)
    })
    .await
}

/// Starts a task on node `a` that calls `web` by name over and over, and returns a function that counts the responses.
fn poll_web(tenant: &Tenant) -> Result<impl Fn() -> usize> {
    let script = "umask 0; while sleep 0.1; do \
                  busybox timeout 1 busybox wget -Y off -qO /dev/null http://web:8080/ && echo >> $DIR/responses; done";
    let task = merge(tenant.task("poll", script), &json!({ "constraints": ["zone == a"] }));
    tenant.start_job("poll", &json!({ "tasks": [task] }))?;
    let path = tenant.dir.join("responses");
    Ok(move || app::lines(&path).len())
}

async fn wait_for_response(responses: &impl Fn() -> usize) -> Result<()> {
    // One request may have been in progress.
    let before = responses();
    eventually("a response through the service's name", || Ok(responses() > before + 1)).await
}

#[test]
fn firewall_reload_exposes_no_task_and_is_repaired() {
    with_tenant(Lease::exclusive, async |tenant| reload_firewall(tenant).await);
}

#[test]
fn firewall_reload_exposes_no_container_and_is_repaired() {
    with_containers(Lease::exclusive, async |tenant| reload_firewall(tenant).await);
}

async fn reload_firewall(tenant: &Tenant) -> Result<()> {
    tenant.deploy("v1", &pinned_to("a"))?;
    let responses = poll_web(tenant)?;
    wait_for_response(&responses).await?;
    let routes = on_node(tenant, "a", "ip -4 route | grep -o '^198.18[0-9.]*'")?;
    // A container also has an address on the engine's bridge, which gives them out in order.
    let script = "ip -4 -o addr | grep berth-docker | grep -o 'inet [0-9]*.[0-9]*.[0-9]*' || true";
    let bridge = stdout_of(Command::new("sh").args(["-c", script]))?;
    let on_bridge = bridge.lines().flat_map(|line| (2..6).map(move |host| format!("{}.{host}", &line[5..])));
    let addresses = Vec::from_iter(routes.lines().map(str::to_owned).chain(on_bridge)).join(" ");

    // Another tenant's task keeps trying all of these addresses, and writes any response to `stolen`.
    let mut evil = Tenant::create(&tenant.site)?;
    evil.image.clone_from(&tenant.image);
    let script = format!(
        "umask 0; while true; do for address in {addresses}; do \
         busybox timeout 1 busybox wget -Y off -qO- http://$address:9000/ >> $DIR/stolen & \
         done; wait; sleep 0.1; echo >> $DIR/rounds; done"
    );
    let task = merge(evil.task("scan", &script), &json!({ "constraints": ["zone == a"] }));
    evil.start_job("scan", &json!({ "tasks": [task] }))?;
    let rounds = || app::lines(&evil.dir.join("rounds")).len();
    eventually("the scan", || Ok(rounds() > 0)).await?;

    // Without the agent, nothing repairs the rules during the scan.
    tenant.site.kill_agent("a");
    on_node(tenant, "a", FLUSH)?;
    let before = rounds();
    eventually("a scan without rules", || Ok(rounds() > before + 1)).await?;
    ensure!(app::lines(&evil.dir.join("stolen")).is_empty(), "a task reached another tenant's");
    tenant.site.start_agent("a")?;
    wait_for_response(&responses).await?;

    // A running agent repairs each kind of damage.
    for damage in [FLUSH, "ip route del local 198.19.0.0/16 dev lo", "iptables -I INPUT -i berth+ -j DROP"] {
        on_node(tenant, "a", damage)?;
        wait_for_response(&responses).await.context(damage)?;
    }

    // It also restores a deleted routing rule and the forwarding of replies. Six rules deny traffic at priority 191: two
    // for the tasks' addresses, and four for the clouds' host endpoints.
    on_node(
        tenant,
        "a",
        "iptables -D INPUT -i berth+ -j DROP; ip rule del priority 191; sysctl -w net.ipv4.ip_forward=0 net.ipv4.conf.eth0.forwarding=0",
    )?;
    eventually("the routing rules", || {
        Ok(on_node(
            tenant,
            "a",
            "ip rule | grep -c ^191; sysctl -n net.ipv4.conf.eth0.forwarding net.ipv4.ip_forward",
        )? == "6\n1\n0\n")
    })
    .await?;
    ensure!(app::lines(&evil.dir.join("stolen")).is_empty(), "a task reached another tenant's");
    evil.berth("run cancel scan")?;
    tenant.berth("run cancel poll").map(drop)
}

#[test]
fn node_that_cannot_repair_its_network_is_unhealthy_and_says_why() {
    with_tenant(Lease::exclusive, async |tenant| {
        tenant.deploy("v1", &pinned_to("a"))?;
        // The agent has no rule in this table that it could put first.
        let rule = "PREROUTING -t mangle -i berth+ -d 198.19.0.0/16 -j DROP";
        let cause = "tasks cannot connect to services";
        on_node(tenant, "a", &format!("iptables -I {rule}"))?;
        wait_for_reports(tenant, cause, "node a is unhealthy", true).await?;
        on_node(tenant, "a", &format!("iptables -D {rule}"))?;
        wait_for_reports(tenant, cause, "node a is unhealthy", false).await
    });
}

#[test]
fn firewall_that_blocks_tasks_is_reported_and_left_alone() {
    with_tenant(Lease::exclusive, async |tenant| {
        let doctor =
            || Ok::<_, anyhow::Error>(String::from_utf8(tenant.command("operator doctor").output()?.stdout)?);
        let firewall = "nft 'add table inet mine; add chain inet mine pass { type filter hook forward priority 10; }; \
                        add rule inet mine pass ct state new reject'";
        on_node(tenant, "a", firewall)?;
        eventually("the report", || Ok(doctor()?.contains("insert rule inet mine pass"))).await?;
        ensure!(!doctor()?.contains("unhealthy"), "the node should keep running tasks");

        on_node(tenant, "a", "nft delete table inet mine")?;
        eventually("the end of the report", || Ok(!doctor()?.contains("inet mine"))).await
    });
}

#[test]
fn proxy_that_hangs_is_restarted() {
    with_tenant(Lease::exclusive, async |tenant| {
        tenant.deploy("v1", &pinned_to("a"))?;
        tenant.wait_for_port("a").await?;
        let listener =
            on_node(tenant, "a", &format!("ss -Hltnp sport = {} | grep -o 'pid=[0-9]*'", tenant.port))?;
        on_node(tenant, "a", &format!("kill -STOP {}", listener.trim().trim_start_matches("pid=")))?;
        eventually("a new proxy", || {
            Ok(tenant.curl("a", "/")?.args(["--max-time", "1"]).output()?.status.success())
        })
        .await
    });
}

#[test]
fn blocked_peer_port_is_reported() {
    with_tenant(Lease::exclusive, async |tenant| {
        tenant.deploy("v1", &pinned_to("a"))?;
        let rule = "INPUT -p tcp --dport 7074 -j DROP";
        let doctor = "cannot reach the services on node a";
        let show = "node b cannot reach the instances on a";
        on_node(tenant, "a", &format!("iptables -I {rule}"))?;
        wait_for_reports(tenant, doctor, show, true).await?;
        on_node(tenant, "a", &format!("iptables -D {rule}"))?;
        wait_for_reports(tenant, doctor, show, false).await
    });
}

#[test]
fn node_without_an_agent_closes_a_port_whose_instances_were_replaced() {
    with_tenant(Lease::exclusive, async |tenant| {
        tenant.deploy("v1", &pinned_to("a"))?;
        tenant.wait_for_port("b").await?;
        stdout_of(&mut tenant.curl("b", "/")?)?;

        // Without its agent, the proxy on `b` cannot learn of the new instance, and has nowhere to send
        // requests.
        tenant.site.kill_agent("b");
        tenant.deploy("v2", &pinned_to("a"))?;
        eventually("the port to close", || Ok(!tenant.listeners("b")?.contains(&tenant.port))).await?;
        tenant.site.start_agent("b")?;
        tenant.wait_for_port("b").await?;
        stdout_of(&mut tenant.curl("b", "/")?).map(drop)
    });
}
