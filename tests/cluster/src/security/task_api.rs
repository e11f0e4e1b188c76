//! Sandboxed tasks that call the CLI, with and without `api`.

use std::fs;
use std::process::Output;

use anyhow::{Context as _, Result, ensure};
use berth_test_support::Capability;

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::secure_cluster::SecureServer;
use crate::harness::{exit, programs};

/// Runs a script as the only task of the job `name` in `acme`, and returns its log.
fn run(
    secure: &SecureServer,
    user: &impl Fn(&[&str]) -> Result<Output>,
    name: &str,
    fields: &str,
    script: &str,
) -> Result<Output> {
    let dir = secure.dir.display();
    let task = format!(
        "{{ name: a, env: {{ PATH: '{dir}/tools:/usr/bin:/bin', DIR: '{dir}' }}, \
         exec: {{ command: [sh, -ec, {script:?}] }}, {fields} }}"
    );
    let path = format!("{dir}/{name}.yaml");
    fs::write(
        &path,
        format!("apiVersion: berth/v1\nkind: Job\nname: {name}\ntenant: acme\ntasks: [{task}]"),
    )?;

    let ran = user(&["job", "run", &path, "--wait"])?;
    let log = user(&["logs", name])?;
    ensure!(ran.status.success(), "{ran:?}\n{log:?}");
    Ok(log)
}

#[test]
fn only_a_task_with_api_calls_the_servers_and_only_while_it_runs() {
    if !Capability::Sandboxes.require() {
        return;
    }

    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let user = secure.submitter("acme")?;
        let tools = secure.dir.join("tools");
        fs::create_dir(&tools)?;
        programs::install("berth", &tools)?;
        let _node =
            secure.node_with("n1", &[("BERTH_POLICY_HOST_PATHS", &tools.display().to_string())]).await?;

        // The log would mask the token, so the task also prints it backwards.
        let script = "berth whoami; berth run list; echo $BERTH_TOKEN; echo nekot $BERTH_TOKEN | rev";
        for (name, fields) in [("private", "api: viewer"), ("host", "api: viewer, network: host")] {
            let log = run(&secure, &user, name, fields, script)?;
            check_output(&log, exit::OK, &["task a of run", "viewer", name, "running", "****"])?;

            let text = String::from_utf8(log.stdout)?;
            let reversed = text.lines().find_map(|line| line.strip_suffix(" token")).context("no token")?;
            let token: String = reversed.chars().rev().collect();
            ensure!(!text.contains(token.trim()), "the token is not masked");
            check_output(
                &secure.with_token(token.trim(), &["run", "list"])?,
                exit::AUTH,
                &["invalid token"],
            )?;
        }

        let script = "berth job run private --wait";
        let log = run(&secure, &user, "parent", "api: submitter", script)?;
        check_output(&log, exit::OK, &["acme/private", "succeeded"])?;

        // The proxy is still running for the earlier tasks.
        let script = "test -z $BERTH_TOKEN$BERTH_SERVER; ! berth run list --server 198.19.0.1:7070 2>&1";
        let log = run(&secure, &user, "plain", "", script)?;
        check_output(&log, exit::OK, &["cannot reach any server", "`api: viewer` or `api: submitter`"])
    });
}
