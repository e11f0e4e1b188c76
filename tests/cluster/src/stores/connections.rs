//! What jobs do with connections besides files: SQL, environment variables, queue triggers and connectors.
//!
//! `with_cluster(0, ..)` starts no servers, because `SecureServer` provides one with authentication.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use berth_test_support::{Capability, require_variable};
use berth_types::assignment::TRANSFER_DIR;
use ring::hmac;

use super::transfers::{ACCOUNT, KEY, StoreServer};
use crate::cli::command_line::check_output;
use crate::harness::cluster::{Cluster, READY_TIMEOUT, with_cluster};
use crate::harness::exit;
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::until;

const TIMEOUT: Duration = Duration::from_secs(180);
const PASSWORD: &str = "s3cr@t/w:rd";

/// PostgreSQL with a table `orders` and its owner, who has a password. The connection `crm` refers to it.
struct Database {
    programs: PathBuf,
    server: StoreServer,
}

impl Database {
    async fn start(cluster: &Cluster, secure: &SecureServer) -> Result<Option<Database>> {
        let Some(programs) = require_variable("BERTH_TEST_POSTGRES") else { return Ok(None) };
        let database = Database { server: StoreServer::postgres(&programs, cluster.path()).await?, programs };
        until("the database", READY_TIMEOUT, async || Ok(database.query("SELECT 1").ok())).await?;
        let rules = "host all ann all scram-sha-256\nhost all postgres all trust\n";
        fs::write(cluster.path().join("database/pg_hba.conf"), rules)?;
        database.query(&format!(
            "CREATE USER ann PASSWORD '{PASSWORD}'; GRANT ALL ON SCHEMA public TO ann; SELECT pg_reload_conf(); \
             SET ROLE ann; CREATE TABLE orders (note text)"
        ))?;
        let flags = format!("crm --kind pg --account ann --endpoint {}/postgres", database.server.address);
        set_connection(secure, &flags, PASSWORD).map(|()| Some(database))
    }

    fn query(&self, text: &str) -> Result<String> {
        let url = format!("postgresql://postgres@{}/postgres", self.server.address);
        stdout_of(Command::new(self.programs.join("psql")).args([&url, "-Atc", text]))
    }
}

fn stdout_of(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    ensure!(output.status.success(), "{command:?}: {output:?}");
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

fn set_connection(secure: &SecureServer, arguments: &str, secret: &str) -> Result<()> {
    let file = secure.dir.join("key");
    fs::write(&file, secret)?;
    let mut command = secure.command(&secure.socket);
    command.args(["connection", "set"]).args(arguments.split(' ')).stdin(fs::File::open(file)?);
    check_output(&command.output()?, exit::OK, &[])
}

/// Runs `berth job ARGUMENTS` on a job `load` with these fields.
fn job(secure: &SecureServer, arguments: &[&str], fields: &str) -> Result<Output> {
    fs::write(
        secure.dir.join("load.yaml"),
        format!("apiVersion: berth/v1\nkind: Job\nname: load\n{fields}"),
    )?;
    secure.local(&[&["job"], arguments, &["load.yaml"]].concat())
}

#[test]
fn sql_task_and_script_share_one_connection() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let Some(database) = Database::start(cluster, &secure).await? else { return Ok(()) };
        let _node = secure.node("a").await?;
        let fields = r#"
params: { note: { type: text } }
tasks:
  - name: insert
    network: host
    retry: { max_attempts: 1 }
    sql:
      connection: crm
      run:
        - INSERT INTO orders VALUES (${params.note})
        - SELECT count(*) AS total FROM orders
  - name: script
    after: [insert]
    network: host
    connections: { crm: PG }
    env: { TOTAL: "${tasks.insert.outputs.total}", PATH: "PROGRAMS:/usr/bin:/bin" }
    exec:
      command:
        - sh
        - -ec
        - |
          psql -Atc "SELECT current_user || ' sees $TOTAL'"
          env -i PATH=$PATH psql "$PGURL" -Atc "SELECT 'url' || ' works'"
          echo "$PGPASSWORD $PGURL"
"#
        .replace("PROGRAMS", &database.programs.display().to_string());

        // The parameter is an attempt at SQL injection, and must be stored verbatim.
        let run = ["run", "--wait", "--param", "note=it's'); --"];
        let unknown = job(&secure, &run, &fields.replace("crm: PG", "shop: PG"))?;
        check_output(&unknown, exit::NOT_FOUND, &["has no connection `shop`"])?;
        check_output(&job(&secure, &run, &fields)?, exit::OK, &[])?;
        ensure!(database.query("TABLE orders")? == "it's'); --");

        // The script connects both through the `PG*` variables and through the URL. Its log masks the
        // password.
        let logs = until("the logs", TIMEOUT, async || {
            let logs = stdout_of(secure.command(&secure.socket).args(["logs", "load", "--task", "script"]))?;
            Ok(logs.contains("postgresql://ann:***").then_some(logs))
        })
        .await?;
        ensure!(
            logs.contains("ann sees 1") && logs.contains("url works") && !logs.contains("s3cr"),
            "{logs}"
        );
        Ok(())
    });
}

#[test]
fn cp_works_with_a_sas_url_and_a_connection_string() {
    with_cluster(0, async |cluster| {
        let Some(azurite) = StoreServer::azurite(cluster.path()).await? else { return Ok(()) };
        let endpoint = format!("http://{}/{ACCOUNT}", azurite.address);

        // Azure's string to sign for an account SAS has these lines: account, permissions, service, resource
        // types, start, expiry, IP range, protocol, version and encryption scope.
        let signed = format!("{ACCOUNT}\nrwlc\nb\nsco\n\n2099-01-01\n\n\n2021-08-06\n\n");
        let key = hmac::Key::new(hmac::HMAC_SHA256, &BASE64.decode(KEY)?);
        let signature = BASE64.encode(hmac::sign(&key, signed.as_bytes())).replace('+', "%2B");
        let url = format!("{endpoint}/raw?sv=2021-08-06&ss=b&srt=sco&sp=rwlc&se=2099-01-01&sig={signature}");

        let secret = cluster.path().join("secret");
        fs::write(&secret, format!("AccountName={ACCOUNT};AccountKey={KEY};BlobEndpoint={endpoint};"))?;
        fs::write(cluster.directory("in")?.join("a"), "content")?;

        // Runs a command at the most verbose log level, which must reveal neither credential.
        let berth = |arguments: &[&str]| -> Result<()> {
            let mut command = cluster.command();
            command.args(arguments).env("HOME", cluster.path()).env("BERTH_LOG_FILTER", "trace");
            let output = command.stdin(fs::File::open(&secret)?).output()?;
            let log = String::from_utf8_lossy(&output.stderr);
            ensure!(!log.contains(&signature) && !log.contains(KEY), "{log}");
            check_output(&output, exit::OK, &[])
        };

        berth(&["cp", "in/", &url])?;
        berth(&["connection", "set", "lake", "--local"])?;
        berth(&["cp", "az://lake/raw/", "out/"])?;
        ensure!(fs::read(cluster.path().join("out/a"))? == b"content");
        Ok(())
    });
}

#[test]
fn queue_triggers_one_event_per_message_despite_agent_crashes() {
    with_cluster(0, async |cluster| {
        let Some(azurite) = StoreServer::azurite_queues(cluster.path()).await? else { return Ok(()) };
        let secure = SecureServer::start(cluster).await?;
        let endpoint = format!("http://{}/{ACCOUNT}", azurite.address);
        set_connection(
            &secure,
            &format!("acme --kind azqueue --account {ACCOUNT} --endpoint {endpoint}"),
            KEY,
        )?;

        // An account SAS as in the previous test, here for the queue service.
        let signed = format!("{ACCOUNT}\nrwac\nq\nco\n\n2099-01-01\n\n\n2021-08-06\n\n");
        let signature =
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &BASE64.decode(KEY)?), signed.as_bytes());
        let signature = BASE64.encode(signature).replace('+', "%2B");

        let curl = |path: &str, arguments: &[&str]| {
            let url =
                format!("{endpoint}/{path}sv=2021-08-06&ss=q&srt=co&sp=rwac&se=2099-01-01&sig={signature}");
            stdout_of(Command::new("curl").args(["-isS", "--fail", &url]).args(arguments))
        };
        curl("orders?", &["-X", "PUT"])?;

        let seen = secure.dir.join("seen");
        let fields = format!(
            "events: {{ queue: 'azqueue://acme/orders', encoding: base64, every: 1s }}\ntasks:\n  \
             - {{ name: load, network: host, exec: {{ command: [sh, -c, 'echo \"$BERTH_PARAM_EVENTS\" >> {}'] }} }}\n",
            seen.display()
        );
        fs::write(&seen, "")?;
        fs::set_permissions(&seen, Permissions::from_mode(0o666))?;

        let mut node = secure.node("a").await?;
        // Dropping an agent would remove the cgroup that its successor uses.
        let mut killed = Vec::new();
        check_output(&job(&secure, &["apply"], &fields)?, exit::OK, &[])?;

        // Send three batches, and kill the agent after each. Two-digit numbers keep their order when sorted
        // as text.
        let sent: Vec<String> = (10..40).map(|n| format!("order {n}")).collect();
        for messages in sent.chunks(10) {
            for text in messages {
                let body = format!(
                    "<QueueMessage><MessageText>{}</MessageText></QueueMessage>",
                    BASE64.encode(text)
                );
                curl("orders/messages?", &["-H", "content-type: application/xml", "-d", &body])?;
            }

            node.kill_agent()?;
            killed.push(std::mem::replace(&mut node, secure.node("a").await?));
        }

        let lines = until("all events", TIMEOUT, async || {
            let is_empty = curl("orders?comp=metadata&", &[])?.contains("approximate-messages-count: 0");
            let mut lines: Vec<String> = fs::read_to_string(&seen)?.lines().map(str::to_owned).collect();
            lines.sort();
            Ok((is_empty && lines.len() >= sent.len()).then_some(lines))
        })
        .await?;
        ensure!(lines == sent, "{lines:?}");
        check_output(&secure.local(&["event", "list", "load"])?, exit::OK, &["azqueue://acme/orders"])
    });
}

#[test]
fn bundled_connector_runs_in_the_sandbox_and_under_a_read_grant() {
    if !Capability::Sandboxes.require() {
        return;
    }
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let Some(database) = Database::start(cluster, &secure).await? else { return Ok(()) };
        database.query("INSERT INTO orders SELECT generate_series(1, 100)")?;
        // Without the sticky bit, any user could replace the granted directory.
        fs::set_permissions(&secure.dir, Permissions::from_mode(0o1777))?;
        let dir = secure.dir.join("exports");
        fs::create_dir(&dir)?;
        fs::set_permissions(&dir, Permissions::from_mode(0o777))?;
        let grants = format!("[{{ path = '{}', tenants = ['default'] }}]", dir.display());
        let _node = secure.node_with("a", &[("BERTH_POLICY_READ_GRANTS", &grants)]).await?;
        let copy = |from: &str, to: &str| {
            let task = format!(
                "name: copy, network: host, retry: {{ max_attempts: 1 }}, transfer: {{ from: '{from}', to: '{to}' }}"
            );
            check_output(
                &job(&secure, &["run", "--wait"], &format!("tasks: [{{ {task} }}]\n"))?,
                exit::OK,
                &[],
            )
        };
        let file = dir.join("orders.parquet").display().to_string();
        copy("pg://crm/orders", &file)?;

        // Make the export private to an arbitrary user, so that only the node's read grant gives access to
        // it.
        chown(&file, Some(4711), Some(4711))?;
        fs::set_permissions(&file, Permissions::from_mode(0o600))?;
        copy(&file, "pg://crm/restored")?;

        // The sum of 1 to 100.
        ensure!(database.query("SELECT sum(note::int) FROM restored")? == "5050");
        Ok(())
    });
}

#[test]
fn child_tenant_uses_a_shared_connection_and_cannot_read_it() {
    if !Capability::Sandboxes.require() {
        return;
    }

    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let Some(database) = Database::start(cluster, &secure).await? else { return Ok(()) };
        let _node = secure.node("a").await?;
        check_output(&secure.local(&["tenant", "apply", "default--kid"])?, exit::OK, &[])?;
        let run = |arguments: &[&str], task: &str| {
            let common = "name: a, network: host, timeout: 20s, retry: { max_attempts: 1 }";
            job(&secure, arguments, &format!("tenant: default--kid\ntasks: [{{ {common}, {task} }}]"))
        };
        let as_child =
            |arguments: &[&str]| secure.local(&[arguments, &["--tenant", "default--kid"]].concat());

        let insert = "sql: { connection: crm, run: [\"INSERT INTO orders VALUES ('from the child')\"] }";
        check_output(&run(&["run", "--wait"], insert)?, exit::NOT_FOUND, &["has no connection `crm`"])?;
        set_connection(&secure, "crm --shared", PASSWORD)?;
        check_output(&run(&["run", "--wait"], insert)?, exit::OK, &[])?;
        ensure!(database.query("TABLE orders")? == "from the child");
        check_output(&as_child(&["connection", "test", "crm", "--host-network"])?, exit::OK, &[])?;

        let listed = as_child(&["connection", "list"])?;
        check_output(&listed, exit::OK, &["crm", "pg", "from default"])?;
        ensure!(!String::from_utf8(listed.stdout)?.contains("ann"));

        for task in [
            "connections: [crm], exec: { command: [env] }",
            "env: { A: '${secrets.connections/crm}' }, exec: { command: [env] }",
            "transfer: { from: 'pipe:env', to: pg://crm/public.copy }",
        ] {
            check_output(&run(&["apply"], task)?, exit::NOT_FOUND, &["which tenant `default` shares"])?;
        }

        // An ordinary file at such a path is loaded, whereas the credential is gone by then.
        let options = "rows: { mode: append }, csv: { header: false, columns: [note] }";
        let load =
            |path: &str| format!("transfer: {{ from: '{path}', to: pg://crm/public.orders, {options} }}");
        let file = secure.dir.join("ordinary");
        fs::write(&file, "ordinary\n")?;
        check_output(&run(&["run", "--wait"], &load(&file.display().to_string()))?, exit::OK, &[])?;
        for path in ["/berth/secrets/1".to_owned(), format!("{TRANSFER_DIR}/crm.inherited")] {
            ensure!(!run(&["run", "--wait"], &load(&path))?.status.success(), "{path} was loaded");
        }
        ensure!(database.query("TABLE orders")? == "from the child\nordinary");

        check_output(&run(&["apply"], insert)?, exit::OK, &[])?;
        check_output(
            &secure.local(&["connection", "delete", "crm"])?,
            exit::CONFLICT,
            &["default--kid/load"],
        )?;
        let unshared = set_connection(&secure, "crm --shared=false", PASSWORD);
        ensure!(unshared.is_err_and(|error| error.to_string().contains("default--kid/load")));

        check_output(
            &run(&["run"], "sql: { connection: crm, run: ['SELECT pg_sleep(15)'] }")?,
            exit::OK,
            &[],
        )?;
        until("the denial", READY_TIMEOUT, async || {
            let entered = secure.local(&["exec", "default--kid/load", "--", "true"])?;
            check_output(&entered, exit::AUTH, &["which another tenant shares"]).map(Some)
        })
        .await
    });
}
