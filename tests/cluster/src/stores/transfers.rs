//! Transfers between stores. `BERTH_TEST_AZURITE` is the path of the Azure Blob Storage emulator, and
//! `BERTH_TEST_SEAWEEDFS` that of the S3 server.
//!
//! `with_cluster(n, ..)` starts `n` servers, and `add_agent(name, cpu)` adds a node.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};
use berth_test_support::{Capability, require_variable};
use nix::unistd::{Uid, User, chown};
use serde_json::Value;

use crate::cli::command_line::check_output;
use crate::harness::cluster::{READY_TIMEOUT, with_cluster};
use crate::harness::daemon::Daemon;
use crate::harness::secure_cluster::SecureServer;
use crate::harness::waiting::until;
use crate::harness::{exit, ports, programs};

pub(crate) const ACCOUNT: &str = "devstoreaccount1";
/// Azurite's well-known account key.
pub(crate) const KEY: &str =
    "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw==";
/// Timeout for a transfer. Long enough for a lost node's lease to expire.
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of small files in the source directory, and the number of subdirectories that they are spread over.
const FILES: usize = 3000;
const DAYS: usize = 30;

/// A store process that is killed when the test ends.
pub(crate) struct StoreServer {
    pub(crate) address: SocketAddr,
    _daemon: Daemon,
}

impl StoreServer {
    /// Starts the binary given by an environment variable. Returns `None` if the variable is unset.
    async fn start(
        variable: &str,
        dir: &Path,
        arguments: impl FnOnce(SocketAddr) -> Vec<String>,
    ) -> Result<Option<StoreServer>> {
        let Some(program) = require_variable(variable) else { return Ok(None) };
        let address = ports::free();
        let mut command = Command::new(program);
        command.args(arguments(address)).current_dir(dir).stdout(Stdio::null());
        StoreServer::spawn(&mut command, address, &dir.join(format!("{variable}.log"))).await.map(Some)
    }

    async fn spawn(command: &mut Command, address: SocketAddr, log: &Path) -> Result<StoreServer> {
        let daemon = Daemon::start("the store", command, log)?;
        until("the store", TRANSFER_TIMEOUT, async || Ok(TcpStream::connect(address).is_ok().then_some(())))
            .await?;
        Ok(StoreServer { address, _daemon: daemon })
    }

    pub(crate) async fn azurite(dir: &Path) -> Result<Option<StoreServer>> {
        let flags = "--silent --skipApiVersionCheck --disableTelemetry --location blobs --blobHost 127.0.0.1 --blobPort";
        let flags = |address: SocketAddr| {
            flags.split(' ').map(str::to_owned).chain([address.port().to_string()]).collect()
        };
        StoreServer::start("BERTH_TEST_AZURITE", dir, flags).await
    }

    pub(crate) async fn azurite_queues(dir: &Path) -> Result<Option<StoreServer>> {
        let Some(blobs) = require_variable("BERTH_TEST_AZURITE") else { return Ok(None) };
        let address = ports::free();
        let mut command = Command::new(blobs.with_file_name("azurite-queue"));
        command.args(["--silent", "--skipApiVersionCheck", "--disableTelemetry", "--inMemoryPersistence"]);
        command.args(["--queuePort", &address.port().to_string()]).current_dir(dir).stdout(Stdio::null());
        StoreServer::spawn(&mut command, address, &dir.join("queues.log")).await.map(Some)
    }

    /// Starts PostgreSQL with trust authentication. If the tests run as root, it runs as `postgres`, because
    /// it refuses to run as root.
    pub(crate) async fn postgres(programs: &Path, dir: &Path) -> Result<StoreServer> {
        let address = ports::free();
        let data = dir.join("database");
        fs::create_dir(&data)?;
        let user = if Uid::effective().is_root() { User::from_name("postgres")? } else { None };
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

        let init = program("initdb").args(["-A", "trust", "-U", "postgres", "-D"]).arg(&data).output()?;
        ensure!(init.status.success(), "{init:?}");

        let mut server = program("postgres");
        server.arg("-D").arg(&data).args([
            "-c",
            "listen_addresses=127.0.0.1",
            "-c",
            "unix_socket_directories=",
        ]);
        server.args(["-p", &address.port().to_string()]);
        StoreServer::spawn(&mut server, address, &dir.join("database.log")).await
    }

    /// Starts an S3 server that accepts any credentials.
    pub(crate) async fn seaweedfs(dir: &Path) -> Result<Option<StoreServer>> {
        let data = dir.join("objects");
        fs::create_dir(&data)?;
        let fixed = "server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false \
                     -master.electionTimeout=200ms -master.volumeSizeLimitMB=256 -volume.max=1000 \
                     -volume.minFreeSpace=0 -filer.localSocket=filer.sock -s3.localSocket=s3.sock -s3 \
                     -s3.iam=false -s3.port.iceberg=0";
        let flags = |address: SocketAddr| {
            let mut flags: Vec<String> = fixed.split(' ').map(str::to_owned).collect();
            for component in ["master", "volume", "filer", "s3"] {
                let http = if component == "s3" { address } else { ports::free() };
                flags.push(format!("-{component}.port={}", http.port()));
                flags.push(format!("-{component}.port.grpc={}", ports::free().port()));
            }
            flags
        };
        StoreServer::start("BERTH_TEST_SEAWEEDFS", &data, flags).await
    }

    pub(super) async fn mongodb(dir: &Path) -> Result<Option<StoreServer>> {
        let data = dir.join("mongodb");
        fs::create_dir(&data)?;
        let flags = |address: SocketAddr| {
            let fixed = ["--bind_ip=127.0.0.1", "--nounixsocket", "--dbpath=."].map(str::to_owned);
            fixed.into_iter().chain([format!("--port={}", address.port())]).collect()
        };
        StoreServer::start("BERTH_TEST_MONGODB", &data, flags).await
    }

    /// Starts MariaDB without authentication.
    pub(super) async fn mariadb(dir: &Path) -> Result<Option<StoreServer>> {
        let data = dir.join("mariadb");
        fs::create_dir(&data)?;
        let fixed = "--no-defaults --user=root --skip-grant-tables --bind-address=127.0.0.1 --socket=socket";
        let flags = |address: SocketAddr| {
            let own = [format!("--datadir={}", data.display()), format!("--port={}", address.port())];
            fixed.split(' ').map(str::to_owned).chain(own).collect()
        };
        StoreServer::start("BERTH_TEST_MARIADB", &data, flags).await
    }

    /// Starts Cassandra from the files of `berth-transfer`'s own tests, but without passwords and TLS.
    pub(super) async fn cassandra(dir: &Path) -> Result<Option<StoreServer>> {
        let Some(jars) = require_variable("BERTH_TEST_CASSANDRA") else { return Ok(None) };
        let Some(jdk) = require_variable("BERTH_TEST_JAVA_17") else { return Ok(None) };
        let files = programs::repository().join("executors/transfer/tests/integration/connectors/cassandra");
        let address = ports::free();
        let config = dir.join("cassandra.yaml");
        let settings = fs::read_to_string(files.join("cassandra.yaml"))?
            .replace("$STORAGE_PORT", &ports::free().port().to_string())
            .replace("$PORT", &address.port().to_string());
        let without_security = settings.split("authenticator:").next().unwrap_or_default();
        fs::write(&config, without_security)?;

        let mut java = Command::new(jdk.join("bin/java"));
        java.arg(format!("@{}", files.join("jvm.options").display())).arg("-cp").arg(jars.join("*"));
        java.arg(format!("-javaagent:{}", jars.join("jamm-0.4.0.jar").display()));
        java.arg(format!("-Dcassandra.config=file://{}", config.display()));
        java.arg("org.apache.cassandra.service.CassandraDaemon").current_dir(dir).stdout(Stdio::null());
        StoreServer::spawn(&mut java, address, &dir.join("cassandra.log")).await.map(Some)
    }

    /// Starts Solr with empty cores, from the files of `berth-transfer`'s own tests.
    pub(super) async fn solr(dir: &Path, cores: &[&str]) -> Result<Option<StoreServer>> {
        let Some(jars) = require_variable("BERTH_TEST_SOLR") else { return Ok(None) };
        let files = programs::repository().join("executors/transfer/tests/integration/search/solr");
        let address = ports::free();

        let home = dir.join("solr");
        for core in cores {
            let conf = home.join(core).join("conf");
            fs::create_dir_all(&conf)?;
            fs::write(home.join(core).join("core.properties"), "")?;
            for name in ["solrconfig.xml", "schema.xml"] {
                fs::copy(files.join(name), conf.join(name))?;
            }
        }
        fs::write(home.join("solr.xml"), "<solr/>")?;

        let mut java = Command::new("java");
        java.args(["-Xmx512m", "-XX:TieredStopAtLevel=1", "-cp"]).arg(jars.join("*"));
        java.arg(format!("-Dsolr.install.dir={}", dir.display())).arg(files.join("Solr.java"));
        java.arg(&home).arg(address.port().to_string()).current_dir(dir).stdout(Stdio::null());

        let server =
            StoreServer { address, _daemon: Daemon::start("Solr", &mut java, &dir.join("solr.log"))? };
        for core in cores {
            let query = format!("/solr/{core}/select?q=*:*");
            until("Solr", TRANSFER_TIMEOUT, async || server.get(&query).map(Some)).await?;
        }
        Ok(Some(server))
    }

    /// Starts the Elasticsearch or OpenSearch that a variable names, with the script of `berth-transfer`'s own tests.
    pub(super) async fn search(variable: &str, dir: &Path) -> Result<Option<StoreServer>> {
        let Some(distribution) = require_variable(variable) else { return Ok(None) };
        let address = ports::free();
        let script = "executors/transfer/tests/integration/search/start-server.sh";
        let mut command = Command::new("sh");
        command.arg(programs::repository().join(script)).arg(distribution).arg(dir.join("search"));
        command.arg(address.port().to_string()).stdout(Stdio::null());
        if variable.ends_with("ELASTICSEARCH") {
            command.arg("-Expack.security.enabled=false");
        }

        let daemon = Daemon::start("the search server", &mut command, &dir.join("search.log"))?;
        let server = StoreServer { address, _daemon: daemon };

        let health = "/_cluster/health?wait_for_status=yellow";
        until("the search server", TRANSFER_TIMEOUT, async || server.get(health).map(Some)).await?;
        Ok(Some(server))
    }

    /// Fetches a JSON document with `curl`.
    pub(super) fn get(&self, path: &str) -> Result<Value> {
        let url = format!("http://{}{path}", self.address);
        let output = Command::new("curl").args(["--silent", "--show-error", "--fail", &url]).output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Runs SQL with the `psql` in `programs`, and returns the rows with `|` between their values.
    fn psql(&self, programs: &Path, database: &str, text: &str) -> Result<String> {
        let mut psql = Command::new(programs.join("psql"));
        psql.args(["-h", "127.0.0.1", "-p", &self.address.port().to_string()]);
        psql.args(["-U", "postgres", "-d", database]);
        psql.args(["-At", "-v", "ON_ERROR_STOP=1", "-c", text]);

        let output = psql.output()?;
        ensure!(output.status.success(), "{text}: {output:?}");
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    }

    /// Creates an S3 bucket.
    pub(crate) fn create_bucket(&self, name: &str) -> Result<()> {
        let mut service = TcpStream::connect(self.address)?;
        write!(
            service,
            "PUT /{name} HTTP/1.1\r\nHost: s3\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
        )?;

        let mut response = String::new();
        service.read_to_string(&mut response)?;
        ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
        Ok(())
    }

    /// Creates the connection `lake` for the tenant or, with `--local`, for the user.
    pub(crate) fn connect(&self, secure: &SecureServer, flags: &[&str]) -> Result<()> {
        let key = secure.dir.join("key");
        fs::write(&key, KEY)?;
        let mut command = secure.command(&secure.socket);
        command.args([
            "connection",
            "set",
            "lake",
            "--endpoint",
            &format!("http://{}/{ACCOUNT}", self.address),
            "--account",
            ACCOUNT,
        ]);
        check_output(&command.args(flags).stdin(fs::File::open(key)?).output()?, exit::OK, &["lake: set"])
    }

    /// Makes this PostgreSQL server the cluster's connection `crm`.
    fn connect_as_crm(&self, secure: &SecureServer) -> Result<()> {
        fs::write(secure.dir.join("key"), "secret")?;
        let mut connect = secure.command(&secure.socket);
        connect.args(["connection", "set", "crm", "--kind", "pg", "--account", "postgres", "--endpoint"]);
        connect.arg(format!("{}/postgres", self.address)).stdin(fs::File::open(secure.dir.join("key"))?);
        check_output(&connect.output()?, exit::OK, &[])
    }
}

/// Creates a directory with many small files and one large file.
fn create_source_dir(work_dir: &Path) -> Result<PathBuf> {
    let source = work_dir.join("orders");
    for n in 0..FILES {
        let dir = source.join(format!("day-{}", n % DAYS));
        fs::create_dir_all(&dir)?;
        fs::write(dir.join(format!("{n}.json")), format!("{{\"order\": {n}}}"))?;
    }

    let large: Vec<u8> = (0u32..5_000_000).flat_map(u32::to_le_bytes).collect();
    fs::write(source.join("large & old.bin"), large)?;
    Ok(source)
}

fn spec(name: &str, from: &str, to: &str) -> String {
    format!(
        "apiVersion: berth/v1\nkind: Job\nname: {name}\ntasks:\n  - name: copy\n    network: host\n    transfer: {{ from: {from:?}, to: {to:?} }}\n"
    )
}

#[test]
fn transfer_resumes_on_another_node_after_node_loss() {
    with_cluster(0, async |cluster| {
        let Some(service) = StoreServer::azurite(cluster.path()).await? else { return Ok(()) };
        let secure = SecureServer::start(cluster).await?;
        let dir = create_source_dir(&secure.dir)?;
        let mut first = secure.node("a").await?;

        // The job is rejected until its connection exists.
        let text = spec("up", &format!("{}/", dir.display()), "az://lake/raw/orders/");
        fs::write(secure.dir.join("up.yaml"), text)?;
        let run = ["job", "run", "up.yaml"];
        check_output(
            &secure.local(&run)?,
            exit::NOT_FOUND,
            &["has no connection `lake`", "berth connection set lake"],
        )?;
        service.connect(&secure, &[])?;
        check_output(&secure.local(&run)?, exit::OK, &[])?;

        let wait_for_run = async |what: &str, expected: &dyn Fn(&Value) -> bool| {
            until(what, TRANSFER_TIMEOUT, async || {
                let shown = secure.local(&["run", "show", "up", "--tasks", "-o", "json"])?;
                let shown: Value = serde_json::from_slice(&shown.stdout)?;
                Ok(expected(&shown).then_some(shown))
            })
            .await
        };

        // Lose the node in the middle of the transfer.
        let done = |run: &Value| run["running_tasks"][0]["progress"]["done"].as_u64();
        wait_for_run("the transfer to make progress", &|run| done(run).is_some_and(|done| done > 1000))
            .await?;
        first.crash()?;
        let _second = secure.node("b").await?;
        let ended = wait_for_run("the transfer to finish", &|run| run["state"] == "ended").await?;

        // The second attempt copies only what is missing.
        let task = &ended["all_tasks"][0];
        ensure!(task["reason"]["kind"] == "succeeded" && task["attempts"][1]["node"] == "b", "{ended:#}");
        let output =
            |name: &str| task["outputs"][name][0].as_str().and_then(|text| text.parse::<usize>().ok());
        ensure!(output("files") == Some(FILES + 1), "{task:#}");
        ensure!(
            output("copied").is_some_and(|copied| copied <= FILES),
            "the transfer restarted from scratch: {task:#}"
        );

        // Download the files again, this time with a local transfer that does not involve a server.
        service.connect(&secure, &["--local"])?;
        let back = ["cp", "az://lake/raw/orders/", "back/", "--include", "day-1*/", "--include", "*.bin"];
        let included_days = 11; // Day 1, and days 10 to 19.
        let small_files = included_days * FILES / DAYS;
        let summary = format!("complete: {} files", small_files + 1);
        check_output(&secure.local(&back)?, exit::OK, &[summary.as_str()])?;

        let same = Command::new("diff").args(["-r", "back", "orders"]).current_dir(&secure.dir).output()?;
        let diff = String::from_utf8(same.stdout)?;
        let is_excluded = |line: &str| line.starts_with("Only in orders: day-");
        ensure!(diff.lines().count() == DAYS - included_days && diff.lines().all(is_excluded), "{diff}");
        Ok(())
    });
}

#[test]
fn cp_round_trips_directory_through_s3() {
    with_cluster(0, async |cluster| {
        let Some(service) = StoreServer::seaweedfs(cluster.path()).await? else { return Ok(()) };
        service.create_bucket("raw")?;

        // There are 51 files: 50 whose names need escaping in a URL, and one of 20 MiB.
        let dir = cluster.directory("in")?;
        fs::create_dir(dir.join("deep"))?;
        for n in 0..50 {
            fs::write(dir.join(format!("deep/{n} +&.txt")), n.to_string())?;
        }
        fs::write(dir.join("large"), vec![7; 20 << 20])?;
        let berth = |arguments: &[&str]| -> Result<std::process::Output> {
            let mut command = cluster.command();
            command.args(arguments).env("HOME", cluster.path()).env_remove("BERTH_SERVER");
            Ok(command.stdin(fs::File::open(cluster.path().join("key"))?).output()?)
        };
        fs::write(cluster.path().join("key"), "secret")?;

        let endpoint = format!("http://{}", service.address);
        let connect = ["connection", "set", "s", "--local", "--kind", "s3", "--account", "me", "--endpoint"];
        check_output(&berth(&[&connect[..], &[&endpoint]].concat())?, exit::OK, &[])?;
        check_output(
            &berth(&["cp", "in/", "s3://s/raw/x/"])?,
            exit::OK,
            &["complete: 51 files", "51 copied by this attempt"],
        )?;
        check_output(
            &berth(&["cp", "in/", "s3://s/raw/x/"])?,
            exit::OK,
            &["complete: 51 files", "0 copied by this attempt"],
        )?;

        check_output(&berth(&["cp", "s3://s/raw/x/", "out/"])?, exit::OK, &["complete: 51 files"])?;
        let same = Command::new("diff").args(["-r", "in", "out"]).current_dir(cluster.path()).output()?;
        ensure!(same.status.success(), "{same:?}");

        // A wrong scheme and a missing source are explained.
        check_output(&berth(&["cp", "az://s/raw/x/", "out/"])?, exit::USAGE, &["is for s3://"])?;
        check_output(
            &berth(&["cp", "s3://s/raw/none", "out/"])?,
            exit::NOT_FOUND,
            &["does not exist", "add a trailing slash"],
        )
    });
}

#[test]
fn postcondition_sees_the_node_and_environment_of_its_task() {
    with_cluster(1, async |cluster| {
        for name in ["a", "b"] {
            cluster.add_agent(name, "2")?;
            cluster.wait_for_node(name).await?;
        }

        let run = |fields: &str, exit: i32, parts: &[&str]| {
            let spec = format!("apiVersion: berth/v1\nkind: Job\nname: load\n{fields}\n");
            fs::write(cluster.path().join("load.yaml"), spec)?;
            check_output(&cluster.berth(&["job", "run", "load.yaml", "--wait"])?, exit, parts)
        };

        // The directory is the same on both nodes, so the task writes down where it has run.
        let out = cluster.directory("out")?.join("node");
        let out = out.display();
        let same_node = format!(
            "defaults: {{ env: {{ NODE: '${{node.name}}' }} }}
tasks:
  - name: t
    exec: {{ command: [sh, -c, 'echo $NODE > {out}'] }}
    postconditions: {{ command: 'test \"$NODE\" = \"$(cat {out})\"' }}"
        );
        run(&same_node, exit::OK, &[])?;

        let unmet =
            format!("tasks: [{{ name: t, exec: {{ command: ['true'] }}, postconditions: {out}.csv }}]");
        run(&unmet, exit::RUN_FAILED, &["postcondition_failed", "does not exist yet"])
    });
}

#[test]
fn task_waits_for_preconditions_and_postconditions() {
    with_cluster(1, async |cluster| {
        cluster.add_agent("a", "2")?;
        cluster.wait_for_node("a").await?;

        let work_dir = cluster.directory("inbox")?;
        let shown = work_dir.display();
        let out = cluster.directory("out")?.join("sum");
        let out = out.display();
        let spec = format!(
            "apiVersion: berth/v1\nkind: Job\nname: load\ntasks:\n  - name: load\n    \
             preconditions: {{ for: [{{ exists: {shown}/, min_count: 2 }}], every: 1s }}\n    \
             exec: {{ command: [sh, -c, 'cat {shown}/* > {out}'] }}\n    \
             postconditions: {{ for: {{ exists: {out}, min_size: 4B }}, timeout: 10s, every: 1s }}\n  \
             - {{ name: last, after: [load], exec: {{ command: [cat, {out}] }} }}\n"
        );
        fs::write(cluster.path().join("load.yaml"), spec)?;
        check_output(&cluster.berth(&["job", "run", "load.yaml"])?, exit::OK, &[])?;

        // The task needs two files, so it keeps waiting after the first.
        fs::write(work_dir.join("1"), "a\n")?;
        until("the precondition to be checked", TRANSFER_TIMEOUT, async || {
            let output = cluster.berth(&["run", "show", "load"])?;
            Ok(String::from_utf8_lossy(&output.stdout).contains("has 1 of 2 files").then_some(()))
        })
        .await?;

        fs::write(work_dir.join("2"), "b\n")?;
        check_output(&cluster.berth(&["run", "wait", "load"])?, exit::OK, &["succeeded"])?;
        check_output(&cluster.berth(&["logs", "load", "--task", "last"])?, exit::OK, &["a\nb\n"])?;

        // A path that the sandbox hides must not count as absent.
        if Capability::Sandboxes.require() {
            for (path, code, words) in [
                (format!("{shown}/*.lock"), exit::OK, "succeeded"),
                ("/srv/lock".into(), exit::RUN_FAILED, "is not visible to tasks"),
            ] {
                let task = format!("{{ name: look, wait: {{ for: {{ absent: '{path}' }}, timeout: 1s }} }}");
                let spec = format!("apiVersion: berth/v1\nkind: Job\nname: lock\ntasks: [{task}]\n");
                fs::write(cluster.path().join("lock.yaml"), spec)?;
                check_output(&cluster.berth(&["job", "run", "lock.yaml", "--wait"])?, code, &[words])?;
            }
        }
        Ok(())
    });
}

#[test]
fn table_transfer_is_atomic() {
    with_cluster(0, async |cluster| {
        let Some(programs) = require_variable("BERTH_TEST_POSTGRES") else { return Ok(()) };
        let service = StoreServer::postgres(&programs, cluster.path()).await?;
        let sql = |database: &str, text: &str| service.psql(&programs, database, text);
        until("the database", READY_TIMEOUT, async || Ok(sql("postgres", "SELECT 1").ok())).await?;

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
            check_output(&berth(&[&connect[..], &["--endpoint", &endpoint]].concat())?, exit::OK, &[])?;
        }

        let summary = "SELECT count(*), sum(price), sum(length(\"full name\")) FROM orders";
        let expected = sql("crm", summary)?;
        for _ in 0..2 {
            check_output(&berth(&["cp", "pg://crm/orders", "pg://dwh/orders"])?, exit::OK, &["20000 rows"])?;
            ensure!(sql("dwh", summary)? == expected, "the rows must be replaced, not appended");
        }

        // An export can be appended to the table.
        check_output(
            &berth(&["cp", "pg://crm/public.orders", "out/"])?,
            exit::OK,
            &["complete: 20000 rows"],
        )?;
        check_output(
            &berth(&["cp", "out/orders.csv", "pg://dwh/orders", "--append"])?,
            exit::OK,
            &["20000 rows"],
        )?;
        ensure!(sql("dwh", "SELECT count(*), count(DISTINCT id) FROM orders")? == "40000|20000");

        // A bad last row rolls the load back. It follows the header and 20,000 rows of two lines each.
        let csv = fs::read_to_string(cluster.path().join("out/orders.csv"))?;
        fs::write(cluster.path().join("bad.csv"), csv + "x,y,z\n")?;
        check_output(
            &berth(&["cp", "bad.csv", "pg://dwh/orders"])?,
            exit::ERROR,
            &["`x` is not a number", "bad.csv, line 40002"],
        )?;
        ensure!(sql("dwh", "SELECT count(*) FROM orders")? == "40000", "the failed load changed the table");

        // A truncated compressed file changes nothing either.
        for file in ["orders.csv.gz", "orders.ndjson.zst"] {
            check_output(&berth(&["cp", "pg://crm/orders", file])?, exit::OK, &["complete: 20000 rows"])?;
            check_output(&berth(&["cp", file, "pg://dwh/orders"])?, exit::OK, &["20000 rows"])?;
            let bytes = fs::read(cluster.path().join(file))?;
            fs::write(cluster.path().join(file), &bytes[..bytes.len() / 2])?;
            ensure!(
                !berth(&["cp", file, "pg://dwh/orders"])?.status.success(),
                "the truncated {file} was accepted"
            );
            ensure!(sql("dwh", summary)? == expected, "{file}");
        }

        check_output(&berth(&["cp", "pg://crm/none", "out/"])?, exit::NOT_FOUND, &["does not exist"])
    });
}

#[test]
fn array_loads_a_table_in_splits_and_a_rerun_loads_it_again() {
    with_cluster(0, async |cluster| {
        let Some(programs) = require_variable("BERTH_TEST_POSTGRES") else { return Ok(()) };
        let database = StoreServer::postgres(&programs, cluster.path()).await?;
        let secure = SecureServer::start(cluster).await?;
        let _node = secure.node("a").await?;

        let sql = |text: &str| database.psql(&programs, "postgres", text);
        until("the database", READY_TIMEOUT, async || Ok(sql("SELECT 1").ok())).await?;
        sql("CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders SELECT generate_series(1, 20000)")?;

        database.connect_as_crm(&secure)?;

        // Three tasks share six parts of the table. Afterwards, `berth_checkpoints` keeps one row for the
        // run.
        let text = spec("split", "pg://crm/orders", "pg://crm/copy")
            .replace(" }\n", ", rows: { splits: 6 } }\n    count: 3\n");
        fs::write(secure.dir.join("split.yaml"), text)?;
        check_output(&secure.local(&["job", "run", "split.yaml", "--wait"])?, exit::OK, &["succeeded"])?;
        ensure!(sql("SELECT count(*), (SELECT count(*) FROM berth_checkpoints) FROM copy")? == "20000|1");

        // That row must not make a rerun skip the load.
        sql("DELETE FROM orders WHERE id > 100")?;
        check_output(&secure.local(&["run", "retry", "split", "--from", "copy", "--wait"])?, exit::OK, &[])?;
        ensure!(sql("SELECT count(*) FROM copy")? == "100");
        Ok(())
    });
}

#[test]
fn incremental_load_reads_all_rows_if_an_added_value_changes_but_not_for_another_run() {
    with_cluster(0, async |cluster| {
        let Some(programs) = require_variable("BERTH_TEST_POSTGRES") else { return Ok(()) };
        let database = StoreServer::postgres(&programs, cluster.path()).await?;
        let secure = SecureServer::start(cluster).await?;
        let _node = secure.node("a").await?;

        let sql = |text: &str| database.psql(&programs, "postgres", text);
        until("the database", READY_TIMEOUT, async || Ok(sql("SELECT 1").ok())).await?;
        sql("CREATE TABLE orders (id int PRIMARY KEY, at int);
             INSERT INTO orders SELECT n, n FROM generate_series(1, 100) n")?;
        database.connect_as_crm(&secure)?;

        let add = "{ region: '${params.region}', batch: '${run.id}' }";
        let rows = format!(", rows: {{ mode: merge, newer_by: at, lookback: '0', add: {add} }} }}\n");
        let text = spec("load", "pg://crm/orders", "pg://crm/copy").replace(" }\n", &rows);
        fs::write(secure.dir.join("load.yaml"), text + "params: { region: { default: eu } }\n")?;
        check_output(&secure.local(&["job", "apply", "load.yaml"])?, exit::OK, &[])?;

        // The second run reads only the newest row, so the others keep the first one's ID.
        for (region, expected) in [("eu", "eu|1"), ("eu", "eu|2"), ("emea", "emea|1")] {
            let run = ["job", "run", "load", "-p", &format!("region={region}"), "--wait"];
            check_output(&secure.local(&run)?, exit::OK, &["succeeded"])?;
            let found = sql("SELECT region, count(DISTINCT batch) FROM copy GROUP BY region")?;
            ensure!(found == expected, "{found} instead of {expected}");
        }
        Ok(())
    });
}

#[test]
fn search_example_indexes_directory_archive_and_table() {
    with_cluster(0, async |cluster| {
        let Some(azurite) = StoreServer::azurite(cluster.path()).await? else { return Ok(()) };
        let Some(programs) = require_variable("BERTH_TEST_POSTGRES") else { return Ok(()) };
        let database = StoreServer::postgres(&programs, cluster.path()).await?;
        let Some(search) = StoreServer::search("BERTH_TEST_OPENSEARCH", cluster.path()).await? else {
            return Ok(());
        };
        let secure = SecureServer::start(cluster).await?;
        let mut first = secure.node_with_shared_dir("a").await?;

        let page = |n: usize| {
            format!(
                "<html><head><title>Page {n}</title>\n<meta name=\"author\" content=\"{}\"></head>\n<body><p>It is \"number\" <b>{n}</b>.</p></body></html>",
                n % 2
            )
        };

        // There are 250 pages, 20 of them in an archive. Ann wrote the even ones, and Bo the odd ones.
        for (dir, numbers) in [("pages", 0..230), ("zipped", 230..250)] {
            let dir = secure.dir.join(dir);
            fs::create_dir(&dir)?;
            for n in numbers {
                fs::write(dir.join(format!("{n}.html")), page(n))?;
            }
        }

        azurite.connect(&secure, &["--local"])?;
        azurite.connect(&secure, &[])?;
        check_output(&secure.local(&["cp", "pages/", "az://lake/web/pages/"])?, exit::OK, &[])?;
        check_output(&secure.local(&["cp", "zipped/", "more.zip", "--pack"])?, exit::OK, &[])?;
        check_output(&secure.local(&["cp", "more.zip", "az://lake/web/"])?, exit::OK, &[])?;

        let mut psql = Command::new(programs.join("psql"));
        psql.args(["-h", "127.0.0.1", "-U", "postgres", "-p", &database.address.port().to_string(), "-c"]);
        let table = "CREATE TABLE authors AS SELECT * FROM (VALUES (0, 'Ann'), (1, 'Bo')) AS a (id, name);
                     CREATE TABLE customers (id int PRIMARY KEY, name text);
                     INSERT INTO customers SELECT * FROM authors";
        until("the table", READY_TIMEOUT, async || {
            Ok(psql.arg(table).output()?.status.success().then_some(()))
        })
        .await?;

        let connect = |name: &str, kind: &str, endpoint: &str| -> Result<()> {
            let mut command = secure.command(&secure.socket);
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
            check_output(&command.stdin(fs::File::open(secure.dir.join("key"))?).output()?, exit::OK, &[])
        };
        connect("crm", "pg", &format!("{}/postgres", database.address))?;
        connect("search", "es", &format!("http://{}", search.address))?;

        // Give the tasks host networking, because the stores run on this host, which tasks cannot reach by
        // default.
        let examples = programs::repository().join("examples");
        let spec = fs::read_to_string(examples.join("search.yaml"))?
            .replace("    transfer:", "    network: host\n    transfer:");
        fs::write(secure.dir.join("search.yaml"), spec)?;
        let scripts = ["-r", &examples.join("search").display().to_string(), "search"].map(str::to_owned);
        ensure!(Command::new("cp").args(scripts).current_dir(&secure.dir).status()?.success());

        // Slow the task down, so that the test can observe it running.
        let clean = secure.dir.join("search/clean.sh");
        fs::write(&clean, format!("sleep 3\n{}", fs::read_to_string(&clean)?))?;
        let submitter = secure.submitter("default")?;
        check_output(&submitter(&["job", "run", "search.yaml"])?, exit::OK, &[])?;
        until("the clean task to run", TRANSFER_TIMEOUT, async || {
            let shown = secure.local(&["run", "show", "search", "--tasks", "-o", "json"])?;
            let shown: Value = serde_json::from_slice(&shown.stdout)?;
            let tasks = shown["all_tasks"].as_array().cloned().unwrap_or_default();
            Ok(tasks.iter().any(|task| task["name"] == "clean" && task["state"] == "running").then_some(()))
        })
        .await?;

        // The run continues on another node.
        first.crash()?;
        let _second = secure.node_with_shared_dir("b").await?;
        // The node cannot be removed until its lease expires.
        until("the node's lease to expire", TRANSFER_TIMEOUT, async || {
            let removed = secure.local(&["node", "remove", "--dead", "a"])?;
            Ok(removed.status.success().then_some(()))
        })
        .await?;

        check_output(&submitter(&["run", "wait", "search"])?, exit::OK, &["succeeded"])?;
        ensure!(search.get("/pages/_count")?["count"] == 250);
        let last = search.get("/pages/_source/more%2F249.html")?;
        ensure!(
            last["author"] == "Bo" && last["title"] == "Page 249" && last["text"] == "It is \"number\" 249 .",
            "{last}"
        );

        let spec = fs::read_to_string(examples.join("jobs/index-table.yaml"))?
            .replace("    transfer:", "    network: host\n    transfer:");
        fs::write(secure.dir.join("index-table.yaml"), spec)?;
        check_output(&submitter(&["job", "run", "index-table.yaml", "--wait"])?, exit::OK, &["succeeded"])?;
        ensure!(search.get("/customers/_source/1")?["name"] == "Bo");
        Ok(())
    });
}

#[test]
fn killed_cp_leaves_no_process_or_credentials() {
    with_cluster(0, async |cluster| {
        // Create a server that accepts connections but never responds.
        let unresponsive = std::net::TcpListener::bind("127.0.0.1:0")?;
        let work_dir = cluster.directory("temporary")?;
        let mut command = programs::command("berth");
        command
            .args(["cp", &format!("http://{}/x.csv", unresponsive.local_addr()?), "out/"])
            .current_dir(cluster.directory("destination")?);
        let mut child = command.env("TMPDIR", &work_dir).spawn()?;

        let files = || Ok::<_, anyhow::Error>(fs::read_dir(&work_dir)?.count());
        let (_request, _) = unresponsive.accept()?;
        ensure!(files()? == 1, "expected one temporary directory for the transfer spec");

        child.kill()?;
        child.wait()?;
        until("the temporary directory to be removed", TRANSFER_TIMEOUT, async || {
            Ok((files()? == 0).then_some(()))
        })
        .await
    });
}
