//! Alerts, the dashboard, `operator doctor` and debug bundles.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node.

use std::collections::BTreeSet;
use std::{env, fs};

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, READY_TIMEOUT, with_cluster};
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::until;
use crate::harness::{exit, programs};
use crate::observability::endpoints;

const METRICS_INTRODUCTION: &str = "# Metrics

Metrics exported by servers and agents, generated from their `/metrics` output. See [Monitoring](../guides/monitoring.md) for addresses, alerts and a dashboard.
";

/// A marker for detecting leaks. Every value that must stay private contains it.
const CANARY: &str = "hunter2";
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
    env: { PLAIN: hunter2-env, HIDDEN: '${secrets.db}' }
    files: { config: hunter2-file }
    resources: { cpu: 10m, memory: 16Mi }
    exec: { command: [sh, -c, "env; echo hunter2-argument >&2; exit 3"] }
  - name: missing
    resources: { cpu: 10m, memory: 16Mi }
    exec: { command: [/hunter2-program] }
"#;

#[test]
fn alerts_dashboard_and_runbooks_use_only_exported_metrics() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "2")?;
        cluster.wait_for_node("a").await?;
        endpoints::wait_for_metrics(
            cluster.servers[0].metrics,
            "berth_scheduler_allocatable_cpu_millicores 2000",
        )
        .await?;

        let shown = endpoints::get(cluster.servers[0].metrics, "/metrics")?
            + &endpoints::get(cluster.agents[0].metrics, "/metrics")?;
        let exported: BTreeSet<&str> =
            shown.lines().filter_map(|line| line.split([' ', '{']).next()).collect();

        let mut checked = 0;
        for dir in ["packaging/monitoring", "docs/alerts"] {
            for entry in fs::read_dir(programs::repository().join(dir))? {
                let path = entry?.path();
                let text = fs::read_to_string(&path)?;
                let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
                for name in words.filter(|word| word.starts_with("berth_")) {
                    ensure!(
                        exported.contains(name),
                        "{} refers to {name}, which is not exported",
                        path.display()
                    );
                    checked += 1;
                }
            }
        }

        // Guards against a scan that passes because it finds nothing.
        ensure!(checked > 50, "only {checked} names were found");
        Ok(())
    });
}

/// Checks that the metrics reference page is up to date. Set `UPDATE_GOLDEN=1` to regenerate it.
#[test]
fn metrics_reference_is_up_to_date() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "2")?;
        cluster.wait_for_node("a").await?;
        let mut page = METRICS_INTRODUCTION.to_owned();
        for (title, address) in [("Server", cluster.servers[0].metrics), ("Agent", cluster.agents[0].metrics)]
        {
            page += &format!("\n## {title}\n\n| Metric | Type | Description |\n|---|---|---|\n");
            page.extend(metric_rows(&endpoints::get(address, "/metrics")?));
        }
        let path = programs::repository().join("docs/reference/metrics.md");
        if env::var_os("UPDATE_GOLDEN").is_some() {
            fs::write(&path, &page)?;
        }
        ensure!(
            fs::read_to_string(path)? == page,
            "metrics.md is out of date; rerun with UPDATE_GOLDEN=1\n{page}"
        );
        Ok(())
    });
}

/// Returns a Markdown row per metric. `# HELP` and `# TYPE` lines omit the suffix that the samples have.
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
fn doctor_reports_each_stage_of_cluster_failure() {
    with_cluster(3, async |cluster| {
        let leader = cluster.leader().await?;
        wait_for_findings(cluster, leader, &["no schedulable nodes", "servers 1, 2, 3: anyone", "3 of 3"])
            .await?;

        // Lose a follower, then the quorum, then the last server. A server's ID is its index plus one.
        let first = (leader + 1) % 3;
        cluster.kill_server(first)?;
        wait_for_findings(cluster, leader, &[&format!("`berth operator remove {}`", first + 1), "2 of 3"])
            .await?;
        cluster.kill_server((leader + 2) % 3)?;
        wait_for_findings(
            cluster,
            leader,
            &["has no leader; no response from servers", "no schedulable nodes"],
        )
        .await?;
        check_output(
            &cluster.berth(&["operator", "debug", "-", "--request-timeout", "2s"])?,
            exit::OK,
            &["no_leader", "berth_raft_current_term"],
        )?;
        cluster.kill_server(leader)?;
        check_output(
            &cluster.berth(&["operator", "doctor", "--request-timeout", "1s"])?,
            exit::UNAVAILABLE,
            &[],
        )
    });
}

#[test]
fn doctor_reports_an_agent_with_an_unusable_proxy() {
    with_cluster(1, async |cluster| {
        let agent = cluster.define_agent("a", "1");
        agent.env.push(("https_proxy", "socks5://127.0.0.1:1".to_owned()));
        cluster.start_agent(0)?;
        wait_for_findings(cluster, 0, &["node a cannot fetch images", "invalid proxy for https URLs"]).await
    });
}

#[test]
fn debug_bundle_contains_no_user_supplied_values() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let _node = secure.node("a").await?;
        let token = secure.token(&["olivia", "--role", "operator"])?;
        let berth = |line: &str| secure.with_token(&token, &line.split(' ').collect::<Vec<_>>());
        check_output(
            &berth("operator doctor")?,
            exit::OK,
            &["note: the cluster has only one server", "no problems"],
        )?;

        // Put the canary into a secret, a spec, a parameter, a task's output and a note. The notification
        // fails, because the channel `ops` does not exist.
        fs::write(secure.dir.join("secret"), "hunter2-secret")?;
        fs::write(secure.dir.join("leaky.yaml"), LEAKY)?;
        check_output(&berth("secret set db --file secret")?, exit::OK, &[])?;
        check_output(
            &berth("job run leaky.yaml --param password=hunter2-given --wait")?,
            exit::RUN_FAILED,
            &[CANARY],
        )?;
        check_output(&berth("job pause leaky --note hunter2-note")?, exit::OK, &[])?;
        until("a failed notification", READY_TIMEOUT, async || {
            check_output(&berth("operator doctor -o json")?, exit::UNHEALTHY, &["notifications_failing"])
                .map(Some)
        })
        .await?;

        // The second call refuses to overwrite the file.
        check_output(&berth("operator debug bundle.json")?, exit::OK, &[])?;
        check_output(&berth("operator debug bundle.json")?, exit::ERROR, &["does not exist yet"])?;
        let text = fs::read_to_string(secure.dir.join("bundle.json"))?;
        ensure!(!text.contains(CANARY) && !text.contains(&token[..20]), "{text}");
        ensure!(text.contains("berth_scheduler_failed_notifications 1"), "{text}");

        // The bundle must still describe the objects whose values it omits.
        let bundle: Value = serde_json::from_str(&text)?;
        for path in [
            "/runs/0/reason/kind",
            "/jobs/0/pause/since_ms",
            "/nodes/0/attributes/kernel.version",
            "/failed_notifications/0/attempts",
        ] {
            ensure!(bundle.pointer(path).is_some(), "no {path} in {text}");
        }

        // A tenant's admin cannot create a bundle.
        let tenant = secure.token(&["default/eve", "--role", "admin"])?;
        check_output(&secure.with_token(&tenant, &["operator", "debug", "-"])?, exit::AUTH, &[])
    });
}

#[test]
fn debug_bundle_does_not_quote_invalid_channels_file() {
    with_cluster(1, async |cluster| {
        check_output(&cluster.berth(&["tenant", "apply", "acme", "--notify", "ops"])?, exit::OK, &[])?;
        for line in
            ["url = hunter2", "url = 'ftp://me:hunter2@a/hunter2'", "url = 'https://a'\nsecret = 'hunter2'"]
        {
            let file = tempfile::NamedTempFile::new_in(cluster.path())?;
            fs::write(&file, format!("[ops]\nkind = 'webhook'\n{line}\n"))?;
            file.persist(cluster.channels())?;
            let text = String::from_utf8(cluster.berth(&["operator", "debug", "-"])?.stdout)?;
            ensure!(text.contains("channel_unusable") && !text.contains(CANARY), "{text}");
        }
        Ok(())
    });
}

/// Waits until `berth operator doctor`, given only one server's address, reports all of `parts`.
async fn wait_for_findings(cluster: &Cluster, server: usize, parts: &[&str]) -> Result<()> {
    let address = cluster.servers[server].clients.to_string();
    let doctor = ["operator", "doctor", "--server", &address, "--request-timeout", "2s"];
    until("the findings", READY_TIMEOUT, async || {
        check_output(&cluster.berth(&doctor)?, exit::UNHEALTHY, parts).map(Some)
    })
    .await
}
