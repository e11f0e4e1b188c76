//! Tests of metric names, and of the HTTP endpoint for `/metrics` and `/health`.
//!
//! The `false` in `Endpoint::bind` is `insecure`, which a loopback address does not need.

use std::net::SocketAddr;

use berth_listener::UNAUTHENTICATED_LIFETIME;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::endpoint::CONNECTIONS_MAX;
use super::{Endpoint, Health, Registry, Status};
use crate::tasks::{OnFailure, Tasks};

async fn get(address: SocketAddr, path: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[test]
fn names_have_component_prefix() {
    let registry = Registry::new();
    let raft = registry.component("raft");
    raft.counter("entries", "Entries applied").inc_by(3);
    raft.gauge("log_bytes", "Size of the log").set(7);
    let text = registry.encode();
    for line in ["berth_raft_entries_total 3", "berth_raft_log_bytes 7"] {
        assert!(text.lines().any(|found| found == line), "{line} in:\n{text}");
    }
}

#[derive(Debug)]
struct Weather;

impl prometheus_client::collector::Collector for Weather {
    fn encode(
        &self,
        mut encoder: prometheus_client::encoding::DescriptorEncoder<'_>,
    ) -> Result<(), std::fmt::Error> {
        use prometheus_client::encoding::EncodeMetric as _;
        let metric = prometheus_client::metrics::gauge::ConstGauge::new(7_i64);
        metric.encode(encoder.encode_descriptor(
            "air_kelvins",
            "How warm it is",
            None,
            metric.metric_type(),
        )?)
    }
}

#[test]
fn collector_metrics_have_component_prefix() {
    let registry = Registry::new();
    registry.component("raft").collect(Box::new(Weather));
    registry.component("agent").collect(Box::new(Weather));
    let text = registry.encode();
    for line in ["berth_raft_air_kelvins 7", "# HELP berth_agent_air_kelvins How warm it is"] {
        assert!(text.lines().any(|found| found == line), "{line} in:\n{text}");
    }
}

#[test]
#[should_panic(expected = "registered twice")]
fn duplicate_name_panics() {
    let raft = Registry::new().component("raft");
    let _first = raft.counter("entries", "Entries applied");
    let _second = raft.counter("entries", "Entries applied");
}

#[tokio::test]
async fn serves_metrics_and_health_until_shutdown() {
    let registry = Registry::new();
    let health = Health::new();
    let tasks = Tasks::new();
    let entries = registry.component("raft").counter("entries", "Entries applied");
    let loopback = "127.0.0.1:0".parse().unwrap();
    let (endpoint, address) = Endpoint::bind(loopback, false, registry, health.clone()).await.unwrap();
    let served = tasks.spawn("metrics", OnFailure::StopProcess, endpoint.run(tasks.token()));

    entries.inc();
    let response = get(address, "/metrics").await;
    assert!(
        response.starts_with("HTTP/1.1 200") && response.contains("berth_raft_entries_total 1"),
        "{response}"
    );

    assert!(get(address, "/health").await.starts_with("HTTP/1.1 503"), "a process starts as not ready");
    health.report("raft", Status::NotReady("no leader is known".to_owned()));
    let response = get(address, "/health").await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains("raft: not ready: no leader is known"),
        "{response}"
    );
    health.report("raft", Status::Ready);
    assert!(get(address, "/health").await.starts_with("HTTP/1.1 200"));

    tasks.begin_shutdown();
    served.await.unwrap();
    assert_eq!(tasks.failure(), None);
}

#[tokio::test]
async fn scrape_evicts_an_idle_connection() {
    let tasks = Tasks::new();
    let loopback = "127.0.0.1:0".parse().unwrap();
    let (endpoint, address) = Endpoint::bind(loopback, false, Registry::new(), Health::new()).await.unwrap();
    tasks.spawn("metrics", OnFailure::StopProcess, endpoint.run(tasks.token()));
    let mut idle = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        idle.push(TcpStream::connect(address).await.unwrap());
    }
    assert!(get(address, "/metrics").await.starts_with("HTTP/1.1 200"));

    // The oldest connection was closed to make room. Waiting only half its lifetime rules out that it
    // expired.
    let closed = tokio::time::timeout(UNAUTHENTICATED_LIFETIME / 2, idle[0].read_u8()).await;
    assert!(closed.unwrap().is_err());
}
