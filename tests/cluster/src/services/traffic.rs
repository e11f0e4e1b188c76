//! Drain timeouts. The example with nginx covers the PROXY protocol.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Result, ensure};
use serde_json::json;

use super::fixture::{Tenant, with_tenant};
use super::lease::Lease;
use crate::harness::waiting::eventually;

/// Updates `web` during a request that takes longer than the default drain timeout, and returns the response.
async fn update_during_long_request(tenant: &Tenant, drain_timeout: &str) -> Result<String> {
    let changes = json!({ "replicas": 1, "drain_timeout": drain_timeout });
    tenant.deploy("old", &changes)?;
    tenant.wait_for_port("a").await?;
    let mut client = TcpStream::connect(tenant.published("a")?)?;
    client.write_all(b"POST /long HTTP/1.0\r\n\r\n")?;
    eventually("the request", || Ok(!tenant.events()?.of("long").is_empty())).await?;
    tenant.submit("new", &changes)?;
    let mut response = String::new();
    client.read_to_string(&mut response)?;
    eventually("the update", || Ok(tenant.events()?.versions() == ["new"])).await?;
    Ok(response)
}

#[test]
fn a_long_request_finishes_within_the_drain_timeout() {
    with_tenant(Lease::shared, async |tenant| {
        let response = update_during_long_request(tenant, "1h").await?;
        ensure!(response.contains("response 0 old"), "{response}");
        Ok(())
    });
}

#[test]
fn a_request_cannot_delay_an_update_beyond_the_drain_timeout() {
    with_tenant(Lease::shared, async |tenant| {
        let response = update_during_long_request(tenant, "100ms").await?;
        ensure!(response.starts_with("HTTP/1.0 502"), "{response}");
        Ok(())
    });
}
