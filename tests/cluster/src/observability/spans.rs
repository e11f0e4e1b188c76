//! Tracing spans: one run can be followed through the logs of server and agent by its ID.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::harness::cluster::{Cluster, READY_TIMEOUT, with_cluster};
use crate::harness::specs;
use crate::harness::waiting::until;

/// The filter that `docs/guides/monitoring.md` recommends.
const FILTER: &str = "info,berth=debug";
/// A marker for detecting leaks. Every value that must stay out of the logs contains it.
const PRIVATE: &str = "hunter2";
const JOB: &str = r#"
apiVersion: berth/v1
kind: Job
name: traced
tenant: default
params: { password: { default: hunter2-param } }
tasks:
  - name: work
    env: { PASSWORD: hunter2-env }
    resources: { cpu: 10m, memory: 16Mi }
    exec: { command: [sh, -c, "echo hunter2-argument"] }
"#;

/// The events that a successful run is expected to log, as (innermost span, message) pairs.
const SERVER_EVENTS: &[(&str, &str)] = &[
    ("api.request", "response sent"),
    ("raft.propose", "proposal applied"),
    ("raft.apply", "run created"),
    ("placement.pass", "node selected"),
    ("raft.apply", "attempt placed"),
    ("agent.session", "assignment sent"),
    ("raft.apply", "attempt finished"),
    ("raft.apply", "run finished"),
];
const AGENT_EVENTS: &[(&str, &str)] = &[
    ("agent.session", "assignment received"),
    ("attempt.run", "attempt accepted"),
    ("attempt.run", "attempt started"),
    ("attempt.run", "attempt finished"),
];

#[test]
fn json_logs_have_the_run_id_in_every_span() {
    with_cluster(1, async |cluster| {
        let run = run_job(cluster, &[("BERTH_LOG_FILTER", FILTER), ("BERTH_LOG_FORMAT", "json")]).await?;
        until("all events of the run", READY_TIMEOUT, async || {
            for (log, expected) in logs(cluster)?.iter().zip([SERVER_EVENTS, AGENT_EVENTS]) {
                let lines = json_lines_of(log, &run);
                let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
                let found: BTreeSet<_> = lines
                    .iter()
                    .map(|line| (text(&line["span"]["name"]), text(&line["fields"]["message"])))
                    .collect();
                for (span, message) in expected {
                    let event = ((*span).to_owned(), (*message).to_owned());
                    ensure!(found.contains(&event), "{event:?} is missing from {found:?}");
                }
            }
            Ok(Some(()))
        })
        .await?;

        let [server, agent] = logs(cluster)?;
        ensure!(!server.contains(PRIVATE) && !agent.contains(PRIVATE), "a value from the spec was logged");
        let server = json_lines_of(&server, &run);
        let agent = json_lines_of(&agent, &run);
        let request = first_span(&server, "api.request")?;
        let proposal = first_span(&server, "raft.propose")?;
        ensure!(request["method"] == "berth.v1.Jobs/Submit" && request["tenant"] == "default", "{request}");
        ensure!(request["key"].is_string() && request["key"] == proposal["key"], "{request} {proposal}");
        let apply = first_span(&server, "raft.apply")?;
        ensure!(apply["command"] == "Submit" && proposal["command"] == "Submit", "{proposal} {apply}");
        ensure!(apply["index"].is_u64() && apply["index"] == proposal["index"], "{proposal} {apply}");
        for log in [&server, &agent] {
            let session = first_span(log, "agent.session")?;
            ensure!(session["node"] == "a", "{session}");
        }
        let attempt = first_span(&agent, "attempt.run")?;
        ensure!(attempt["task"] == "work" && attempt["attempt.number"] == 1, "{attempt}");
        Ok(())
    });
}

#[test]
fn text_logs_have_the_run_id_in_every_span() {
    with_cluster(1, async |cluster| {
        let run = run_job(cluster, &[("BERTH_LOG_FILTER", FILTER)]).await?;
        until("all events of the run", READY_TIMEOUT, async || {
            for (log, expected) in logs(cluster)?.iter().zip([SERVER_EVENTS, AGENT_EVENTS]) {
                for (span, message) in expected {
                    let parts: [&str; 3] = [&run, &format!("{span}{{"), *message];
                    let found = log.lines().any(|line| parts.iter().all(|part| line.contains(part)));
                    ensure!(found, "no line has all of {parts:?}");
                }
            }
            Ok(Some(()))
        })
        .await
    });
}

#[test]
fn successful_run_logs_nothing_at_default_level() {
    with_cluster(1, async |cluster| {
        let run = run_job(cluster, &[]).await?;
        for log in logs(cluster)? {
            ensure!(!log.is_empty() && !log.contains(&run), "{log}");
        }
        Ok(())
    });
}

/// Restarts the server and adds an agent, both with these environment variables, then runs the job to
/// completion. Returns the run ID.
async fn run_job(cluster: &mut Cluster, env: &[(&'static str, &'static str)]) -> Result<String> {
    cluster.daemon_env = env.to_vec();
    cluster.stop_server(0).await?;
    cluster.start_server(0)?;
    cluster.add_agent("a", "2")?;
    cluster.wait_for_node("a").await?;
    let client = cluster.client()?;
    let submit = specs::submit(specs::parse("traced", JOB)?).start();
    let run = client.submit(submit).await?.run.context("no run was started")?;
    let result = client.wait(&run).await?;
    ensure!(result.succeeded(), "{:?}", result.reason);
    Ok(run)
}

/// The logs of the server and of the agent.
fn logs(cluster: &Cluster) -> Result<[String; 2]> {
    let server = cluster.servers[0].daemon.as_ref().context("the server is not running")?;
    let agent = cluster.agents[0].daemon.as_ref().context("the agent is not running")?;
    Ok([server.log()?, agent.log()?])
}

/// The JSON lines that mention the run. A line that is still being written is skipped.
fn json_lines_of(log: &str, run: &str) -> Vec<Value> {
    log.lines().filter(|line| line.contains(run)).filter_map(|line| serde_json::from_str(line).ok()).collect()
}

fn first_span<'a>(lines: &'a [Value], name: &str) -> Result<&'a Value> {
    let span = lines.iter().map(|line| &line["span"]).find(|span| span["name"] == name);
    span.with_context(|| format!("no event in the span {name}"))
}
