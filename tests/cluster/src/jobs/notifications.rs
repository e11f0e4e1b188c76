//! People are told when a job begins to fail, and see whether they were.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use berth_client::Submit;
use berth_types::job_spec::{Deadline, Notify};
use berth_types::time::Millis;
use serde_json::Value;

use crate::cli::command_line::says;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::specs;
use crate::harness::waiting::until;
use crate::harness::webhook_receiver::{Received, Receiver};

const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
const RUN_WITHIN: Duration = Duration::from_secs(30);
/// An election, and the first waits between two tries.
const TOLD_WITHIN: Duration = Duration::from_secs(45);

#[test]
fn a_failure_is_told_though_the_receiver_is_broken_at_first_and_the_leader_is_killed() {
    with_cluster(3, async |cluster| {
        let receiver = Receiver::start(500).await?;
        add_channel(cluster, &receiver)?;
        cluster.add_agent("a", "1")?;
        cluster.node_ready("a").await?;

        let mut spec = specs::shell("nightly", 1, "100m", "echo begins; echo no space left >&2; exit 3")?;
        spec.notify = Some(vec![Notify::always("ops")]);
        let client = cluster.client()?;
        let run = client.submit(Submit::spec(spec).start()).await?.run.context("it was started")?;
        let first =
            until("a first try", RUN_WITHIN, async || Ok(receiver.received().first().cloned())).await?;

        let leader = cluster.leader().await?;
        cluster.kill_server(leader)?;
        let before = receiver.received().len();
        receiver.answer(204);
        let last =
            until("the message", TOLD_WITHIN, async || Ok(receiver.received().get(before).cloned())).await?;

        ensure!(first.id() == last.id() && !last.id().is_empty(), "{first:?} {last:?}");
        for message in [&first, &last] {
            message.verify(SECRET)?;
            says_what_happened(message, &run)?;
        }
        Ok(())
    });
}

#[test]
fn a_channel_can_be_tried_and_a_message_sent_again_before_its_next_try() {
    with_cluster(1, async |cluster| {
        let receiver = Receiver::start(204).await?;
        says(&cluster.berth(&["operator", "status"])?, 0, &["alarm", "cannot read", "channels.toml"])?;
        add_channel(cluster, &receiver)?;
        let status = cluster.berth(&["operator", "status"])?;
        says(&status, 0, &[])?;
        ensure!(!String::from_utf8_lossy(&status.stdout).contains("channels.toml"), "it is there now");
        says(&cluster.berth(&["notify", "test", "ops"])?, 0, &["delivered"])?;
        let test: Value = serde_json::from_slice(&receiver.received()[0].body)?;
        ensure!(test["type"] == "berth.test" && test["subject"] == "ops", "{test}");
        says(&cluster.berth(&["notify", "test", "nobody"])?, 1, &["not delivered: ", "no channel `nobody`"])?;

        receiver.answer(500);
        cluster.add_agent("a", "1")?;
        cluster.node_ready("a").await?;
        let mut spec = specs::shell("nightly", 1, "100m", "exit 3")?;
        spec.notify = Some(vec![Notify::always("ops")]);
        cluster.client()?.submit(Submit::spec(spec).start()).await?;
        let failed = ["notify", "deliveries", "--failed", "--job", "nightly", "-o", "json"];
        // After three failures, the next try is 20 s away.
        until("three tries", TOLD_WITHIN, async || {
            let deliveries: Value = serde_json::from_slice(&cluster.berth(&failed)?.stdout)?;
            Ok((deliveries["deliveries"][0]["tries"] == 3).then_some(()))
        })
        .await?;
        receiver.answer(204);
        let before = receiver.received().len();
        says(&cluster.berth(&["notify", "retry", "--all"])?, 0, &["2 messages are sent again"])?;
        until("the message", Duration::from_secs(10), async || Ok(receiver.received().get(before).cloned()))
            .await?;
        until("its delivery", RUN_WITHIN, async || {
            let output = cluster.berth(&["notify", "deliveries", "--job", "nightly"])?;
            says(&output, 0, &["default/nightly", "failed", "delivered"]).map(Some)
        })
        .await
    });
}

#[test]
fn a_run_that_is_not_over_at_its_deadline_is_told_and_cancelled() {
    with_cluster(1, async |cluster| {
        let receiver = Receiver::start(204).await?;
        add_channel(cluster, &receiver)?;
        cluster.add_agent("a", "1")?;
        cluster.node_ready("a").await?;
        let mut spec = specs::shell("nightly", 1, "100m", "sleep 60")?;
        spec.notify = Some(vec![Notify::always("ops")]);
        spec.deadline = Some(Deadline { after: Millis::from_secs(2), cancel: true });
        let client = cluster.client()?;
        let run = client.submit(Submit::spec(spec).start()).await?.run.context("it was started")?;
        let told =
            until("the message", RUN_WITHIN, async || Ok(receiver.received().first().cloned())).await?;
        let event: Value = serde_json::from_slice(&told.body)?;
        ensure!(event["type"] == "berth.job.late" && event["data"]["run"] == run, "{event}");
        let reason = client.wait(&run).await?.reason.to_string();
        ensure!(reason == "cancelled(by its deadline)", "{reason}");
        Ok(())
    });
}

/// Lets the channel `ops` lead to this receiver.
fn add_channel(cluster: &Cluster, receiver: &Receiver) -> Result<()> {
    let (file, url) = (cluster.channels(), receiver.url());
    let text = format!("[ops]\nkind = \"webhook\"\nurl = \"{url}\"\nsecret = \"{SECRET}\"\nprivate = true\n");
    fs::write(&file, text)?;
    Ok(fs::set_permissions(&file, Permissions::from_mode(0o600))?)
}

fn says_what_happened(message: &Received, run: &str) -> Result<()> {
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
