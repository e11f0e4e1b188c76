//! Runs each `berth job example` spec that moves data against real stores. `index-table` needs a search server, and runs
//! with the search example.
//!
//! `with_cluster(0, ..)` starts no servers, because `SecureServer` provides one with authentication.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Output};

use anyhow::{Result, ensure};
use axum::Router;
use axum::routing::get;
use berth_daemon::tasks::{OnFailure, Tasks};
use berth_test_support::require_variable;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{READY_TIMEOUT, with_cluster};
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::until;
use crate::harness::{exit, programs};
use crate::stores::transfers::StoreServer;

/// The initial contents of the databases.
const TABLES: [(&str, &str); 2] = [
    (
        "crm",
        "CREATE TABLE countries (country_id int PRIMARY KEY, country text);
         INSERT INTO countries VALUES (1, 'Norway'), (2, 'Chile');
         CREATE TABLE customers (id int PRIMARY KEY, name text, mail text, country_id int, updated_at timestamptz DEFAULT now());
         INSERT INTO customers SELECT n, 'c' || n, n || '@example.org', 1 + n % 2 FROM generate_series(1, 500) n",
    ),
    ("dwh", "CREATE TABLE payments (id int PRIMARY KEY, amount numeric(8,2) NOT NULL)"),
];

#[test]
fn job_examples_work_against_real_stores() {
    with_cluster(0, async |cluster| {
        let Some(blobs) = StoreServer::azurite(cluster.path()).await? else { return Ok(()) };
        let Some(objects) = StoreServer::seaweedfs(cluster.path()).await? else { return Ok(()) };
        let Some(tools) = require_variable("BERTH_TEST_POSTGRES") else { return Ok(()) };
        let database = StoreServer::postgres(&tools, cluster.path()).await?;
        let secure = SecureServer::start(cluster).await?;
        let _node = secure.node("a").await?;
        let dir = secure.dir.clone();
        let port = database.address.port().to_string();
        let sql = |database: &str, text: &str| -> Result<String> {
            let mut psql = Command::new(tools.join("psql"));
            psql.args(["-h", "127.0.0.1", "-p", &port, "-U", "postgres", "-At", "-v", "ON_ERROR_STOP=1"]);
            let output = psql.args(["-d", database, "-c", text]).output()?;
            ensure!(output.status.success(), "{text}: {output:?}");
            Ok(String::from_utf8(output.stdout)?.trim().to_owned())
        };
        until("the database", READY_TIMEOUT, async || Ok(sql("postgres", "SELECT 1").ok())).await?;

        // Create the connections, tables and secrets that the examples refer to.
        blobs.connect(&secure, &[])?;
        blobs.connect(&secure, &["--local"])?;
        objects.create_bucket("raw")?;
        let mut connections = vec![("archive", "s3", format!("http://{}", objects.address))];
        for (name, tables) in TABLES {
            sql("postgres", &format!("CREATE DATABASE {name}"))?;
            sql(name, tables)?;
            connections.push((name, "pg", format!("{}/{name}", database.address)));
        }
        let key = || fs::File::open(dir.join("key"));
        for (name, kind, endpoint) in connections {
            let mut command = secure.command(&secure.socket);
            command.args(["connection", "set", name, "--kind", kind, "--account", "postgres"]);
            check_output(&command.args(["--endpoint", &endpoint]).stdin(key()?).output()?, exit::OK, &[])?;
        }
        fs::write(dir.join("url"), format!("postgresql://postgres@127.0.0.1:{port}/crm"))?;
        check_output(&secure.local(&["secret", "set", "crm-url", "--file", "url"])?, exit::OK, &[])?;
        check_output(&secure.local(&["secret", "set", "mask-key", "--file", "key"])?, exit::OK, &[])?;

        // Create their inputs: 40 files, two CSV files with one invalid row, and an archive on a web server.
        fs::create_dir_all(dir.join("data/orders/deep"))?;
        (0..40).try_for_each(|n| fs::write(dir.join(format!("data/orders/deep/{n}.json")), n.to_string()))?;
        // Make the directory world-writable, because each run has its own user ID.
        fs::set_permissions(dir.join("data"), fs::Permissions::from_mode(0o777))?;
        fs::create_dir(dir.join("inbox"))?;
        for (name, text) in
            [("1.csv", "id,amount\n1,2.50\n2,many\n"), ("2.csv", "amount,id\n7,3\n"), ("_SUCCESS", "")]
        {
            fs::write(dir.join("inbox").join(name), text)?;
        }
        check_output(&secure.local(&["cp", "inbox/", "az://lake/inbox/2026-01-31/"])?, exit::OK, &[])?;
        check_output(&secure.local(&["cp", "data/orders/", "texts.zip", "--pack"])?, exit::OK, &[])?;
        let archive = fs::read(dir.join("texts.zip"))?;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let web = format!("http://{}", listener.local_addr()?);
        let router = Router::new().route("/texts.zip", get(async move || archive));
        Tasks::new().spawn("web", OnFailure::Log, async move { axum::serve(listener, router).await });

        let submitter = secure.submitter("default")?;

        // The order matters, because some examples read what earlier ones have written.
        for name in [
            "copy-directory",
            "sync-stores",
            "backup",
            "restore",
            "copy-table",
            "load-table",
            "export-table",
            "unpack",
            "dump-database",
        ] {
            let spec = fs::read_to_string(programs::repository().join(format!("examples/jobs/{name}.yaml")))?
                .replace("    transfer:", "    network: host\n    transfer:")
                .replace("/data/", &format!("{}/data/", dir.display()))
                .replace("https://example.org", &web)
                .replace("pg_dump", &tools.join("pg_dump").display().to_string());
            fs::write(dir.join("example.yaml"), spec)?;
            check_output(
                &submitter(&["job", "run", "example.yaml", "--wait", "--as-of", "2026-01-31T00:00"])?,
                exit::OK,
                &["succeeded"],
            )?;
        }

        let same =
            Command::new("diff").args(["-r", "data/orders", "data/restored"]).current_dir(&dir).output()?;
        ensure!(same.status.success(), "{same:?}");

        // All 500 addresses are still distinct, and none contains an `@`.
        let summary = "SELECT count(*), count(DISTINCT mail), bool_or(mail LIKE '%@%') FROM customers";
        ensure!(sql("dwh", summary)? == "500|500|f", "the email addresses were not hashed");

        // The valid payments are (1, 2.50) and (3, 7). The invalid one goes to `bad-rows.csv`.
        ensure!(sql("dwh", "SELECT sum(id), sum(amount) FROM payments")? == "4|9.50");
        let bad = submitter(&["run", "files", "cat", "load-table", "work/bad-rows.csv", "--task", "load"])?;
        check_output(&bad, exit::OK, &["2,many", "is not a number"])?;
        for (from, expected) in [("reports", "Norway"), ("dumps", "CREATE TABLE public.customers")] {
            check_output(
                &secure.local(&["cp", &format!("az://lake/{from}/"), from])?,
                exit::OK,
                &["complete: 1 file"],
            )?;
            let file = fs::read_dir(dir.join(from))?.next().transpose()?.map(|file| file.path());
            let text = fs::read_to_string(file.unwrap_or_default())?;
            ensure!(text.contains(expected), "{text}");
        }
        check_output(
            &secure.local(&["cp", "--verify", "data/orders/", "az://lake/texts/"])?,
            exit::OK,
            &["verified: 40 files"],
        )?;
        check_output(&submitter(&["transfer", "verify", "sync-stores"])?, exit::OK, &["verified"])?;
        check_output(
            &submitter(&["transfer", "plan", "copy-directory"])?,
            exit::OK,
            &["0 of 40 files (0 bytes)"],
        )
    });
}

#[test]
fn verify_reads_the_dated_paths_of_a_deployed_job() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let _node = secure.node("a").await?;
        let data = secure.dir.join("data");
        fs::create_dir_all(data.join("in"))?;
        fs::write(data.join("in/orders"), "original")?;
        fs::set_permissions(&data, fs::Permissions::from_mode(0o777))?;

        // At 02:00 in Tokyo, it is still the previous day in UTC. A path with a window declares an output.
        for (name, day) in [("dated", "${run.date}"), ("windowed", "${window:%Y-%m-%d}")] {
            let root = data.display();
            let spec = format!(
                "apiVersion: berth/v1\nkind: Job\nname: {name}\n\
                 schedule: {{ cron: '0 2 * * *', timezone: Asia/Tokyo }}\n\
                 tasks: [{{ name: copy, transfer: {{ from: '{root}/in/', to: '{root}/{name}-{day}/' }} }}]"
            );
            fs::write(secure.dir.join("job.yaml"), spec)?;
            check_output(&secure.local(&["job", "apply", "job.yaml"])?, exit::OK, &[])?;
            let run = secure.local(&["job", "run", name, "--wait", "--as-of", "2026-01-31"])?;
            check_output(&run, exit::OK, &["succeeded"])?;

            // `verify` checks the run's directory. `plan` is for a new run, whose directory is still empty.
            check_output(&secure.local(&["transfer", "verify", name])?, exit::OK, &["verified: 1 file"])?;
            check_output(&secure.local(&["transfer", "plan", name])?, exit::OK, &["1 of 1 file"])?;
        }
        Ok(())
    });
}

/// A job with transfers in groups, behind conditions and in `finally`. `ROOT` stands for the data directory.
const CONTROL_FLOW_JOB: &str = "\
apiVersion: berth/v1
kind: Job
name: flow
tasks:
  - name: prepare
    tasks: [{ name: probe, exec: { command: [sh, -c, 'echo size=small > $BERTH_OUTPUT'] } }]
  - name: grouped
    after: [prepare]
    tasks: [{ name: copy, transfer: { from: 'ROOT/in/', to: 'ROOT/${job.name}-grouped/' } }]
  - name: mapped
    for_each: [de, fr]
    allow_failure: true
    tasks:
      - { name: first, exec: { command: [echo] } }
      - { name: copy, after: [first], transfer: { from: 'ROOT/in/', to: 'ROOT/${job.name}-${task.value}/' } }
  - name: small
    after: [prepare]
    if: tasks.prepare.probe.outputs.size == 'small'
    transfer: { from: 'ROOT/in/', to: 'ROOT/small/' }
  - name: large
    after: [prepare]
    if: tasks.prepare.probe.outputs.size == 'large'
    transfer: { from: 'ROOT/in/', to: 'ROOT/large/' }
finally:
  - { name: archive, transfer: { from: 'ROOT/in/', to: 'ROOT/${run.id}/' } }
";

#[test]
fn plan_and_verify_cover_groups_conditions_and_finally() {
    with_cluster(0, async |cluster| {
        let secure = SecureServer::start(cluster).await?;
        let _node = secure.node("a").await?;
        let data = secure.dir.join("data");
        fs::create_dir_all(data.join("in"))?;
        fs::write(data.join("in/orders"), "original")?;
        fs::set_permissions(&data, fs::Permissions::from_mode(0o777))?;

        let spec = CONTROL_FLOW_JOB.replace("ROOT", &data.display().to_string());
        fs::write(secure.dir.join("job.yaml"), spec)?;
        check_output(&secure.local(&["job", "run", "job.yaml", "--wait"])?, exit::OK, &["succeeded"])?;
        let reports = |output: &Output, task: &str, result: &str| {
            let text = [&*output.stdout, &*output.stderr].map(String::from_utf8_lossy).concat();
            text.lines().any(|line| line.contains(task) && line.contains(result))
        };

        // `large` has never run, so its file is still to be copied.
        let plan = secure.local(&["transfer", "plan", "flow"])?;
        check_output(&plan, exit::OK, &["1 of 1 file"])?;
        ensure!(!data.join("large/orders").exists(), "the plan copied a file");

        let verify = secure.local(&["transfer", "verify", "flow"])?;
        check_output(&verify, exit::OK, &["skipping task `large`"])?;
        ensure!(reports(&verify, "archive", "verified: 1 file"), "{verify:?}");
        for task in ["grouped.copy", "mapped.copy[de]", "mapped.copy[fr]", "small"] {
            ensure!(reports(&plan, task, "0 of 1 file"), "{task}: {plan:?}");
            ensure!(reports(&verify, task, "verified: 1 file"), "{task}: {verify:?}");
        }

        fs::write(data.join("flow-fr/orders"), "tampered")?;
        check_output(&secure.local(&["transfer", "verify", "flow"])?, exit::RUN_FAILED, &["differs"])
    });
}
