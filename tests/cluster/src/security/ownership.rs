//! Rights and records follow their owner: moves of tenants, channels that an operator has set, and audit logs.

use std::fs;

use anyhow::{Result, ensure};

use crate::cli::command_line::check_output;
use crate::harness::cluster::with_cluster;
use crate::harness::exit;
use crate::harness::secure_cluster::SecureServer;

/// Returns the stdout of a command that must succeed. Without a token, it runs as an operator.
fn berth(secure: &SecureServer, token: &str, line: &str) -> Result<String> {
    let arguments = Vec::from_iter(line.split(' '));
    let output =
        if token.is_empty() { secure.local(&arguments)? } else { secure.with_token(token, &arguments)? };
    check_output(&output, exit::OK, &[])?;
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

#[test]
fn move_revokes_the_tokens_of_the_former_parent_and_is_in_its_audit_log() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        for line in ["tenant apply old", "tenant apply new", "tenant apply acme --parent old"] {
            berth(&secure, "", line)?;
        }
        let first = secure.token(&["old/first", "--role", "admin"])?;
        let admin = secure.token(&["old/admin", "--role", "admin"])?;
        let kept = secure.token(&["acme/kept", "--role", "admin"])?;

        // One is created directly, one through that, and one has outlived the two before it.
        let direct = berth(&secure, &admin, "token create acme/direct --role admin")?;
        let indirect = berth(&secure, &direct, "token create acme/indirect --role viewer")?;
        let between = berth(&secure, &first, "token create acme/between --role admin")?;
        let orphan = berth(&secure, &between, "token create acme/orphan --role admin")?;
        berth(&secure, "", "token revoke acme/between --keep-created")?;
        berth(&secure, "", "token revoke old/first --keep-created")?;
        berth(&secure, &orphan, "job list")?;

        berth(&secure, "", "tenant apply acme --parent new")?;
        for token in [direct, indirect, orphan] {
            ensure!(!secure.with_token(&token, &["job", "list"])?.status.success(), "a token has survived");
        }
        berth(&secure, &kept, "job list")?;

        let audit = berth(&secure, &admin, "audit")?;
        ensure!(audit.contains("move tenant away") && audit.contains("acme"), "{audit}");
        Ok(())
    });
}

#[test]
fn submitter_can_neither_replace_nor_delete_a_channel_that_needs_an_operator() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let submitter = secure.submitter("acme")?;
        let public = "kind = 'webhook'\nurl = 'https://127.0.0.1:9/hook'\n";
        fs::write(secure.dir.join("public"), public)?;
        fs::write(secure.dir.join("private"), format!("{public}private = true\n"))?;
        berth(&secure, "", "channel set own --file private --tenant acme")?;

        for line in ["secret delete channels/own --force", "channel set own --file public"] {
            let refused = submitter(&Vec::from_iter(line.split(' ')))?;
            check_output(&refused, exit::AUTH, &["requires the role operator"])?;
        }

        for line in ["channel set mine --file public", "secret delete channels/mine"] {
            check_output(&submitter(&Vec::from_iter(line.split(' ')))?, exit::OK, &[])?;
        }
        berth(&secure, "", "secret delete channels/own --tenant acme").map(drop)
    });
}
