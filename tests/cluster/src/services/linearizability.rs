//! Records the lock operations of three instances (`contender.py`) while servers fail, and checks their history.
//!
//! The history is linearizable if each operation can be given one instant between its call and its return,
//! such that a single lock would have produced the same results.
//!
//! `size(a, b)` is `a`, or `b` with `BERTH_TEST_SIZE=long`.

use std::fs;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use anyhow::{Context as _, Result, anyhow, bail};
use berth_linearizability::{Action, Key, Operation, Outcome};
use serde_json::{Value, json};

use super::app;
use super::fixture::{Tenant, stdout_of, with_tenant};
use super::lease::Lease;
use super::site::SERVERS;
use crate::harness::network::address;
use crate::harness::waiting::eventually;
use crate::size;

#[test]
fn lock_history_is_linearizable_under_partitions_and_leader_changes() {
    with_tenant(Lease::exclusive, async |tenant| {
        fs::write(tenant.dir.join("contender.py"), include_str!("contender.py"))?;
        let changes = json!({
            "exec": { "command": ["python3", tenant.dir.join("contender.py")] },
            "ports": null,
            "health": null,
            // With a volume, an instance is not replaced if its node is declared lost.
            "volumes": ["data-${instance.index}:/data"],
        });
        tenant.deploy("v1", &changes)?;

        // The first holder lets its session expire, so that the history includes an expiry.
        eventually("a blocking read to see an expiry", || Ok(tenant.dir.join("expired").exists())).await?;

        // Each round partitions the Raft leader, and then kills the leader. The lock must keep changing
        // hands.
        for _ in 0..size(1, 10) {
            let cut_off = leader(tenant)?;
            change_blackholes(tenant, cut_off, "add")?;
            wait_for_handovers(tenant).await?;
            change_blackholes(tenant, cut_off, "del")?;
            wait_for_handovers(tenant).await?;

            let killed = leader(tenant)?;
            tenant.site.kill_server(killed);
            wait_for_handovers(tenant).await?;
            tenant.site.start_server(killed, None)?;
            tenant.site.hosts.wait_for_voters(killed, &SERVERS.map(u64::from)).await?;
        }
        fs::write(tenant.dir.join("stop"), "")?;
        eventually("the last operations", || Ok(app::lines(&tenant.dir.join("stopped")).len() == 3)).await?;
        berth_linearizability::check(&history(tenant)?).map_err(|message| anyhow!(message))
    });
}

fn leader(tenant: &Tenant) -> Result<u32> {
    let members = tenant.json("operator members")?;
    let leader =
        members["members"].as_array().into_iter().flatten().find(|member| member["role"] == "leader");
    Ok(leader.and_then(|leader| leader["id"].as_u64()).context("no leader")?.try_into()?)
}

/// Adds or deletes the routes that cut a server off from its peers. Nodes still reach it, and could get stale results.
fn change_blackholes(tenant: &Tenant, server: u32, verb: &str) -> Result<()> {
    for peer in SERVERS.into_iter().filter(|peer| *peer != server) {
        let mut ip = tenant.site.hosts.network.command_on(server, "ip");
        stdout_of(ip.args(["route", verb, "blackhole", &address(peer)]))?;
    }
    Ok(())
}

/// Waits until the lock has been released, and so acquired, three more times.
async fn wait_for_handovers(tenant: &Tenant) -> Result<()> {
    let is_release =
        |operation: &Operation| matches!(operation.action, Action::Release { outcome: Outcome::Applied, .. });
    let count = || history(tenant).map(|history| history.into_iter().filter(is_release).count());
    let before = count()?;
    eventually("the lock to change hands", || Ok(count()? >= before + 3)).await
}

fn history(tenant: &Tenant) -> Result<Vec<Operation>> {
    app::lines(&tenant.dir.join("history")).iter().map(|line| parse(&serde_json::from_str(line)?)).collect()
}

fn parse(record: &Value) -> Result<Operation> {
    let number = |field: &str| record[field].as_u64().unwrap_or(0);

    // The checker identifies sessions by number, so their IDs are hashed.
    let holder = record["session"].as_str().map(|id| BuildHasherDefault::<DefaultHasher>::new().hash_one(id));
    let session = holder.unwrap_or(0);
    let value = number("value");
    let outcome = match record["applied"].as_bool() {
        Some(true) => Outcome::Applied,
        Some(false) => Outcome::Refused,
        None => Outcome::Unknown,
    };
    let action = match record["action"].as_str() {
        Some("acquire") => Action::Acquire { session, value, outcome },
        Some("release") => Action::Release { session, value, outcome },
        Some("read") => Action::Read(Key { holder, value, acquisitions: number("acquisitions") }),
        Some("renew") => Action::Renew { session, is_valid: record["valid"] == true },
        Some("end") => Action::End { session },
        _ => bail!("unexpected action: {record}"),
    };
    Ok(Operation { called: number("called"), returned: number("returned"), action })
}
