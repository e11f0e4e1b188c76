//! Monitoring endpoints: gRPC reflection, health checks and metrics.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

use crate::harness::cluster::with_cluster;
use crate::harness::waiting::until;

const TIMEOUT: Duration = Duration::from_secs(20);

#[test]
fn servers_serve_reflection_and_health() {
    with_cluster(3, async |cluster| {
        let leader = cluster.leader().await?;
        let address = cluster.servers[leader].clients;
        let services = services(address).await?;
        for service in ["Jobs", "Runs", "Nodes", "Tenants", "Notifications", "Logs", "Operator"] {
            let name = format!("berth.v1.{service}");
            ensure!(services.contains(&name), "{name} not found in {services:?}");
        }
        for server in &cluster.servers {
            wait_for_health(server.clients, ServingStatus::Serving).await?;
        }
        // Without a quorum, the remaining server has no leader.
        for other in (0..3).filter(|&other| other != leader) {
            cluster.kill_server(other)?;
        }
        wait_for_health(address, ServingStatus::NotServing).await?;
        cluster.start_server((leader + 1) % 3)?;
        wait_for_health(address, ServingStatus::Serving).await
    });
}

#[test]
fn every_daemon_serves_metrics() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "1")?;
        cluster.wait_for_node("a").await?;
        wait_for_metrics(cluster.servers[0].metrics, "berth_raft_applied_index ").await?;
        wait_for_metrics(cluster.agents[0].metrics, "berth_agent_").await
    });
}

#[test]
fn agent_is_not_ready_until_a_leader_accepts_it() {
    with_cluster(1, async |cluster| {
        cluster.leader().await?;
        cluster.kill_server(0)?;
        cluster.add_agent("a", "1")?;
        wait_for_readiness(cluster.agents[0].metrics, "agent: not ready").await?;

        cluster.start_server(0)?;
        wait_for_readiness(cluster.servers[0].metrics, "HTTP/1.1 200").await?;
        wait_for_readiness(cluster.agents[0].metrics, "HTTP/1.1 200").await
    });
}

async fn wait_for_readiness(address: SocketAddr, expected: &str) -> Result<()> {
    until(&format!("`{expected}` from {address}"), TIMEOUT, async || {
        Ok(get(address, "/health")?.contains(expected).then_some(()))
    })
    .await
}

/// Waits until a process exports a metric whose name starts with `prefix`.
pub(crate) async fn wait_for_metrics(address: SocketAddr, prefix: &str) -> Result<()> {
    until(&format!("metrics at {address}"), TIMEOUT, async || {
        let response = get(address, "/metrics")?;
        ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
        ensure!(response.lines().any(|line| line.starts_with(prefix)), "no {prefix}* in:\n{response}");
        Ok(Some(()))
    })
    .await
}

pub(crate) fn get(address: SocketAddr, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

async fn channel(address: SocketAddr) -> Result<Channel> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?.connect().await?)
}

async fn wait_for_health(address: SocketAddr, expected: ServingStatus) -> Result<()> {
    let mut client = HealthClient::new(channel(address).await?);
    until(&format!("the health of {address} to be {expected:?}"), TIMEOUT, async || {
        let response = client.check(HealthCheckRequest::default()).await?.into_inner();
        Ok((response.status() == expected).then_some(()))
    })
    .await
}

async fn services(address: SocketAddr) -> Result<Vec<String>> {
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let mut client = ServerReflectionClient::new(channel(address).await?);
    let mut responses = client.server_reflection_info(tokio_stream::once(request)).await?.into_inner();
    let response = responses.message().await?.context("no reflection response")?;
    let Some(MessageResponse::ListServicesResponse(list)) = response.message_response else {
        anyhow::bail!("not a list: {response:?}");
    };
    Ok(list.service.into_iter().map(|service| service.name).collect())
}
