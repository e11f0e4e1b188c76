//! The alerts and the dashboard, the doctor, and the bundle for bug reports.

use std::collections::BTreeSet;
use std::{env, fs};

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::cli::command_line::says;
use crate::harness::cluster::{Cluster, READY_WITHIN, with_cluster};
use crate::harness::programs;
use crate::harness::secure_cluster::Guarded;
use crate::harness::waiting::until;
use crate::observability::endpoints;

const METRICS_INTRODUCTION: &str = "# Metrics

The metrics of servers and agents, made from what they show at `/metrics`. [Monitoring](../monitoring.md) has the addresses, alerts and a dashboard.
";

/// Every value that must stay private has this word.
const PLANTED: &str = "hunter2";
const LEAKY: &str = r#"
apiVersion: berth/v1
kind: Job
name: leaky
tenant: default
notify: ops
schedule: { cron: "0 0 29 2 *" }
params: { password: { default: hunter2-default } }
tasks:
  - name: prints
    env: { PLAIN: hunter2-env, HIDDEN: { secret: db } }
    files: { config: hunter2-file }
    resources: { cpu: 10m, memory: 16Mi }
    exec: { command: [sh, -c, "env; echo hunter2-argument >&2; exit 3"] }
  - name: missing
    resources: { cpu: 10m, memory: 16Mi }
    exec: { command: [/hunter2-program] }
"#;

#[test]
fn alerts_dashboard_and_their_pages_name_only_metrics_that_exist() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "2")?;
        cluster.node_ready("a").await?;
        endpoints::shows_metrics(cluster.servers[0].metrics, "berth_scheduler_offered_cpu_millicores 2000")
            .await?;
        let shown = endpoints::get(cluster.servers[0].metrics, "/metrics")?
            + &endpoints::get(cluster.agents[0].metrics, "/metrics")?;
        let exported: BTreeSet<&str> =
            shown.lines().filter_map(|line| line.split([' ', '{']).next()).collect();
        let mut checked = 0;
        for folder in ["xtask/dist/monitoring", "docs/alerts"] {
            for entry in fs::read_dir(programs::repository().join(folder))? {
                let path = entry?.path();
                let text = fs::read_to_string(&path)?;
                let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
                for name in words.filter(|word| word.starts_with("berth_")) {
                    ensure!(exported.contains(name), "{} names {name}, which nobody exports", path.display());
                    checked += 1;
                }
            }
        }
        ensure!(checked > 50, "only {checked} names were found");
        Ok(())
    });
}

/// `UPDATE_GOLDEN=1` writes it anew.
#[test]
fn the_reference_has_the_metrics_that_the_daemons_show() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "2")?;
        cluster.node_ready("a").await?;
        let mut page = METRICS_INTRODUCTION.to_owned();
        for (title, address) in [("Server", cluster.servers[0].metrics), ("Agent", cluster.agents[0].metrics)]
        {
            page += &format!("\n## {title}\n\n| metric | type | meaning |\n|---|---|---|\n");
            page.extend(metric_rows(&endpoints::get(address, "/metrics")?));
        }
        let path = programs::repository().join("docs/reference/metrics.md");
        if env::var_os("UPDATE_GOLDEN").is_some() {
            fs::write(&path, &page)?;
        }
        ensure!(
            fs::read_to_string(path)? == page,
            "metrics.md is stale: run this with UPDATE_GOLDEN=1\n{page}"
        );
        Ok(())
    });
}

fn metric_rows(shown: &str) -> BTreeSet<String> {
    let described = |prefix| shown.lines().filter_map(move |line| line.strip_prefix(prefix)?.split_once(' '));
    let rows = described("# HELP ").zip(described("# TYPE ")).map(|((name, help), (_, kind))| {
        let suffix = match kind {
            "counter" => "_total",
            "info" => "_info",
            _ => "",
        };
        format!("| `{name}{suffix}` | {kind} | {help} |\n")
    });
    rows.collect()
}

#[test]
fn the_doctor_follows_a_cluster_that_falls_apart() {
    with_cluster(3, async |cluster| {
        let leader = cluster.leader().await?;
        finds(cluster, leader, &["no node takes work", "servers 1, 2, 3: everybody", "3 of 3"]).await?;
        let first = (leader + 1) % 3;
        cluster.kill_server(first)?;
        finds(cluster, leader, &[&format!("`berth operator remove {}`", first + 1), "2 of 3"]).await?;
        cluster.kill_server((leader + 2) % 3)?;
        finds(cluster, leader, &["has no leader; no status came from servers", "no node takes work"]).await?;
        says(
            &cluster.berth(&["operator", "debug", "-", "--timeout", "2s"])?,
            0,
            &["no_leader", "berth_raft_current_term"],
        )?;
        cluster.kill_server(leader)?;
        says(&cluster.berth(&["operator", "doctor", "--timeout", "1s"])?, 7, &[])
    });
}

#[test]
fn a_bundle_has_no_value_that_people_have_given_to_the_cluster() {
    with_cluster(0, async |cluster| {
        let site = Guarded::start(cluster).await?;
        let _node = site.node("a").await?;
        let token = site.token(&["olivia", "--role", "operator"])?;
        let berth = |line: &str| site.with(&token, &line.split(' ').collect::<Vec<_>>());
        says(&berth("operator doctor")?, 0, &["note: the cluster has one server", "no problem"])?;

        fs::write(site.place.join("secret"), "hunter2-secret")?;
        fs::write(site.place.join("leaky.yaml"), LEAKY)?;
        says(&berth("secret set db --file secret")?, 0, &[])?;
        says(&berth("job run leaky.yaml --param password=hunter2-given --wait")?, 20, &[PLANTED])?;
        says(&berth("job pause leaky --note hunter2-note")?, 0, &[])?;
        until("a failed notice", READY_WITHIN, async || {
            says(&berth("operator doctor -o json")?, 11, &["notices_fail"]).map(Some)
        })
        .await?;

        says(&berth("operator debug bundle.json")?, 0, &[])?;
        says(&berth("operator debug bundle.json")?, 1, &["name a new file"])?;
        let text = fs::read_to_string(site.place.join("bundle.json"))?;
        ensure!(!text.contains(PLANTED) && !text.contains(&token[..20]), "{text}");
        ensure!(text.contains("berth_scheduler_failed_notices 1"), "{text}");
        let bundle: Value = serde_json::from_str(&text)?;
        for path in [
            "/runs/0/reason/word",
            "/jobs/0/pause/since_ms",
            "/nodes/0/attributes/kernel.version",
            "/failed_notices/0/tries",
        ] {
            ensure!(bundle.pointer(path).is_some(), "no {path} in {text}");
        }

        let tenant = site.token(&["default/eve", "--role", "admin"])?;
        says(&site.with(&tenant, &["operator", "debug", "-"])?, 5, &[])
    });
}

#[test]
fn a_bundle_quotes_nothing_of_a_broken_file_of_channels() {
    with_cluster(1, async |cluster| {
        says(&cluster.berth(&["tenant", "apply", "acme", "--notify", "ops"])?, 0, &[])?;
        for line in
            ["url = hunter2", "url = 'ftp://me:hunter2@a/hunter2'", "url = 'https://a'\nsecret = 'hunter2'"]
        {
            let file = tempfile::NamedTempFile::new_in(cluster.path())?;
            fs::write(&file, format!("[ops]\nkind = 'webhook'\n{line}\n"))?;
            file.persist(cluster.channels())?;
            let text = String::from_utf8(cluster.berth(&["operator", "debug", "-"])?.stdout)?;
            ensure!(text.contains("channel_unusable") && !text.contains(PLANTED), "{text}");
        }
        Ok(())
    });
}

/// Waits until the doctor says all this. It is told of one server only.
async fn finds(cluster: &Cluster, server: usize, parts: &[&str]) -> Result<()> {
    let address = cluster.servers[server].clients.to_string();
    let doctor = ["operator", "doctor", "--server", &address, "--timeout", "2s"];
    until("the findings", READY_WITHIN, async || says(&cluster.berth(&doctor)?, 11, parts).map(Some)).await
}
