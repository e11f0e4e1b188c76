//! What operators see in the log and the metrics of a server.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use berth_client::Submit;

use crate::harness::cluster::{READY_WITHIN, with_cluster};
use crate::harness::specs;
use crate::harness::waiting::until;
use crate::observability::endpoints;

#[test]
fn a_failed_run_and_a_lost_node_are_logged_and_counted_once() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "1")?;
        let (client, metrics) = (cluster.client()?, cluster.servers[0].metrics);
        for (name, line) in [("good", "true"), ("bad", "false")] {
            let submitted = client.submit(Submit::spec(specs::shell(name, 1, "10m", line)?).start()).await?;
            client.wait(&submitted.run.context("a run")?).await?;
        }
        cluster.kill_agent(0)?;
        let counted =
            [("ended_runs_total", 2), ("failed_runs_total", 1), ("node_losses_total", 1), ("lost_nodes", 1)];
        shows(metrics, &counted).await?;

        cluster.stop_server(0).await?;
        cluster.start_server(0)?;
        cluster.start_agent(0)?;
        cluster.node_ready("a").await?;
        shows(metrics, &counted.map(|(name, _)| (name, 0))).await?;
        let log = cluster.servers[0].daemon.as_ref().context("it runs")?.log()?;
        for (what, whose) in [("a run has failed", "job=\"bad\""), ("a node is lost", "node=\"a\"")] {
            let lines: Vec<&str> = log.lines().filter(|line| line.contains(what)).collect();
            ensure!(matches!(lines[..], [line] if line.contains(whose)), "{log}");
        }
        Ok(())
    });
}

async fn shows(at: SocketAddr, expected: &[(&str, u32)]) -> Result<()> {
    until("the metrics", READY_WITHIN, async || {
        let answer = endpoints::get(at, "/metrics")?;
        let samples = parse(answer.split_once("\r\n\r\n").context("a body")?.1)?;
        for &(name, value) in expected {
            let shown = samples.get(format!("berth_scheduler_{name}").as_str());
            ensure!(shown == Some(&value.into()), "{name} is {shown:?}");
        }
        Ok(Some(()))
    })
    .await
}

/// Reads a page of OpenMetrics text, and checks the rules for its histograms.
fn parse(page: &str) -> Result<BTreeMap<&str, f64>> {
    ensure!(page.ends_with("# EOF\n"), "{page}");
    let mut samples = BTreeMap::new();
    for line in page.lines().filter(|line| !line.starts_with('#')) {
        let (name, value) = line.rsplit_once(' ').context("a sample has a value")?;
        ensure!(samples.insert(name, value.parse::<f64>()?).is_none(), "{name} is there twice");
    }
    let histograms = page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" histogram"));
    ensure!(histograms.clone().count() >= 2, "{page}");
    for name in histograms {
        let start = format!("{name}_bucket{{le=\"");
        let mut last = (0.0, 0.0);
        for (bound, count) in page.lines().filter_map(|line| line.strip_prefix(&start)?.split_once("\"} ")) {
            let bucket: (f64, f64) = (bound.parse()?, count.parse()?);
            ensure!(bucket.0 > last.0 && bucket.1 >= last.1, "the buckets of {name} do not rise");
            last = bucket;
        }
        let all = samples.get(format!("{start}+Inf\"}}").as_str());
        ensure!(
            all.is_some() && all == samples.get(format!("{name}_count").as_str()),
            "+Inf of {name}: {all:?}"
        );
    }
    Ok(samples)
}
