//! A job template with an upload, as its tenant and as a child see it.
//!
//! A template is a job with `for_each_tenant`. Each child tenant gets an instance of it, with the child's own
//! parameters and secrets. The script prints only the secret's length, because logs mask its value.
//!
//! `with_cluster(0, ..)` starts no servers, because `SecureServer` provides one with authentication.

use std::fs;

use anyhow::{Context as _, ensure};
use berth_test_support::Capability;
use serde_json::Value;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{READY_TIMEOUT, with_cluster};
use crate::harness::exit;
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::until;

const SPEC: &str = r#"
apiVersion: berth/v1
kind: Job
name: report
tenant: customers
for_each_tenant:
  params: { acme: { region: europe }, globex: { region: asia } }
params:
  region: { type: text }
tasks:
  - name: say
    exec: { command: [sh, "${spec.dir}/say.sh"] }
    env: { KEY: '${secrets.key}' }
    resources: { cpu: 100m, memory: 16Mi }
"#;
const SCRIPT: &str = "echo \"$BERTH_PARAM_REGION has a key of ${#KEY} bytes\"; exec sleep 600";

#[test]
fn children_run_the_parents_upload_with_their_own_values_and_secrets() {
    if !Capability::Sandboxes.require() {
        return;
    }
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let _node = secure.joined_node("templates", &[]).await?;
        let berth = |token: &str, line: &str| secure.with_token(token, &Vec::from_iter(line.split(' ')));
        check_output(&secure.local(&["tenant", "apply", "customers"])?, exit::OK, &[])?;
        let parent = secure.token(&["customers/ci", "--role", "submitter"])?;

        // The parent applies the template before it has any children.
        let jobs = secure.dir.join("jobs");
        fs::create_dir(&jobs)?;
        fs::write(jobs.join("report.yaml"), SPEC)?;
        fs::write(jobs.join("say.sh"), SCRIPT)?;
        check_output(
            &berth(&parent, "job apply jobs/report.yaml --upload")?,
            exit::OK,
            &["no child `acme`"],
        )?;
        fs::remove_dir_all(jobs)?;

        // `other` is the sibling's region, which the child must not see. `bytes` is the length of its secret.
        for (tenant, region, other, bytes) in
            [("acme", "europe", "asia", 11), ("globex", "asia", "europe", 12)]
        {
            check_output(
                &secure.local(&["tenant", "apply", tenant, "--parent", "customers"])?,
                exit::OK,
                &[],
            )?;
            let child = secure.token(&[&format!("{tenant}/ann"), "--role", "admin"])?;

            // The new child's instance is blocked until the child has the secret.
            let blocked = format!("tenant `{tenant}` has no secret `key`");
            check_output(&berth(&parent, "job show customers/report")?, exit::OK, &[&blocked])?;
            fs::write(secure.dir.join("key"), "x".repeat(bytes))?;
            check_output(
                &berth(&child, &format!("secret set key --tenant {tenant} --file key"))?,
                exit::OK,
                &[],
            )?;

            check_output(&berth(&child, &format!("job run {tenant}/report"))?, exit::OK, &[])?;
            let runs: Value = serde_json::from_slice(&berth(&child, "run list -o json")?.stdout)?;
            let run = runs["runs"][0]["id"].as_str().context("no run")?;
            let expected = format!("{region} has a key of {bytes} bytes");
            until(&expected, READY_TIMEOUT, async || {
                let logs = String::from_utf8(berth(&child, &format!("logs {run}"))?.stdout)?;
                Ok(logs.contains(&expected).then_some(()))
            })
            .await?;

            let spec = String::from_utf8(berth(&child, &format!("job show {tenant}/report --spec"))?.stdout)?;
            ensure!(spec.contains(region) && !spec.contains(other), "{spec}");
            // The upload contains the template's file, with the values of both children.
            let read_upload = format!("exec {run} say -- cat /berth/files/report.yaml");
            check_output(&berth(&parent, &read_upload)?, exit::OK, &[other])?;
            let read_copy = format!("run files ls {run} --task say");
            for line in
                [&read_upload, &read_copy, "job show customers/report", "run list --job customers/report"]
            {
                check_output(&berth(&child, line)?, exit::AUTH, &["`customers`"])?;
            }
        }

        // The parent sees the runs of both children.
        check_output(
            &berth(&parent, "run list --job customers/report")?,
            exit::OK,
            &["acme/report", "globex/report"],
        )?;

        // Stopping and deleting the template does the same to its instances.
        check_output(&berth(&parent, "job stop customers/report")?, exit::OK, &[])?;
        until("the runs to end", READY_TIMEOUT, async || {
            Ok(berth(&parent, "job delete customers/report")?.status.success().then_some(()))
        })
        .await?;
        let jobs = String::from_utf8(secure.local(&["job", "list"])?.stdout)?;
        ensure!(!jobs.contains("report"), "{jobs}");
        Ok(())
    });
}
