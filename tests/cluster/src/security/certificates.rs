//! Revocation and key rotation with a real agent.
//!
//! `with_cluster(0, ..)` starts no servers, because `SecureServer` provides one with authentication.
//! `specs::shell` builds a job from its name, number of tasks, CPU per task and script.

use std::fs;

use anyhow::Result;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{READY_TIMEOUT, with_cluster};
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::until;
use crate::harness::{exit, specs};

fn run_job(secure: &SecureServer) -> Result<()> {
    let spec = specs::shell("hello", 1, "100m", "true")?;
    fs::write(secure.dir.join("job.yaml"), berth_spec::to_yaml(&spec))?;
    check_output(&secure.local(&["job", "run", "job.yaml", "--wait"])?, exit::OK, &["succeeded"])
}

#[test]
fn agent_follows_a_ca_rotation_without_a_restart() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let token = secure.token(&["ann", "--role", "viewer"])?;
        let _node = secure.joined_node("a", &["--pool", "default", "--attributes", "zone=dmz"]).await?;
        check_output(&secure.local(&["node", "show", "a"])?, exit::OK, &["zone=dmz"])?;
        check_output(&secure.local(&["operator", "keys", "rotate-ca"])?, exit::OK, &[])?;

        // The old CA cannot be retired until the node has a certificate from the new one.
        until("the node's new certificate", READY_TIMEOUT, async || {
            Ok(secure.local(&["operator", "keys", "retire-ca"])?.status.success().then_some(()))
        })
        .await?;

        // After both rotations, the node still runs jobs and the old token still works.
        check_output(&secure.local(&["operator", "keys", "rotate-secrets-key"])?, exit::OK, &[])?;
        run_job(&secure)?;
        check_output(&secure.with_token(&token, &["run", "list"])?, exit::OK, &["hello"])
    });
}

#[test]
fn revoked_node_returns_with_a_token_for_its_name() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let node = secure.joined_node("a", &[]).await?;
        check_output(&secure.local(&["node", "revoke", "a"])?, exit::OK, &[])?;
        let log = node.data_dir.with_extension("log");
        until("the agent to log the remedy", READY_TIMEOUT, async || {
            Ok(fs::read_to_string(&log)?.contains("join-token agent --node").then_some(()))
        })
        .await?;
        drop(node);
        let _node = secure.joined_node("a", &["--node", "a"]).await?;
        check_output(&secure.local(&["node", "undrain", "a"])?, exit::OK, &[])?;
        run_job(&secure)
    });
}
