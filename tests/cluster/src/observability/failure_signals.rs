//! Failures as they appear in a server's log and metrics.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node. `specs::shell` builds a
//! job from its name, number of tasks, CPU per task and script.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};

use crate::harness::cluster::{READY_TIMEOUT, with_cluster};
use crate::harness::specs;
use crate::harness::waiting::until;
use crate::observability::endpoints;

#[test]
fn failed_run_and_lost_node_are_logged_and_counted_once() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "1")?;
        let client = cluster.client()?;
        let metrics = cluster.servers[0].metrics;
        for (name, line) in [("good", "true"), ("bad", "false")] {
            let submitted = client.submit(specs::submit(specs::shell(name, 1, "10m", line)?).start()).await?;
            client.wait(&submitted.run.context("a run")?).await?;
        }
        cluster.kill_agent(0)?;
        let counted = [
            ("finished_runs_total", 2),
            ("failed_runs_total", 1),
            ("node_losses_total", 1),
            ("lost_nodes", 1),
        ];
        wait_for_values(metrics, &counted).await?;

        // A restarted server replays its Raft log, but must neither count nor log the old failures again.
        cluster.stop_server(0).await?;
        cluster.start_server(0)?;
        cluster.start_agent(0)?;
        cluster.wait_for_node("a").await?;
        wait_for_values(metrics, &counted.map(|(name, _)| (name, 0))).await?;
        let log = cluster.servers[0].daemon.as_ref().context("the server is not running")?.log()?;
        for (message, field) in [("run failed", "job=\"bad\""), ("node lost", "node=\"a\"")] {
            let lines: Vec<&str> = log.lines().filter(|line| line.contains(message)).collect();
            ensure!(matches!(lines[..], [line] if line.contains(field)), "{log}");
        }
        Ok(())
    });
}

async fn wait_for_values(address: SocketAddr, expected: &[(&str, u32)]) -> Result<()> {
    until("the metrics", READY_TIMEOUT, async || {
        let response = endpoints::get(address, "/metrics")?;
        let samples = parse(response.split_once("\r\n\r\n").context("a body")?.1)?;
        for &(name, value) in expected {
            let shown = samples.get(format!("berth_scheduler_{name}").as_str());
            ensure!(shown == Some(&value.into()), "{name} is {shown:?}");
        }
        Ok(Some(()))
    })
    .await
}

/// Parses OpenMetrics text, and validates its histograms.
fn parse(page: &str) -> Result<BTreeMap<&str, f64>> {
    ensure!(page.ends_with("# EOF\n"), "{page}");
    let mut samples = BTreeMap::new();
    for line in page.lines().filter(|line| !line.starts_with('#')) {
        let (name, value) = line.rsplit_once(' ').context("sample without a value")?;
        ensure!(samples.insert(name, value.parse::<f64>()?).is_none(), "duplicate sample {name}");
    }
    let histograms = page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" histogram"));
    ensure!(histograms.clone().count() >= 2, "{page}");
    for name in histograms {
        let start = format!("{name}_bucket{{le=\"");

        // The upper bound and the count of the previous bucket.
        let mut last = (0.0, 0.0);
        for (bound, count) in page.lines().filter_map(|line| line.strip_prefix(&start)?.split_once("\"} ")) {
            let bucket: (f64, f64) = (bound.parse()?, count.parse()?);
            ensure!(bucket.0 > last.0 && bucket.1 >= last.1, "the buckets of {name} are not cumulative");
            last = bucket;
        }
        let total = samples.get(format!("{start}+Inf\"}}").as_str());
        ensure!(
            total.is_some() && total == samples.get(format!("{name}_count").as_str()),
            "+Inf of {name}: {total:?}"
        );
    }
    Ok(samples)
}
