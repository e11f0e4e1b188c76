//! A job's own email recipients, `notify` tasks and shared channels, against a real SMTP server.

use std::fs;
use std::process::Output;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::mail_server::MailServer;
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::eventually;
use crate::harness::{exit, tenants};

/// Sets the channel `mail`, which has no recipients of its own and allows those of `example.org`.
fn set_channel(secure: &SecureServer, mail: &MailServer, options: &[&str]) -> Result<()> {
    let channel = format!(
        "kind = 'email'\nsmtp = 'smtp://{}'\nfrom = 'berth@example.org'\nprivate = true",
        mail.address
    );
    fs::write(secure.dir.join("mail.toml"), channel)?;
    let set = ["channel", "set", "mail", "--file", "mail.toml", "--domains", "example.org"];
    check_output(&secure.local(&[&set, options].concat())?, exit::OK, &[])
}

/// Writes the job `report` to `report.yaml`.
fn write_job(secure: &SecureServer, fields: &str) -> Result<()> {
    let spec = format!("apiVersion: berth/v1\nkind: Job\nname: report\n{fields}");
    Ok(fs::write(secure.dir.join("report.yaml"), spec)?)
}

/// Returns the fields of a job whose only task sends a message to `to`.
fn message_to(to: &str) -> String {
    format!("tasks: [{{ name: tell, notify: {{ channel: mail, to: ['{to}'], text: hello }} }}]")
}

fn deliveries(secure: &SecureServer) -> Result<Value> {
    let output = secure.local(&["notify", "deliveries", "-o", "json"])?;
    Ok(serde_json::from_slice::<Value>(&output.stdout)?["deliveries"].take())
}

fn check_refused(output: &Output, cause: &str) -> Result<()> {
    let text = [&*output.stdout, &*output.stderr].map(String::from_utf8_lossy).concat();
    ensure!(!output.status.success() && text.contains(cause), "`{cause}` is not the error:\n{text}");
    Ok(())
}

#[test]
fn task_mails_an_earlier_output_and_job_alerts_its_own_recipients() {
    const JOB: &str = r#"
notify: [{ channel: mail, on: [succeeded], to: ["${vars.oncall}"] }]
tasks:
  - name: count
    exec: { command: [sh, -c, 'echo "rows=42 <é>" > $BERTH_OUTPUT'] }
    resources: { memory: 16Mi }
  - name: tell
    after: [count]
    notify:
      channel: mail
      to: [ann@example.org]
      subject: "Sales\nBcc: eve@other.example"
      text: "Rows:\n.\n${tasks.count.outputs.rows}"
"#;
    with_cluster(0, async |cluster| {
        let Some(mut mail) = MailServer::new(cluster)? else { return Ok(()) };
        mail.start().await?;
        let secure = SecureServer::start(cluster).await?;
        let _node = secure.node("a").await?;
        set_channel(&secure, &mail, &[])?;
        let oncall = ["variable", "set", "oncall", "bob@example.org, Cy <cy@example.org>"];
        check_output(&secure.local(&oncall)?, exit::OK, &[])?;

        write_job(&secure, JOB)?;
        check_output(&secure.local(&["job", "run", "report.yaml", "--wait"])?, exit::OK, &[])?;

        let message = mail.wait_for(0).await?;
        ensure!(message["to"] == json!(["ann@example.org"]), "{message}");
        ensure!(message["subject"] == "Sales Bcc: eve@other.example", "{message}");
        ensure!(
            message["text"] == "Rows:\n.\n42 <é>" && !message["headers"].to_string().contains("Bcc"),
            "{message}"
        );

        let alert = mail.wait_for(1).await?;
        ensure!(alert["to"] == json!(["bob@example.org", "cy@example.org"]), "{alert}");
        ensure!(alert["subject"] == "default/report has succeeded", "{alert}");
        check_output(
            &secure.local(&["notify", "deliveries"])?,
            exit::OK,
            &["mail to ann@example.org", "message"],
        )
    });
}

#[test]
fn refuses_recipients_at_apply_or_else_at_delivery() {
    with_cluster(0, async |cluster| {
        let Some(mut mail) = MailServer::new(cluster)? else { return Ok(()) };
        mail.start().await?;
        let secure = SecureServer::start(cluster).await?;
        let apply = |fields: &str| {
            write_job(&secure, fields)?;
            secure.local(&["job", "apply", "report.yaml"])
        };

        let missing = "tenant `default` has no channel `mail`";
        let pause = "tasks: [{ name: pause, delay: 1s }]";
        check_refused(&apply(&message_to("ann@example.org"))?, missing)?;
        check_output(
            &apply(&format!("notify: mail\n{pause}"))?,
            exit::OK,
            &[missing, "berth channel set mail"],
        )?;

        set_channel(&secure, &mail, &[])?;
        let outside = "`eve@other.example` is outside its domains (example.org)";
        check_refused(&apply(&message_to("eve@other.example"))?, outside)?;
        check_refused(
            &apply(&format!("notify: [{{ channel: mail, to: [eve@other.example] }}]\n{pause}"))?,
            outside,
        )?;
        check_refused(&apply(&format!("notify: mail\n{pause}"))?, "it has no recipients of its own")?;
        check_refused(
            &secure.local(&["tenant", "apply", "default", "--notify", "mail"])?,
            "it has no recipients",
        )?;

        // A variable can change after the job has been applied.
        let set_variable =
            |value| check_output(&secure.local(&["variable", "set", "who", value])?, exit::OK, &[]);
        set_variable("ann@example.org")?;
        check_output(&apply(&message_to("${vars.who}"))?, exit::OK, &[])?;
        for (value, cause) in [("eve@other.example", outside), ("gone@example.org", "unknown on relay-7")] {
            set_variable(value)?;
            check_output(&secure.local(&["job", "run", "report", "--wait"])?, exit::RUN_FAILED, &[])?;
            let latest = deliveries(&secure)?[0].take();
            ensure!(
                latest["state"] == "abandoned" && latest["error"].to_string().contains(cause),
                "{latest}"
            );
        }

        ensure!(mail.received()?.is_empty(), "a refused email was sent");
        Ok(())
    });
}

#[test]
fn outage_delays_a_message_that_needs_no_node() {
    with_cluster(0, async |cluster| {
        let Some(mut mail) = MailServer::new(cluster)? else { return Ok(()) };
        let secure = SecureServer::start(cluster).await?;
        set_channel(&secure, &mail, &[])?;
        write_job(&secure, &message_to("ann@example.org"))?;
        check_output(&secure.local(&["job", "apply", "report.yaml"])?, exit::OK, &[])?;
        check_output(&secure.local(&["job", "run", "report"])?, exit::OK, &[])?;

        eventually("a failed attempt", || Ok(deliveries(&secure)?[0]["error"].is_string())).await?;
        let waiting = deliveries(&secure)?[0].take();
        ensure!(waiting["state"] == "waiting" && waiting["task"] == "tell", "{waiting}");

        mail.start().await?;
        let message = mail.wait_for(0).await?;
        ensure!(
            message["subject"] == "default/report: message from task tell" && message["text"] == "hello",
            "{message}"
        );

        let run = waiting["run"].as_str().unwrap_or_default();
        check_output(&secure.local(&["run", "wait", run])?, exit::OK, &[])?;
        ensure!(mail.received()?.len() == 1, "the message was sent twice");
        Ok(())
    });
}

#[test]
fn child_uses_a_shared_channel_without_learning_about_its_server() {
    with_cluster(0, async |cluster| {
        let Some(mut mail) = MailServer::new(cluster)? else { return Ok(()) };
        mail.start().await?;
        let secure = SecureServer::start(cluster).await?;
        let child = secure.submitter("acme")?;
        let run = |to: &str| {
            write_job(&secure, &format!("tenant: acme\n{}", message_to(to)))?;
            child(&["job", "run", "report.yaml", "--wait"])
        };

        set_channel(&secure, &mail, &["--tenant", tenants::PARENT])?;
        check_refused(&run("ann@example.org")?, "tenant `acme` has no channel `mail`")?;

        set_channel(&secure, &mail, &["--tenant", tenants::PARENT, "--shared"])?;
        check_output(&run("ann@example.org")?, exit::OK, &[])?;
        let message = mail.wait_for(0).await?;
        ensure!(message["to"] == json!(["ann@example.org"]), "{message}");

        check_output(&run("gone@example.org")?, exit::RUN_FAILED, &[])?;
        let failures = child(&["notify", "deliveries", "--failed"])?;
        check_output(&failures, exit::OK, &["rejected gone@example.org with code 550"])?;
        let channels = child(&["channel", "list", "--tenant", "acme"])?;
        check_output(&channels, exit::OK, &["mail", "example.org", tenants::PARENT])?;

        for output in [failures, channels] {
            let text = String::from_utf8(output.stdout)?;
            ensure!(!text.contains("relay-7") && !text.contains("127.0.0.1"), "{text}");
        }
        Ok(())
    });
}
