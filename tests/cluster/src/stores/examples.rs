//! The specs of `berth job example`, each with real stores.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::sync::{Arc, PoisonError};

use anyhow::{Result, ensure};
use axum::Router;
use axum::routing::get;
use berth_daemon::tasks::{OnFailure, Tasks};

use crate::cli::command_line::says;
use crate::harness::cluster::{READY_WITHIN, with_cluster};
use crate::harness::programs;
use crate::harness::secure_cluster::Guarded;
use crate::harness::waiting::until;
use crate::stores::transfers::{Documents, Service, named, search_index};

/// What the databases have before anything is copied.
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
fn each_example_for_common_work_does_what_it_says() {
    with_cluster(0, async |cluster| {
        let Some(blobs) = Service::blobs(cluster.path()).await? else { return Ok(()) };
        let Some(objects) = Service::objects(cluster.path()).await? else { return Ok(()) };
        let Some(tools) = named("BERTH_TEST_POSTGRES")? else { return Ok(()) };
        let database = Service::database(&tools, cluster.path()).await?;
        let documents = Documents::default();
        let search = search_index(Arc::clone(&documents)).await?;
        let guarded = Guarded::start(cluster).await?;
        let _node = guarded.node("a").await?;
        let place = guarded.place.clone();
        let port = database.address.port().to_string();
        let sql = |database: &str, text: &str| -> Result<String> {
            let mut psql = Command::new(tools.join("psql"));
            psql.args(["-h", "127.0.0.1", "-p", &port, "-U", "postgres", "-At", "-v", "ON_ERROR_STOP=1"]);
            let told = psql.args(["-d", database, "-c", text]).output()?;
            ensure!(told.status.success(), "{text}: {told:?}");
            Ok(String::from_utf8(told.stdout)?.trim().to_owned())
        };
        until("the database", READY_WITHIN, async || Ok(sql("postgres", "SELECT 1").ok())).await?;

        blobs.connect(&guarded, &[])?;
        blobs.connect(&guarded, &["--local"])?;
        objects.bucket("raw")?;
        let endpoint = |at: &dyn std::fmt::Display| format!("http://{at}");
        let mut connections =
            vec![("archive", "s3", endpoint(&objects.address)), ("search", "es", endpoint(&search))];
        for (name, tables) in TABLES {
            sql("postgres", &format!("CREATE DATABASE {name}"))?;
            sql(name, tables)?;
            connections.push((name, "pg", format!("{}/{name}", database.address)));
        }
        let key = || fs::File::open(place.join("key"));
        for (name, kind, endpoint) in connections {
            let mut command = guarded.command(&guarded.socket);
            command.args(["connection", "set", name, "--kind", kind, "--account", "postgres"]);
            says(&command.args(["--endpoint", &endpoint]).stdin(key()?).output()?, 0, &[])?;
        }
        fs::write(place.join("url"), format!("postgresql://postgres@127.0.0.1:{port}/crm"))?;
        says(&guarded.local(&["secret", "set", "crm-url", "--file", "url"])?, 0, &[])?;

        fs::create_dir_all(place.join("data/orders/deep"))?;
        (0..40)
            .try_for_each(|n| fs::write(place.join(format!("data/orders/deep/{n}.json")), n.to_string()))?;
        // Each run has a user of its own.
        fs::set_permissions(place.join("data"), fs::Permissions::from_mode(0o777))?;
        fs::create_dir(place.join("inbox"))?;
        for (name, text) in
            [("1.csv", "id,amount\n1,2.50\n2,many\n"), ("2.csv", "amount,id\n7,3\n"), ("_SUCCESS", "")]
        {
            fs::write(place.join("inbox").join(name), text)?;
        }
        says(&guarded.local(&["cp", "inbox/", "az://lake/inbox/2026-01-31/"])?, 0, &[])?;
        says(&guarded.local(&["cp", "data/orders/", "texts.zip", "--pack"])?, 0, &[])?;
        let archive = fs::read(place.join("texts.zip"))?;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let web = format!("http://{}", listener.local_addr()?);
        let router = Router::new().route("/texts.zip", get(async move || archive));
        Tasks::new().spawn("web", OnFailure::Log, async move { axum::serve(listener, router).await });

        for name in [
            "copy-folder",
            "sync-stores",
            "backup",
            "restore",
            "copy-table",
            "load-table",
            "export-table",
            "unpack",
            "index-table",
            "dump-database",
        ] {
            let spec = fs::read_to_string(programs::repository().join(format!("examples/jobs/{name}.yaml")))?
                .replace("    transfer:", "    network: host\n    transfer:")
                .replace("/data/", &format!("{}/data/", place.display()))
                .replace("https://example.org", &web)
                .replace("pg_dump", &tools.join("pg_dump").display().to_string());
            fs::write(place.join("example.yaml"), spec)?;
            says(
                &guarded.local(&["job", "run", "example.yaml", "--wait", "--as-of", "2026-01-31"])?,
                0,
                &["succeeded"],
            )?;
        }

        let same =
            Command::new("diff").args(["-r", "data/orders", "data/restored"]).current_dir(&place).output()?;
        ensure!(same.status.success(), "{same:?}");
        let sum = "SELECT count(*), count(DISTINCT mail), bool_or(mail LIKE '%@%') FROM customers";
        ensure!(sql("dwh", sum)? == "500|500|f", "the addresses are hashes");
        ensure!(sql("dwh", "SELECT sum(id), sum(amount) FROM payments")? == "4|9.50");
        ensure!(documents.lock().unwrap_or_else(PoisonError::into_inner).len() == 500);
        let bad =
            guarded.local(&["run", "files", "cat", "load-table", "work/bad-rows.csv", "--task", "load"])?;
        says(&bad, 0, &["2,many", "invalid input syntax"])?;
        for (from, wanted) in [("reports", "Norway"), ("dumps", "CREATE TABLE public.customers")] {
            says(&guarded.local(&["cp", &format!("az://lake/{from}/"), from])?, 0, &["complete: 1 file"])?;
            let file = fs::read_dir(place.join(from))?.next().transpose()?.map(|file| file.path());
            let text = fs::read_to_string(file.unwrap_or_default())?;
            ensure!(text.contains(wanted), "{text}");
        }
        says(
            &guarded.local(&["cp", "--verify", "data/orders/", "az://lake/texts/"])?,
            0,
            &["verified: 40 files"],
        )?;
        says(&guarded.local(&["transfer", "verify", "sync-stores"])?, 0, &["verified"])?;
        says(&guarded.local(&["transfer", "plan", "copy-folder"])?, 0, &["of 40 files 0"])
    });
}
