//! Replication to the standby site, and planned switchovers.
//!
//! Servers 1 to 3 start as voters in the east, and 4 to 6 as non-voting standbys in the west. A switchover
//! swaps these roles. `sites.berth` and `sites.json` take the server to run a command on. `start_work` starts
//! two long tasks, and a job that logs a "tick" every second.
//!
//! `size(a, b)` is `a`, or `b` with `BERTH_TEST_SIZE=long`.

use std::fs;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use berth_client::{Client, Config};
use berth_tls::HostKey;
use serde_json::Value;

use super::{check_tasks_kept_running, lines, start_work, ticks};
use crate::cli::command_line::check_output;
use crate::harness::exit;
use crate::harness::network::address;
use crate::harness::sites::{EAST, Site, Sites, WEST, with_sites};
use crate::harness::waiting::{TIMEOUT, eventually, until};
use crate::size;

/// The stages share one cluster, because six servers take long to join.
#[test]
fn standbys_report_their_lag_and_take_over_without_loss() {
    with_sites(async |sites| {
        start_work(sites, 1).await?;
        for round in 0..size(1, 5) {
            for site in [WEST, EAST] {
                switch_over(sites, site, &format!("round {round} to {}", site.agent)).await?;
            }
        }
        check_each_time_ran_once(sites).await?;
        check_tasks_kept_running(sites, 1)?;
        joining_cannot_impersonate_a_standby(sites).await?;
        lag_grows_in_a_partition(sites).await?;
        check_output(&sites.berth(1, "operator standby remove 2")?, exit::CONFLICT, &["not a standby"])?;
        check_output(&sites.berth(1, "operator standby remove --all")?, exit::OK, &["4,5,6"])?;
        check_output(&sites.berth(1, "operator standby switch-over")?, exit::CONFLICT, &["no standbys"])
    });
}

/// Uploads a file with the content `blob`, and switches over. All three new voters must then have the file.
async fn switch_over(sites: &Sites, to: Site, blob: &str) -> Result<()> {
    upload(sites, blob)?;
    let host = to.servers[0];
    let ids = to.servers.map(|id| id.to_string()).join(",");
    check_output(
        &sites.berth(host, "operator standby switch-over")?,
        exit::OK,
        &[&format!("voters: {ids}")],
    )?;
    ensure!(count_copies(sites, to, blob)? == 3, "the switchover did not wait for a blob");

    // Repeating the switchover to the same servers is harmless. Exactly the other servers are standbys.
    sites.json(host, &format!("operator standby switch-over --to {ids}"))?;
    let roles = sites.roles(host)?;
    ensure!((1..).zip(&roles).all(|(id, role)| to.servers.contains(&id) != (role == "standby")), "{roles:?}");
    let before = lines(sites, "ticks")?.len();
    eventually("a run under the new leader", || Ok(lines(sites, "ticks")?.len() > before)).await
}

fn upload(sites: &Sites, content: &str) -> Result<()> {
    let dir = sites.hosts.dir.join("project");
    fs::create_dir_all(&dir)?;
    fs::write(dir.join("data"), content)?;
    let spec = "{ apiVersion: berth/v1, kind: Job, name: upload, tenant: default, \
                tasks: [{ name: read, exec: { command: [cat, '${spec.dir}/data'] } }] }";
    fs::write(dir.join("job.yaml"), spec)?;
    sites.json(1, "job apply project/job.yaml --upload").map(drop)
}

/// Counts the files with this content in the blob stores of a site.
fn count_copies(sites: &Sites, site: Site, content: &str) -> Result<usize> {
    let mut grep = Command::new("grep");
    grep.args(["-rlxF", content]).args(site.servers.map(|host| format!("s{host}/blobs")));
    Ok(String::from_utf8(grep.current_dir(&sites.hosts.dir).output()?.stdout)?.lines().count())
}

async fn check_each_time_ran_once(sites: &Sites) -> Result<()> {
    sites.json(1, "job pause tick")?;
    eventually("one run per scheduled time", || {
        let mut seconds = Vec::from_iter(ticks(sites)?.iter().map(|(date, _)| date.as_second()));
        seconds.sort_unstable();
        ensure!(seconds.windows(2).all(|pair| pair[1] - pair[0] == 1), "{seconds:?}");
        Ok(true)
    })
    .await
}

async fn joining_cannot_impersonate_a_standby(sites: &Sites) -> Result<()> {
    let client = Client::connect(Config::new([sites.hosts.socket(1)]))?;
    let key = HostKey::create()?;

    // Ask to join as a standby with a new key: first with the address of server 4, and then also with its ID.
    for (member, expected) in [(None, "already in use"), (Some(4), "already joined")] {
        let joined =
            client.join_server(&format!("{}:7071", address(4)), member, true, key.public_key()).await;
        let error = joined.err().context("a certificate was issued")?.to_string();
        ensure!(error.contains(expected), "{error}");
    }
    Ok(())
}

/// Both sites must admit that the standbys lack a write that was made during a partition.
async fn lag_grows_in_a_partition(sites: &Sites) -> Result<()> {
    let standbys = |host| -> Result<Vec<Value>> {
        Ok(serde_json::from_value(sites.json(host, "operator standby")?["items"].take())?)
    };
    let lags = |standby: &Value| ["lag_ms", "blob_lag_ms"].map(|key| standby[key].as_u64().map(u128::from));
    eventually("a known lag", || Ok(standbys(1)?.iter().flat_map(lags).all(|lag| lag.is_some()))).await?;

    // The standbys lack this upload, so their reported lag must be at least its age.
    sites.partition()?;
    upload(sites, "partitioned")?;
    let written = Instant::now();

    for host in [1, 4] {
        let age = Some(written.elapsed().as_millis());
        for standby in standbys(host)? {
            ensure!(lags(&standby).iter().all(|lag| *lag >= age), "{standby} after {age:?} ms");
            ensure!(host == 4 || (standby["reachable"] == false && standby["lag_entries"] != 0), "{standby}");
        }
    }

    let client = Client::connect(Config::new([sites.hosts.socket(4)]))?;
    until("the metric", TIMEOUT, async || {
        let text = client.metrics().await?;
        let lag = text.lines().find_map(|line| line.strip_prefix("berth_scheduler_standby_lag_seconds "));
        Ok((lag.context("no metric")?.parse::<u64>()? >= 2).then_some(()))
    })
    .await?;

    ensure!(count_copies(sites, WEST, "partitioned")? == 0);

    // Conversely, a lag below the upload's age promises that they have it.
    sites.heal()?;
    eventually("the standbys to catch up", || {
        let age = Some(written.elapsed().as_millis());
        Ok(standbys(4)?.iter().flat_map(lags).all(|lag| lag < age))
    })
    .await?;
    ensure!(count_copies(sites, WEST, "partitioned")? == 3, "a blob older than the lag is missing");
    Ok(())
}
