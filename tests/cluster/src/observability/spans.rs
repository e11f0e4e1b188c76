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
    ("attempt.run", "attempt passed to its executor"),
    ("attempt.run", "attempt started"),
    ("attempt.run", "attempt finished"),
    ("attempt.run", "report sent"),
];

/// A job whose only task fails twice.
const FAILING_JOB: &str = r#"
apiVersion: berth/v1
kind: Job
name: failing
tenant: default
tasks:
  - name: work
    resources: { cpu: 10m, memory: 16Mi }
    retry: { max_attempts: 2, backoff: { initial: 1s, factor: 2, max: 10s } }
    exec: { command: [sh, -c, "echo hunter2-output >&2; exit 1"] }
"#;

/// The server's decisions about [`FAILING_JOB`], in order, if it is submitted before there is a node.
const SERVER_DECISIONS: &[&str] = &[
    "run created",
    "run admitted",
    "step opened",
    "task waiting",
    "node selected",
    "attempt placed",
    "assignment sent",
    "report received",
    "retry scheduled",
    "task queued",
    "node selected",
    "attempt placed",
    "assignment sent",
    "report received",
    "task finished",
    "step finished",
    "run finished",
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
fn run_id_selects_each_decision_from_text_logs() {
    with_cluster(1, async |cluster| {
        restart_server(cluster, &[("BERTH_LOG_FILTER", FILTER)]).await?;
        let client = cluster.client()?;
        let submit = specs::submit(specs::parse("failing", FAILING_JOB)?).start();
        let run = client.submit(submit).await?.run.context("no run was started")?;

        until("the reason why the task waits", READY_TIMEOUT, async || {
            let server = cluster.servers[0].daemon.as_ref().context("the server is not running")?;
            ensure_in_order(&server.log()?, &run, &[r#"reason="placement""#])?;
            Ok(Some(()))
        })
        .await?;

        cluster.add_agent("a", "2")?;
        cluster.wait_for_node("a").await?;
        ensure!(!client.wait(&run).await?.succeeded(), "the run should have failed");

        let one_attempt: Vec<&str> = AGENT_EVENTS.iter().map(|(_, message)| *message).collect();
        let both_attempts = one_attempt.repeat(2);
        until("all events of the run", READY_TIMEOUT, async || {
            let [server, agent] = logs(cluster)?;
            ensure_in_order(&server, &run, SERVER_DECISIONS)?;
            ensure_in_order(&server, &run, &["logical_date=", r#"result="failed" exit_code=1"#])?;
            ensure_in_order(&server, &run, &[&format!("run={run} reason=\"failed\"")])?;
            ensure_in_order(&agent, &run, &both_attempts)?;
            Ok(Some(()))
        })
        .await?;

        for log in logs(cluster)? {
            ensure!(!log.contains(PRIVATE), "the task's command or output was logged");
        }
        Ok(())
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
    restart_server(cluster, env).await?;
    cluster.add_agent("a", "2")?;
    cluster.wait_for_node("a").await?;
    let client = cluster.client()?;
    let submit = specs::submit(specs::parse("traced", JOB)?).start();
    let run = client.submit(submit).await?.run.context("no run was started")?;
    let result = client.wait(&run).await?;
    ensure!(result.succeeded(), "{:?}", result.reason);
    Ok(run)
}

/// Restarts the server with these environment variables, which also apply to agents that are added later.
async fn restart_server(cluster: &mut Cluster, env: &[(&'static str, &'static str)]) -> Result<()> {
    cluster.daemon_env = env.to_vec();
    cluster.stop_server(0).await?;
    cluster.start_server(0)?;
    cluster.leader().await?;
    Ok(())
}

/// Checks that the lines that mention the run contain these texts, in this order.
fn ensure_in_order(log: &str, run: &str, expected: &[&str]) -> Result<()> {
    let lines: Vec<&str> = log.lines().filter(|line| line.contains(run)).collect();

    let mut remaining = lines.iter();
    for &text in expected {
        let is_found = remaining.any(|line| line.contains(text));
        ensure!(is_found, "`{text}` is missing or out of order in:\n{}", lines.join("\n"));
    }
    Ok(())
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
