//! References to a real Vault, which runs in development mode.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use berth_test_support::require_variable;

use super::{berth, check_fails, check_logs, check_resolves, set, write_job};
use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, with_cluster};
use crate::harness::daemon::Daemon;
use crate::harness::secure_cluster::{Node, SecureServer};
use crate::harness::waiting::eventually;
use crate::harness::{exit, ports};

const ROOT_TOKEN: &str = "root-token-of-the-test";
const FIRST: &str = "first-v4lue-in-vault";
const ROTATED: &str = "r0tated-value-in-vault";
const REFERENCE: &str = "vault://corp/secret/app/db#password";

struct Vault {
    program: PathBuf,
    address: SocketAddr,
    dir: PathBuf,
    _daemon: Daemon,
}

impl Vault {
    /// Starts a server that has [`FIRST`] at [`REFERENCE`], and sets the connection `corp`. Its token may read only the
    /// secrets below `secret/app` and `old/`.
    async fn start(cluster: &Cluster, secure: &SecureServer) -> Result<Option<Vault>> {
        let Some(program) = require_variable("BERTH_TEST_VAULT") else { return Ok(None) };
        let dir = cluster.directory("vault")?;

        // In development mode, Vault also listens on the next port.
        let address = loop {
            let (first, second) = (ports::free(), ports::free());
            if second.port() == first.port() + 1 {
                break first;
            }
        };
        let mut command = Command::new(&program);
        command.args(["server", "-dev", "-dev-no-store-token", "-dev-root-token-id", ROOT_TOKEN]);
        command.args(["-dev-listen-address", &address.to_string()]).env_clear().env("HOME", &dir);
        command.stdout(File::create(dir.join("banner"))?);
        let daemon = Daemon::start("Vault", &mut command, &dir.join("vault.log"))?;

        let vault = Vault { program, address, dir, _daemon: daemon };
        eventually("Vault", || vault.run(&format!("kv put secret/app/db password={FIRST}")).map(|_| true))
            .await?;
        let policy = ["secret/data/app/*", "old/*"]
            .map(|path| format!("path {path:?} {{ capabilities = [\"read\"] }}"));
        fs::write(vault.dir.join("policy.hcl"), policy.join("\n"))?;
        vault.run("policy write app policy.hcl")?;

        let token = vault.run("token create -policy=app -field=token")?;
        set(secure, &format!("connection set corp --kind vault --endpoint http://{address}"), &token)?;
        Ok(Some(vault))
    }

    /// Runs Vault's own client as root.
    fn run(&self, arguments: &str) -> Result<String> {
        let mut command = Command::new(&self.program);
        command.env_clear().env("HOME", &self.dir).env("VAULT_TOKEN", ROOT_TOKEN).current_dir(&self.dir);
        let output = command
            .env("VAULT_ADDR", format!("http://{}", self.address))
            .args(arguments.split(' '))
            .output()?;
        ensure!(output.status.success(), "vault {arguments}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }

    async fn node(&self, secure: &SecureServer) -> Result<Node> {
        secure.node_with("a", &[("BERTH_POLICY_SECRET_STORES", &self.address.to_string())]).await
    }
}

#[test]
fn each_attempt_gets_the_current_value_and_no_server_sees_it() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let Some(vault) = Vault::start(cluster, &secure).await? else { return Ok(()) };
        let _node = vault.node(&secure).await?;
        set(&secure, "connection test corp --host-network", "")?;
        check_resolves(&secure, REFERENCE, FIRST)?;
        check_output(&secure.local(&["secret", "list"])?, exit::OK, &[REFERENCE])?;
        check_output(
            &berth(&secure, "connection delete corp", "")?,
            exit::CONFLICT,
            &["these references: pw"],
        )?;

        vault.run(&format!("kv put secret/app/db password={ROTATED}"))?;
        check_resolves(&secure, REFERENCE, ROTATED)?;

        // A task without secrets cannot pass the value on as an output.
        let spec = r#"
apiVersion: berth/v1
kind: Job
name: leak
tasks:
  - name: use
    connections: [crm]
    env: { FILE: "${run.dir}/pw" }
    exec: { command: [sh, -ec, 'echo "$CRM_PASSWORD" > $FILE; echo "$CRM_URL" | rev'] }
  - name: other
    after: [use]
    retry: { max_attempts: 1 }
    env: { FILE: "${run.dir}/pw" }
    exec: { command: [sh, -ec, 'sed s/^/pw=/ $FILE > $BERTH_OUTPUT'] }
"#;
        fs::write(secure.dir.join("leak.yaml"), spec)?;
        set(
            &secure,
            &format!("connection set crm --kind pg --account etl --endpoint db/crm --from {REFERENCE}"),
            "",
        )?;
        check_output(
            &berth(&secure, "job run leak.yaml --wait", "")?,
            exit::RUN_FAILED,
            &["contains", "secret"],
        )?;
        let url: String = format!("postgresql://etl:{ROTATED}@db/crm").chars().rev().collect();
        check_output(&secure.local(&["logs", "leak"])?, exit::OK, &[&url])?;

        let mut grep = Command::new("grep");
        let found = grep
            .args(["-rlaF", "-e", FIRST, "-e", ROTATED, "server", "server.log"])
            .current_dir(&secure.dir)
            .output()?;
        ensure!(found.status.code() == Some(1), "{found:?}");
        Ok(())
    });
}

#[test]
fn sealed_vault_delays_a_task_and_why_says_so() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let Some(vault) = Vault::start(cluster, &secure).await? else { return Ok(()) };
        let _node = vault.node(&secure).await?;
        set(&secure, &format!("secret set pw --from {REFERENCE}"), "")?;
        write_job(&secure, "load")?;

        vault.run("operator seal")?;
        set(&secure, "job run load.yaml", "")?;
        let expected = ["use: starting on node a: waiting for", REFERENCE, "is sealed"];
        let why = || check_output(&secure.local(&["why", "load"])?, exit::OK, &expected);
        eventually("the cause", || why().map(|()| true)).await?;

        let banner = fs::read_to_string(vault.dir.join("banner"))?;
        let key =
            banner.lines().find_map(|line| line.strip_prefix("Unseal Key: ")).context("no unseal key")?;
        vault.run(&format!("operator unseal {key}"))?;

        // The task has a single attempt.
        set(&secure, "run wait load", "")?;
        check_logs(&secure, "load", FIRST)
    });
}

#[test]
fn denial_stops_other_tasks_only_if_the_run_has_had_the_value() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let Some(vault) = Vault::start(cluster, &secure).await? else { return Ok(()) };
        let node = vault.node(&secure).await?;
        set(&secure, &format!("secret set pw --from {REFERENCE}"), "")?;
        let spec = r#"
apiVersion: berth/v1
kind: Job
name: late
tasks:
  - name: use
    retry: { max_attempts: 1 }
    env: { PW: "${secrets.pw}", FILE: "${run.dir}/pw" }
    exec: { command: [sh, -ec, 'echo "$PW" > $FILE'] }
  - { name: gate, after: [use], approval: {} }
  - { name: other, after: [gate], retry: { max_attempts: 1 }, exec: { command: [cat, "${run.dir}/pw"] } }
on_failure: [{ name: report, retry: { max_attempts: 1 }, exec: { command: [echo, reported] } }]
"#;
        fs::write(secure.dir.join("late.yaml"), spec)?;
        set(&secure, "job run late.yaml", "")?;
        let why = || check_output(&secure.local(&["why", "late"])?, exit::OK, &["approv"]);
        eventually("the gate", || why().map(|()| true)).await?;

        // A restart makes the node forget the value.
        drop(node);
        vault.run("kv metadata delete secret/app/db")?;
        let _node = vault.node(&secure).await?;
        set(&secure, "run approve late gate", "")?;
        check_output(&berth(&secure, "run wait late", "")?, exit::RUN_FAILED, &["cannot mask"])?;

        check_output(
            &berth(&secure, "job run late.yaml --wait", "")?,
            exit::RUN_FAILED,
            &["no such secret"],
        )?;
        check_output(&secure.local(&["logs", "late", "--task", "report"])?, exit::OK, &["reported"])
    });
}

#[test]
fn denial_fails_the_attempt_with_its_cause() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let Some(vault) = Vault::start(cluster, &secure).await? else { return Ok(()) };
        let _node = vault.node(&secure).await?;

        vault.run("kv put secret/other password=unreadable")?;
        check_fails(&secure, "vault://corp/secret/other#password", "permission denied")?;
        check_fails(&secure, "vault://corp/secret/app/none#password", "no such secret")?;
        check_fails(&secure, "vault://corp/secret/app/db#none", "no field `none`")?;
        check_fails(&secure, "vault://corp/secret/data/app/db#password", "without `data/`")?;
        check_fails(&secure, "vault://corp/auth/token/lookup-self#id", "not in a KV secrets engine")?;

        // The policy lists the same server only under its address.
        let token = vault.run("token create -policy=app -field=token")?;
        set(
            &secure,
            &format!("connection set corp --endpoint http://localhost:{}", vault.address.port()),
            &token,
        )?;
        check_fails(&secure, REFERENCE, "add it to `secret_stores`")
    });
}

#[test]
fn approle_reads_a_secret_of_kv_version_one() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let Some(vault) = Vault::start(cluster, &secure).await? else { return Ok(()) };
        let _node = vault.node(&secure).await?;

        vault.run("secrets enable -path=old -version=1 kv")?;
        vault.run(&format!("kv put old/db password={ROTATED}"))?;
        vault.run("auth enable -path=robots approle")?;
        vault.run("write auth/robots/role/etl token_policies=app")?;
        let role_id = vault.run("read -field=role_id auth/robots/role/etl/role-id")?;
        let secret_id = vault.run("write -f -field=secret_id auth/robots/role/etl/secret-id")?;

        let flags = format!("connection set corp --auth approle --auth-mount robots --role-id {role_id}");
        set(&secure, &flags, &secret_id)?;
        let tokens = vault.run("list auth/token/accessors")?.lines().count();
        check_resolves(&secure, "vault://corp/old/db#password", ROTATED)?;
        ensure!(vault.run("list auth/token/accessors")?.lines().count() == tokens, "a token was not revoked");

        set(&secure, &flags, "wrong-secret-id")?;
        check_fails(&secure, REFERENCE, "rejected the login")
    });
}

#[test]
fn restarting_service_gets_the_current_value_or_during_an_outage_its_last() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let Some(vault) = Vault::start(cluster, &secure).await? else { return Ok(()) };
        let _node = vault.node(&secure).await?;
        set(&secure, &format!("secret set pw --from {REFERENCE}"), "")?;

        let spec = r#"
apiVersion: berth/v1
kind: Service
name: web
env: { PW: "${secrets.pw}" }
exec: { command: [sh, -c, 'echo "$PW" | rev; sleep 1'] }
restart: { initial: 100ms, max: 100ms }
"#;
        fs::write(secure.dir.join("web.yaml"), spec)?;
        set(&secure, "service apply web.yaml --no-wait", "")?;
        let starts_with = |value: &str| -> Result<usize> {
            let log = String::from_utf8(secure.local(&["logs", "web"])?.stdout)?;
            Ok(log.matches(&value.chars().rev().collect::<String>()).count())
        };
        eventually("the first value", || Ok(starts_with(FIRST)? > 0)).await?;

        vault.run(&format!("kv put secret/app/db password={ROTATED}"))?;
        eventually("the rotated value", || Ok(starts_with(ROTATED)? > 0)).await?;

        // One start may have read the value before the seal.
        vault.run("operator seal")?;
        let before = starts_with(ROTATED)?;
        eventually("restarts during the outage", || Ok(starts_with(ROTATED)? > before + 1)).await
    });
}
