//! Notifications about failed and late runs, and their delivery status.
//!
//! `Receiver::start(status)` starts a webhook endpoint that records each request and answers with that HTTP
//! status.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node. `specs::shell` builds a
//! job from its name, number of tasks, CPU per task and script.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_types::fixtures::every;
use berth_types::job_spec::{Deadline, Notify, Overlap};
use berth_types::time::Millis;
use serde_json::Value;

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::until;
use crate::harness::webhook_receiver::{Received, Receiver};
use crate::harness::{exit, specs};

const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
const RUN_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a delivery. Long enough for an election and the first few retries.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(45);

#[test]
fn failure_notification_survives_receiver_errors_and_leader_kill() {
    with_cluster(3, async |cluster| {
        let receiver = Receiver::start(500).await?;
        add_channel(&cluster.channels(), &receiver)?;
        cluster.add_agent("a", "1")?;
        cluster.wait_for_node("a").await?;

        let mut spec = specs::shell("nightly", 1, "100m", "echo begins; echo no space left >&2; exit 3")?;
        spec.notify = Some(vec![Notify::always("ops")]);
        let client = cluster.client()?;
        let run = client.submit(specs::submit(spec).start()).await?.run.context("no run was started")?;
        let first = until("the first delivery attempt", RUN_TIMEOUT, async || {
            Ok(receiver.received().first().cloned())
        })
        .await?;

        // The first delivery got a 500. The next leader must retry it under the same ID, by which receivers
        // recognize duplicates.
        let leader = cluster.leader().await?;
        cluster.kill_server(leader)?;
        let before = receiver.received().len();
        receiver.set_status(204);
        let last = until("the notification", DELIVERY_TIMEOUT, async || {
            Ok(receiver.received().get(before).cloned())
        })
        .await?;

        ensure!(first.id() == last.id() && !last.id().is_empty(), "{first:?} {last:?}");
        for message in [&first, &last] {
            message.verify(SECRET)?;
            check_failure_event(message, &run)?;
        }
        Ok(())
    });
}

#[test]
fn tests_channel_and_resends_before_next_retry() {
    with_cluster(1, async |cluster| {
        let receiver = Receiver::start(204).await?;

        // A missing channels file raises an alarm, which clears once the file exists.
        check_output(
            &cluster.berth(&["operator", "status"])?,
            exit::OK,
            &["alarm", "cannot read", "channels.toml"],
        )?;
        add_channel(&cluster.channels(), &receiver)?;
        let status = cluster.berth(&["operator", "status"])?;
        check_output(&status, exit::OK, &[])?;
        ensure!(
            !String::from_utf8_lossy(&status.stdout).contains("channels.toml"),
            "the alarm was not cleared"
        );

        // A test message reaches a channel that exists, and fails for one that does not.
        check_output(&cluster.berth(&["notify", "test", "ops"])?, exit::OK, &["delivered"])?;
        let test: Value = serde_json::from_slice(&receiver.received()[0].body)?;
        ensure!(test["type"] == "berth.test" && test["subject"] == "ops", "{test}");
        check_output(
            &cluster.berth(&["notify", "test", "nobody"])?,
            exit::ERROR,
            &["not delivered: ", "no channel `nobody`"],
        )?;

        // Now the receiver rejects the notification about a failed run.
        receiver.set_status(500);
        cluster.add_agent("a", "1")?;
        cluster.wait_for_node("a").await?;
        let mut spec = specs::shell("nightly", 1, "100m", "exit 3")?;
        spec.notify = Some(vec![Notify::always("ops")]);
        cluster.client()?.submit(specs::submit(spec).start()).await?;
        let failed = ["notify", "deliveries", "--failed", "--job", "nightly", "-o", "json"];
        // After three failures, the next retry is 20 s away.
        until("three delivery attempts", DELIVERY_TIMEOUT, async || {
            let deliveries: Value = serde_json::from_slice(&cluster.berth(&failed)?.stdout)?;
            Ok((deliveries["deliveries"][0]["attempts"] == 3).then_some(()))
        })
        .await?;

        // A manual retry delivers within 10 s, well before the automatic one. The second notification that it
        // resends is the failed test message to `nobody`.
        receiver.set_status(204);
        let before = receiver.received().len();
        check_output(
            &cluster.berth(&["notify", "retry", "--all"])?,
            exit::OK,
            &["resending 2 notifications"],
        )?;
        until("the notification", Duration::from_secs(10), async || {
            Ok(receiver.received().get(before).cloned())
        })
        .await?;
        until("the delivery to be recorded", RUN_TIMEOUT, async || {
            let output = cluster.berth(&["notify", "deliveries", "--job", "nightly"])?;
            check_output(&output, exit::OK, &["default/nightly", "failed", "delivered"]).map(Some)
        })
        .await
    });
}

#[test]
fn late_run_triggers_notification_and_is_cancelled() {
    with_cluster(1, async |cluster| {
        let receiver = Receiver::start(204).await?;
        add_channel(&cluster.channels(), &receiver)?;
        cluster.add_agent("a", "1")?;
        cluster.wait_for_node("a").await?;

        let mut spec = specs::shell("nightly", 1, "100m", "sleep 60")?;
        spec.notify = Some(vec![Notify::always("ops")]);
        spec.deadline = Some(Deadline { after: Millis::from_secs(8), cancel: true });
        let client = cluster.client()?;
        let run = client.submit(specs::submit(spec).start()).await?.run.context("no run was started")?;

        let notification =
            until("the notification", RUN_TIMEOUT, async || Ok(receiver.received().first().cloned())).await?;
        let event: Value = serde_json::from_slice(&notification.body)?;
        ensure!(event["type"] == "berth.job.late" && event["data"]["run"] == run, "{event}");

        let reason = specs::end_reason(&client.wait(&run).await?)?.to_string();
        ensure!(reason == "cancelled(by its deadline)", "{reason}");
        Ok(())
    });
}

#[test]
fn stalled_job_is_reported_everywhere() {
    with_cluster(1, async |cluster| {
        let receiver = Receiver::start(200).await?;
        add_channel(&cluster.channels(), &receiver)?;

        // The cluster has no node, so the first run never finishes.
        let mut spec = specs::shell("stuck", 1, "100m", "true")?;
        spec.schedule = Some(every(Millis::from_secs(1), Overlap::Skip));
        spec.notify = Some(vec![Notify::always("ops")]);
        let client = cluster.client()?;
        client.submit(specs::submit(spec)).await?;

        let message =
            until("the notification", DELIVERY_TIMEOUT, async || Ok(receiver.received().first().cloned()))
                .await?;
        let event: Value = serde_json::from_slice(&message.body)?;
        ensure!(event["type"] == "berth.job.late", "{event}");
        let cancel =
            format!("berth run cancel {}", event["data"]["run"].as_str().context("no run is named")?);

        check_output(&cluster.berth(&["job", "list"])?, exit::OK, &["stalled"])?;
        check_output(
            &cluster.berth(&["why", "stuck"])?,
            exit::OK,
            &["the job is stalled", cancel.as_str(), "`\nrun "],
        )?;
        check_output(
            &cluster.berth(&["operator", "doctor"])?,
            exit::UNHEALTHY,
            &["stalled: job default/stuck"],
        )?;
        ensure!(client.metrics().await?.contains("berth_scheduler_stalled_jobs 1"));

        // The next run will be stuck too, but that is a new report.
        check_output(&cluster.berth(&["job", "dismiss", "stuck"])?, exit::OK, &["dismissed 1 date"])?;
        let message =
            until("the resolution", DELIVERY_TIMEOUT, async || Ok(receiver.received().get(1).cloned()))
                .await?;
        let event: Value = serde_json::from_slice(&message.body)?;
        ensure!(event["type"] == "berth.job.resolved", "{event}");
        Ok(())
    });
}

#[test]
fn applying_a_job_or_a_tenant_says_what_it_will_strand() {
    with_cluster(1, async |cluster| {
        let directory = cluster.directory("jobs")?;

        // The invoice is for a day that is half a month away, so its period has long begun.
        let day = (jiff::Timestamp::now().to_zoned_datetime(jiff::tz::TimeZone::UTC).day() + 13) % 28 + 1;
        let invoice = format!("schedule: {{ cron: '0 0 {day} * *' }}\nafter: [ingest]");
        let jobs = [("ingest", "schedule: { cron: '0 */6 * * *' }"), ("invoice", invoice.as_str())];
        for (name, triggers) in jobs {
            let task = "{ name: t, exec: { command: ['true'] }, resources: { cpu: 2, memory: 16Mi } }";
            let spec = format!("apiVersion: berth/v1\nkind: Job\nname: {name}\n{triggers}\ntasks: [{task}]");
            fs::write(directory.join(format!("{name}.yaml")), spec)?;
        }

        let applied = cluster.berth(&["job", "apply", &directory.to_string_lossy()])?;
        check_output(
            &applied,
            exit::OK,
            &["default/invoice will wait", "berth job backfill default/ingest"],
        )?;

        let limited = cluster.berth(&["tenant", "apply", "default", "--limit", "cpu=1"])?;
        check_output(&limited, exit::OK, &["default/invoice can never start", "--limit cpu=2"])
    });
}

#[test]
fn tenant_channel_triggers_and_resolves_a_pagerduty_alert() {
    with_cluster(0, async |cluster| {
        let receiver = Receiver::start(202).await?;
        let secure = SecureServer::start(cluster).await?;
        let _node = secure.node("a").await?;
        let channel =
            format!("kind = 'pagerduty'\nrouting_key = 'key'\nurl = '{}'\nprivate = true", receiver.url());
        fs::write(secure.dir.join("pager.toml"), channel)?;
        check_output(&secure.local(&["channel", "set", "pager", "--file", "pager.toml"])?, exit::OK, &[])?;
        check_output(&secure.local(&["channel", "list"])?, exit::OK, &["pager"])?;

        // A failed run triggers an alert, and the next success resolves it under the same `dedup_key`.
        for (command, code) in [("false", exit::RUN_FAILED), ("true", exit::OK)] {
            let task =
                format!("{{ name: a, exec: {{ command: ['{command}'] }}, resources: {{ memory: 16Mi }} }}");
            let spec = format!("apiVersion: berth/v1\nkind: Job\nname: j\nnotify: pager\ntasks: [{task}]");
            fs::write(secure.dir.join("j.yaml"), spec)?;
            check_output(&secure.local(&["job", "run", "j.yaml", "--wait"])?, code, &[])?;
        }

        until("both events", DELIVERY_TIMEOUT, async || Ok(receiver.received().get(1).map(drop))).await?;
        let event = |index: usize| serde_json::from_slice::<Value>(&receiver.received()[index].body);
        let trigger = event(0)?;
        let resolve = event(1)?;

        ensure!(trigger["event_action"] == "trigger" && trigger["routing_key"] == "key", "{trigger}");
        ensure!(trigger["payload"]["source"] == "default/j" && trigger["dedup_key"].is_string(), "{trigger}");
        ensure!(
            resolve["event_action"] == "resolve" && resolve["dedup_key"] == trigger["dedup_key"],
            "{resolve}"
        );

        // The channel cannot be deleted while in use, and only its own tenant can send to it.
        ensure!(!secure.local(&["channel", "delete", "pager"])?.status.success(), "a job uses the channel");
        check_output(&secure.local(&["tenant", "apply", "other"])?, exit::OK, &[])?;
        check_output(
            &secure.local(&["notify", "test", "pager", "--tenant", "other"])?,
            exit::ERROR,
            &["not delivered"],
        )?;
        check_output(&secure.local(&["notify", "test", "pager"])?, exit::OK, &[])
    });
}

/// Configures the notification channel `ops` to deliver to this receiver.
pub(crate) fn add_channel(file: &Path, receiver: &Receiver) -> Result<()> {
    let url = receiver.url();
    let text = format!("[ops]\nkind = \"webhook\"\nurl = \"{url}\"\nsecret = \"{SECRET}\"\nprivate = true\n");
    fs::write(file, text)?;
    Ok(fs::set_permissions(file, Permissions::from_mode(0o600))?)
}

fn check_failure_event(message: &Received, run: &str) -> Result<()> {
    let event: Value = serde_json::from_slice(&message.body)?;
    ensure!(event["specversion"] == "1.0" && event["id"] == message.id(), "{event}");
    ensure!(event["type"] == "berth.job.failed" && event["subject"] == "default/nightly", "{event}");
    let data = &event["data"];
    ensure!(data["run"] == run && data["reason"] == "failed(exit code 3)", "{data}");
    ensure!(data["failure"]["stdout"][0] == "begins", "{data}");
    ensure!(data["failure"]["stderr"][0] == "no space left", "{data}");
    ensure!(data["commands"].to_string().contains(&format!("berth run retry {run}")), "{data}");
    Ok(())
}
