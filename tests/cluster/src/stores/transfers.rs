//! Copies between stores. `BERTH_TEST_AZURITE` and `BERTH_TEST_MOTO` name the programs of a blob service and an object service.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Result, ensure};
use axum::Router;
use axum::extract::State;
use axum::routing::post;
use berth_daemon::tasks::{OnFailure, Tasks};
use nix::unistd::{Uid, User, chown};
use serde_json::Value;

use crate::cli::command_line::says;
use crate::harness::cluster::{READY_WITHIN, with_cluster};
use crate::harness::daemon::Daemon;
use crate::harness::secure_cluster::Guarded;
use crate::harness::waiting::until;
use crate::harness::{ports, programs};

const ACCOUNT: &str = "devstoreaccount1";
/// The key that all installations of the emulator have.
const KEY: &str = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw==";
/// How long a copy may take here, with the lease of a lost node.
const COPIED_WITHIN: Duration = Duration::from_secs(120);
const FILES: usize = 3000;

/// What a variable names. `None` if this machine has it not.
#[expect(clippy::print_stderr, reason = "whoever reads the result wants to know")]
pub(crate) fn named(variable: &str) -> Result<Option<PathBuf>> {
    let found = std::env::var_os(variable).map(PathBuf::from);
    if found.is_none() {
        let ci = std::env::var("CI").is_ok_and(|value| value == "true" || value == "1");
        ensure!(!ci, "{variable} names nothing, and CI must not skip");
        eprintln!("SKIPPED: no store: run `cargo xtask setup` and set {variable}");
    }
    Ok(found)
}

/// A store that ends with the test.
pub(crate) struct Service {
    pub(crate) address: SocketAddr,
    _daemon: Daemon,
}

impl Service {
    /// Starts the program that a variable names, with these arguments. `None` if it is not here.
    async fn start(
        variable: &str,
        dir: &Path,
        arguments: impl FnOnce(SocketAddr) -> Vec<String>,
    ) -> Result<Option<Service>> {
        let Some(program) = named(variable)? else { return Ok(None) };
        let address = ports::free();
        let mut command = Command::new(program);
        command.args(arguments(address)).current_dir(dir).stdout(Stdio::null());
        Service::of(&mut command, address, &dir.join(format!("{variable}.log"))).await.map(Some)
    }

    async fn of(command: &mut Command, address: SocketAddr, log: &Path) -> Result<Service> {
        let daemon = Daemon::start("the store", command, log)?;
        until("the store", READY_WITHIN, async || Ok(TcpStream::connect(address).is_ok().then_some(())))
            .await?;
        Ok(Service { address, _daemon: daemon })
    }

    pub(crate) async fn blobs(dir: &Path) -> Result<Option<Service>> {
        let flags = "--silent --skipApiVersionCheck --disableTelemetry --location blobs --blobHost 127.0.0.1 --blobPort";
        let flags = |address: SocketAddr| {
            flags.split(' ').map(str::to_owned).chain([address.port().to_string()]).collect()
        };
        Service::start("BERTH_TEST_AZURITE", dir, flags).await
    }

    /// A database server whose user `postgres` needs no password. Its programs run as nobody else than that user, because they
    /// refuse to be root.
    pub(crate) async fn database(programs: &Path, dir: &Path) -> Result<Service> {
        let (address, data) = (ports::free(), dir.join("database"));
        fs::create_dir(&data)?;
        let user = User::from_name("postgres")?.filter(|_| Uid::effective().is_root());
        if let Some(user) = &user {
            chown(&data, Some(user.uid), Some(user.gid))?;
        }
        let program = |name: &str| {
            let mut command = Command::new(programs.join(name));
            #[expect(clippy::disallowed_methods, reason = "a test process is small, and forks fast enough")]
            if let Some(user) = &user {
                command.uid(user.uid.as_raw()).gid(user.gid.as_raw());
            }
            command.current_dir(&data).stdout(Stdio::null());
            command
        };
        let made = program("initdb").args(["-A", "trust", "-U", "postgres", "-D"]).arg(&data).output()?;
        ensure!(made.status.success(), "{made:?}");
        let mut server = program("postgres");
        server.arg("-D").arg(&data).args([
            "-c",
            "listen_addresses=127.0.0.1",
            "-c",
            "unix_socket_directories=",
        ]);
        server.args(["-p", &address.port().to_string()]);
        Service::of(&mut server, address, &dir.join("database.log")).await
    }

    pub(crate) async fn objects(dir: &Path) -> Result<Option<Service>> {
        let flags = |address: SocketAddr| {
            ["-H", "127.0.0.1", "-p", &address.port().to_string()].map(str::to_owned).into()
        };
        Service::start("BERTH_TEST_MOTO", dir, flags).await
    }

    /// Makes a bucket of an object service.
    pub(crate) fn bucket(&self, name: &str) -> Result<()> {
        let mut service = TcpStream::connect(self.address)?;
        write!(
            service,
            "PUT /{name} HTTP/1.1\r\nHost: s3\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
        )?;
        let mut answer = String::new();
        service.read_to_string(&mut answer)?;
        ensure!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        Ok(())
    }

    /// Adds the connection `lake`, for the tenant or, with `--local`, for the user.
    pub(crate) fn connect(&self, guarded: &Guarded, flags: &[&str]) -> Result<()> {
        let key = guarded.place.join("key");
        fs::write(&key, KEY)?;
        let mut command = guarded.command(&guarded.socket);
        command.args([
            "connection",
            "set",
            "lake",
            "--endpoint",
            &format!("http://{}/{ACCOUNT}", self.address),
            "--account",
            ACCOUNT,
        ]);
        says(&command.args(flags).stdin(fs::File::open(key)?).output()?, 0, &["lake: set"])
    }
}

/// A folder with many small files and a large one.
fn a_folder(place: &Path) -> Result<PathBuf> {
    let folder = place.join("orders");
    for n in 0..FILES {
        let dir = folder.join(format!("day-{}", n % 30));
        fs::create_dir_all(&dir)?;
        fs::write(dir.join(format!("{n}.json")), format!("{{\"order\": {n}}}"))?;
    }
    let large: Vec<u8> = (0u32..5_000_000).flat_map(u32::to_le_bytes).collect();
    fs::write(folder.join("large & old.bin"), large)?;
    Ok(folder)
}

fn spec(name: &str, from: &str, to: &str) -> String {
    format!(
        "apiVersion: berth/v1\nkind: Job\nname: {name}\ntasks:\n  - name: copy\n    network: host\n    transfer: {{ from: {from:?}, to: {to:?} }}\n"
    )
}

#[test]
fn a_copy_goes_on_at_another_node_when_its_own_is_lost() {
    with_cluster(0, async |cluster| {
        let Some(service) = Service::blobs(cluster.path()).await? else { return Ok(()) };
        let guarded = Guarded::start(cluster).await?;
        let folder = a_folder(&guarded.place)?;
        let mut first = guarded.node("a").await?;
        let text = spec("up", &format!("{}/", folder.display()), "az://lake/raw/orders/");
        fs::write(guarded.place.join("up.yaml"), text)?;
        let run = ["job", "run", "up.yaml"];
        says(&guarded.local(&run)?, 4, &["has no connection `lake`", "berth connection set lake"])?;
        service.connect(&guarded, &[])?;
        says(&guarded.local(&run)?, 0, &[])?;
        let seen = async |what: &str, wanted: &dyn Fn(&Value) -> bool| {
            until(what, COPIED_WITHIN, async || {
                let shown = guarded.local(&["run", "show", "up", "--tasks", "-o", "json"])?;
                let shown: Value = serde_json::from_slice(&shown.stdout)?;
                Ok(wanted(&shown).then_some(shown))
            })
            .await
        };
        let done = |run: &Value| run["running_tasks"][0]["progress"]["done"].as_u64();
        seen("the progress of the copy", &|run| done(run).is_some_and(|done| done > 1000)).await?;
        first.lose()?;
        let _second = guarded.node("b").await?;
        let ended = seen("the end of the copy", &|run| run["state"] == "ended").await?;
        let task = &ended["all_tasks"][0];
        ensure!(task["reason"]["word"] == "succeeded" && task["attempts"][1]["node"] == "b", "{ended:#}");
        let output =
            |name: &str| task["outputs"][name][0].as_str().and_then(|text| text.parse::<usize>().ok());
        ensure!(output("files") == Some(FILES + 1), "{task:#}");
        ensure!(output("copied").is_some_and(|copied| copied <= FILES), "it began again: {task:#}");

        // A person gets it back, without a server.
        service.connect(&guarded, &["--local"])?;
        let back = ["cp", "az://lake/raw/orders/", "back/", "--include", "day-1*/", "--include", "*.bin"];
        says(&guarded.local(&back)?, 0, &["complete: 1101 files"])?;
        let same =
            Command::new("diff").args(["-r", "back", "orders"]).current_dir(&guarded.place).output()?;
        let told = String::from_utf8(same.stdout)?;
        let is_left_out = |line: &str| line.starts_with("Only in orders: day-");
        ensure!(told.lines().count() == 19 && told.lines().all(is_left_out), "{told}");
        Ok(())
    });
}

#[test]
fn a_person_copies_a_folder_to_an_object_service_and_back() {
    with_cluster(0, async |cluster| {
        let Some(service) = Service::objects(cluster.path()).await? else { return Ok(()) };
        service.bucket("raw")?;
        let folder = cluster.directory("in")?;
        fs::create_dir(folder.join("deep"))?;
        for n in 0..50 {
            fs::write(folder.join(format!("deep/{n} +&.txt")), n.to_string())?;
        }
        fs::write(folder.join("large"), vec![7; 20 << 20])?;
        let berth = |arguments: &[&str]| -> Result<std::process::Output> {
            let mut command = cluster.command();
            command.args(arguments).env("HOME", cluster.path()).env_remove("BERTH_SERVER");
            Ok(command.stdin(fs::File::open(cluster.path().join("key"))?).output()?)
        };
        fs::write(cluster.path().join("key"), "secret")?;
        let endpoint = format!("http://{}", service.address);
        let connect = ["connection", "set", "s", "--local", "--kind", "s3", "--account", "me", "--endpoint"];
        says(&berth(&[&connect[..], &[&endpoint]].concat())?, 0, &[])?;
        says(&berth(&["cp", "in/", "s3://s/raw/x/"])?, 0, &["complete: 51 files", "51 copied now"])?;
        says(&berth(&["cp", "in/", "s3://s/raw/x/"])?, 0, &["complete: 51 files", "0 copied now"])?;
        says(&berth(&["cp", "s3://s/raw/x/", "out/"])?, 0, &["complete: 51 files"])?;
        let same = Command::new("diff").args(["-r", "in", "out"]).current_dir(cluster.path()).output()?;
        ensure!(same.status.success(), "{same:?}");
        says(&berth(&["cp", "az://s/raw/x/", "out/"])?, 2, &["is for s3://"])?;
        says(&berth(&["cp", "s3://s/raw/none", "out/"])?, 4, &["does not exist", "end it with a slash"])
    });
}

#[test]
fn a_task_waits_for_its_files_and_what_follows_waits_for_the_result() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "2")?;
        cluster.node_ready("a").await?;
        let place = cluster.directory("inbox")?;
        let (shown, out) = (place.display(), cluster.directory("out")?.join("sum"));
        let out = out.display();
        let spec = format!(
            "apiVersion: berth/v1\nkind: Job\nname: load\ntasks:\n  - name: load\n    \
             preconditions: {{ for: [{{ exists: {shown}/, min_count: 2 }}], every: 1s }}\n    \
             exec: {{ command: [sh, -c, 'cat {shown}/* > {out}'] }}\n    \
             postconditions: {{ for: {{ exists: {out}, min_size: 4B }}, timeout: 10s, every: 1s }}\n  \
             - {{ name: last, after: [load], exec: {{ command: [cat, {out}] }} }}\n"
        );
        fs::write(cluster.path().join("load.yaml"), spec)?;
        says(&cluster.berth(&["job", "run", "load.yaml"])?, 0, &[])?;
        fs::write(place.join("1"), "a\n")?;
        until("a look at the files", COPIED_WITHIN, async || {
            let told = cluster.berth(&["run", "show", "load"])?;
            Ok(String::from_utf8_lossy(&told.stdout).contains("has 1 of 2 files").then_some(()))
        })
        .await?;
        fs::write(place.join("2"), "b\n")?;
        says(&cluster.berth(&["run", "wait", "load"])?, 0, &["succeeded"])?;
        says(&cluster.berth(&["logs", "load", "--task", "last"])?, 0, &["a\nb\n"])?;
        if Uid::effective().is_root() {
            for (path, code, words) in
                [(format!("{shown}/*.lock"), 0, "succeeded"), ("/srv/lock".into(), 20, "do not see")]
            {
                let task = format!("{{ name: look, wait: {{ for: {{ absent: '{path}' }}, timeout: 1s }} }}");
                let spec = format!("apiVersion: berth/v1\nkind: Job\nname: lock\ntasks: [{task}]\n");
                fs::write(cluster.path().join("lock.yaml"), spec)?;
                says(&cluster.berth(&["job", "run", "lock.yaml", "--wait"])?, code, &[words])?;
            }
        }
        Ok(())
    });
}

#[test]
fn a_table_comes_whole_or_not_at_all() {
    with_cluster(0, async |cluster| {
        let Some(programs) = named("BERTH_TEST_POSTGRES")? else { return Ok(()) };
        let service = Service::database(&programs, cluster.path()).await?;
        let sql = |database: &str, text: &str| -> Result<String> {
            let mut psql = Command::new(programs.join("psql"));
            psql.args([
                "-h",
                "127.0.0.1",
                "-U",
                "postgres",
                "-At",
                "-v",
                "ON_ERROR_STOP=1",
                "-d",
                database,
                "-c",
                text,
            ]);
            let told = psql.args(["-p", &service.address.port().to_string()]).output()?;
            ensure!(told.status.success(), "{text}: {told:?}");
            Ok(String::from_utf8(told.stdout)?.trim().to_owned())
        };
        until("the database", READY_WITHIN, async || Ok(sql("postgres", "SELECT 1").ok())).await?;
        sql("postgres", "CREATE DATABASE crm")?;
        sql("postgres", "CREATE DATABASE dwh")?;
        sql("crm", "CREATE TABLE orders (id bigint, \"full name\" text, price numeric(10,2))")?;
        sql(
            "crm",
            "INSERT INTO orders SELECT n, E'a \"b\", c\\n' || n, n * 1.5 FROM generate_series(1, 20000) n",
        )?;
        fs::write(cluster.path().join("key"), "secret")?;
        let berth = |arguments: &[&str]| -> Result<std::process::Output> {
            let mut command = cluster.command();
            command.args(arguments).env("HOME", cluster.path()).env_remove("BERTH_SERVER");
            Ok(command.stdin(fs::File::open(cluster.path().join("key"))?).output()?)
        };
        for database in ["crm", "dwh"] {
            let endpoint = format!("{}/{database}", service.address);
            let connect = ["connection", "set", database, "--local", "--kind", "pg", "--account", "postgres"];
            says(&berth(&[&connect[..], &["--endpoint", &endpoint]].concat())?, 0, &[])?;
        }
        let sum = "SELECT count(*), sum(price), sum(length(\"full name\")) FROM orders";
        let wanted = sql("crm", sum)?;
        for _ in 0..2 {
            says(&berth(&["cp", "pg://crm/orders", "pg://dwh/orders"])?, 0, &["20000 rows"])?;
            ensure!(sql("dwh", sum)? == wanted, "the rows were replaced, not added");
        }
        says(&berth(&["cp", "pg://crm/public.orders", "out/"])?, 0, &["complete: 1 file"])?;
        says(&berth(&["cp", "out/orders.csv", "pg://dwh/orders", "--append"])?, 0, &["20000 rows"])?;
        ensure!(sql("dwh", "SELECT count(*), count(DISTINCT id) FROM orders")? == "40000|20000");
        let csv = fs::read_to_string(cluster.path().join("out/orders.csv"))?;
        fs::write(cluster.path().join("bad.csv"), csv + "x,y,z\n")?;
        says(&berth(&["cp", "bad.csv", "pg://dwh/orders"])?, 1, &["invalid input syntax", "line"])?;
        ensure!(sql("dwh", "SELECT count(*) FROM orders")? == "40000", "nothing has changed");
        for file in ["orders.csv.gz", "orders.ndjson.zst"] {
            says(&berth(&["cp", "pg://crm/orders", file])?, 0, &["complete: 1 file"])?;
            says(&berth(&["cp", file, "pg://dwh/orders"])?, 0, &["20000 rows"])?;
            let bytes = fs::read(cluster.path().join(file))?;
            fs::write(cluster.path().join(file), &bytes[..bytes.len() / 2])?;
            ensure!(!berth(&["cp", file, "pg://dwh/orders"])?.status.success(), "half of {file} was taken");
            ensure!(sql("dwh", sum)? == wanted, "{file}");
        }
        says(&berth(&["cp", "pg://crm/none", "out/"])?, 4, &["does not exist"])
    });
}

/// The documents that a search index was given, by their ids.
pub(crate) type Documents = Arc<Mutex<BTreeMap<String, Value>>>;

/// Takes documents as a search index does.
pub(crate) async fn search_index(documents: Documents) -> Result<SocketAddr> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let bulk = async |State(documents): State<Documents>, body: String| {
        let lines: Vec<Value> = body.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        let items = lines.chunks(2).map(|pair| {
            let id = pair[0]["index"]["_id"].as_str().unwrap_or_default().to_owned();
            documents.lock().unwrap_or_else(PoisonError::into_inner).insert(id.clone(), pair[1].clone());
            serde_json::json!({ "index": { "_id": id, "status": 201 } })
        });
        serde_json::json!({ "errors": false, "items": items.collect::<Vec<_>>() }).to_string()
    };
    let router = Router::new().route("/{index}/_bulk", post(bulk)).with_state(documents);
    Tasks::new().spawn("search", OnFailure::Log, async move { axum::serve(listener, router).await });
    Ok(address)
}

#[test]
fn the_example_brings_pages_from_a_folder_an_archive_and_a_table_into_a_search_index() {
    with_cluster(0, async |cluster| {
        let Some(blobs) = Service::blobs(cluster.path()).await? else { return Ok(()) };
        let Some(programs) = named("BERTH_TEST_POSTGRES")? else { return Ok(()) };
        let database = Service::database(&programs, cluster.path()).await?;
        let documents = Documents::default();
        let search = search_index(Arc::clone(&documents)).await?;
        let guarded = Guarded::start(cluster).await?;
        let mut first = guarded.sharing_node("a").await?;

        let page = |n: usize| {
            format!(
                "<html><head><title>Page {n}</title>\n<meta name=\"author\" content=\"{}\"></head>\n<body><p>It is \"number\" <b>{n}</b>.</p></body></html>",
                n % 2
            )
        };
        for (folder, numbers) in [("pages", 0..230), ("zipped", 230..250)] {
            let folder = guarded.place.join(folder);
            fs::create_dir(&folder)?;
            numbers.into_iter().try_for_each(|n| fs::write(folder.join(format!("{n}.html")), page(n)))?;
        }
        blobs.connect(&guarded, &["--local"])?;
        blobs.connect(&guarded, &[])?;
        says(&guarded.local(&["cp", "pages/", "az://lake/web/pages/"])?, 0, &[])?;
        says(&guarded.local(&["cp", "zipped/", "more.zip", "--pack"])?, 0, &[])?;
        says(&guarded.local(&["cp", "more.zip", "az://lake/web/"])?, 0, &[])?;
        let mut psql = Command::new(programs.join("psql"));
        psql.args(["-h", "127.0.0.1", "-U", "postgres", "-p", &database.address.port().to_string(), "-c"]);
        let table = "CREATE TABLE authors AS SELECT * FROM (VALUES (0, 'Ann'), (1, 'Bo')) AS a (id, name)";
        until("the table", READY_WITHIN, async || {
            Ok(psql.arg(table).output()?.status.success().then_some(()))
        })
        .await?;
        let connect = |name: &str, kind: &str, endpoint: &str| -> Result<()> {
            let mut command = guarded.command(&guarded.socket);
            command.args([
                "connection",
                "set",
                name,
                "--kind",
                kind,
                "--endpoint",
                endpoint,
                "--account",
                "postgres",
            ]);
            says(&command.stdin(fs::File::open(guarded.place.join("key"))?).output()?, 0, &[])
        };
        connect("crm", "pg", &format!("{}/postgres", database.address))?;
        connect("search", "es", &format!("http://{search}"))?;

        // The stores are on this machine, which tasks usually do not reach.
        let examples = programs::repository().join("examples");
        let spec = fs::read_to_string(examples.join("search.yaml"))?
            .replace("    transfer:", "    network: host\n    transfer:");
        fs::write(guarded.place.join("search.yaml"), spec)?;
        let scripts = ["-r", &examples.join("search").display().to_string(), "search"].map(str::to_owned);
        ensure!(Command::new("cp").args(scripts).current_dir(&guarded.place).status()?.success());
        // Long enough to be seen at work.
        let clean = guarded.place.join("search/clean.sh");
        fs::write(&clean, format!("sleep 3\n{}", fs::read_to_string(&clean)?))?;
        says(&guarded.local(&["job", "run", "search.yaml"])?, 0, &[])?;
        until("the cleaning of pages", COPIED_WITHIN, async || {
            let shown = guarded.local(&["run", "show", "search", "--tasks", "-o", "json"])?;
            let shown: Value = serde_json::from_slice(&shown.stdout)?;
            let tasks = shown["all_tasks"].as_array().cloned().unwrap_or_default();
            Ok(tasks.iter().any(|task| task["name"] == "clean" && task["state"] == "running").then_some(()))
        })
        .await?;
        first.lose()?;
        let _second = guarded.sharing_node("b").await?;
        // It is in service until its lease has run out.
        until("the end of its lease", COPIED_WITHIN, async || {
            let removed = guarded.local(&["node", "remove", "--dead", "a"])?;
            Ok(removed.status.success().then_some(()))
        })
        .await?;
        says(&guarded.local(&["run", "wait", "search"])?, 0, &["succeeded"])?;
        let documents = documents.lock().unwrap_or_else(PoisonError::into_inner);
        ensure!(documents.len() == 250, "{} documents", documents.len());
        let last = &documents["more/249.html"];
        ensure!(
            last["author"] == "Bo" && last["title"] == "Page 249" && last["text"] == "It is \"number\" 249 .",
            "{last}"
        );
        Ok(())
    });
}

#[test]
fn a_killed_berth_cp_leaves_neither_a_process_nor_its_key() {
    with_cluster(0, async |cluster| {
        // A service that never answers.
        let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
        let place = cluster.directory("temporary")?;
        let mut command = programs::command("berth");
        command.args(["cp", &format!("http://{}/x.csv", silent.local_addr()?), "out/"]).current_dir(&place);
        let mut copying = command.env("TMPDIR", &place).spawn()?;
        let files = || Ok::<_, anyhow::Error>(fs::read_dir(&place)?.count());
        let (_request, _) = silent.accept()?;
        ensure!(files()? == 1, "the order is in a directory of its own");
        copying.kill()?;
        copying.wait()?;
        until("nothing is left", COPIED_WITHIN, async || Ok((files()? == 0).then_some(()))).await
    });
}
