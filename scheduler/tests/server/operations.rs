//! Recovery from a wrong clock and from changed addresses, with three real servers.
//!
//! `write(server, key, command)` commits a command without gRPC, under an optional idempotency key. Cluster
//! time is the time in the replicated state, and `Command::Advance` moves it forward.

use std::time::{Duration, Instant};

use berth_proto::v1::operator_client::OperatorClient;
use berth_proto::v1::{MembersRequest, ResetClockRequest};
use berth_scheduler::clock;
use berth_scheduler::config::Config;
use berth_types::command::Command;
use berth_types::time::Millis;
use tonic::transport::Channel;

use crate::requests::write;
use crate::servers::{DEADLINE, Running, leader, start_all, three_configs};

const YEAR: Millis = Millis(365 * 24 * 3_600_000);

/// Returns configurations with the same data directories as earlier ones, but with new peer addresses.
fn configs(dir: &tempfile::TempDir) -> Vec<Config> {
    three_configs(["1", "2", "3"].map(|id| dir.path().join(id)))
}

async fn until(what: &str, condition: impl AsyncFn() -> bool) {
    let started = Instant::now();
    while !condition().await {
        assert!(started.elapsed() < DEADLINE, "timed out waiting for {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn operator(running: &Running) -> OperatorClient<Channel> {
    OperatorClient::connect(format!("http://{}", running.server.address())).await.unwrap()
}

/// Waits until all members are healthy voters at the addresses on which they listen.
async fn wait_for_members(servers: &[Running], configs: &[Config]) {
    until("healthy members at their current addresses", async || {
        let mut client = operator(&servers[leader(servers).await]).await;
        client.members(MembersRequest::default()).await.is_ok_and(|reply| {
            let members = reply.into_inner().members;
            members.len() == configs.len()
                && members.iter().zip(configs).all(|(member, config)| {
                    member.address == config.peer_listen.to_string() && member.healthy == Some(true)
                })
        })
    })
    .await;
}

async fn stop_all(servers: Vec<Running>) {
    for running in servers {
        running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_move_singly_and_all_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut current = configs(&dir);
    stop_all(start_all(&current).await).await;

    // A server that has a name in `server.peers` is never looked for elsewhere.
    for config in &mut current {
        config.formation.peers.clear();
    }
    let mut servers = start_all(&current).await;
    wait_for_members(&servers, &current).await;

    // Only the listen address changes. The log still has the old one.
    current[2].peer_listen = configs(&dir)[2].peer_listen;
    servers.pop().unwrap().stop().await;
    servers.push(Running::start(current[2].clone()).await);
    wait_for_members(&servers, &current).await;

    // All three servers restart at new addresses, which only their configurations list.
    let moved = configs(&dir);
    stop_all(servers).await;
    let servers = start_all(&moved).await;
    wait_for_members(&servers, &moved).await;
    stop_all(servers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn time_ahead_raises_an_alarm_and_keeps_advancing_until_it_is_reset() {
    let dir = tempfile::tempdir().unwrap();
    let servers = start_all(&configs(&dir)).await;
    let logs: Vec<_> = servers.iter().map(|running| running.server.log()).collect();

    // Put cluster time a year ahead of the hosts' clocks. It must not stand still until they catch up.
    let ahead = clock::now().wall + YEAR;
    let apply = async |command| write(&servers[0].server, None, command).await.is_ok();
    until("the time to be set", async || apply(Command::ResetClock(ahead)).await).await;
    until("the alarm", async || logs.iter().all(|log| log.time_ahead_alarm().is_some())).await;
    until("cluster time to advance", async || {
        apply(Command::Advance).await && logs[0].latest().state.time() > ahead + Millis(500)
    })
    .await;

    // Reset it through a follower. No server may then bring the wrong time back with a write of its own.
    let follower = &servers[(leader(&servers).await + 1) % 3];
    until("the reset", async || operator(follower).await.reset_clock(ResetClockRequest {}).await.is_ok())
        .await;
    until("the alarm to clear", async || logs.iter().all(|log| log.time_ahead_alarm().is_none())).await;
    for running in &servers {
        until("a write", async || write(&running.server, None, Command::Advance).await.is_ok()).await;
        assert!(running.server.log().latest().state.time() < ahead - Millis(YEAR.0 / 2));
    }
    stop_all(servers).await;
}
