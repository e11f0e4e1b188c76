//! HDFS as a file store, checked with Hadoop's `FsShell`. The JAR files in `BERTH_TEST_YARN` include HDFS.
//!
//! `workspace.run(spec)` runs a transfer that is given as `NAME VALUE` lines. `.expect(code, text)` checks
//! the exit code and that stderr contains `text`.

use std::io::{self, Write as _};
use std::net::{Shutdown, TcpStream};
use std::process::{Command, Stdio};
use std::sync::mpsc;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use berth_test_support::{free_port, require_variable};
use nix::sys::signal::Signal;
use serde_json::json;

use super::service::{Request, Response, respond, serve, serve_tls};
use super::{JVM_OPTIONS, exclusive_jvm};
use crate::databases::servers::start_postgres;
use crate::support::{Server, Workspace, exit, random_bytes, wait_for};

const PART_SIZE: usize = 8 << 20;
const SETTINGS: [(&str, &str); 11] = [
    ("fs.defaultFS", "hdfs://lake"),
    ("dfs.nameservices", "lake"),
    ("dfs.ha.namenodes.lake", "a,b"),
    (
        "dfs.client.failover.proxy.provider.lake",
        "org.apache.hadoop.hdfs.server.namenode.ha.ConfiguredFailoverProxyProvider",
    ),
    ("dfs.replication", "1"),
    ("dfs.ls.limit", "7"),
    ("dfs.namenode.redundancy.considerLoad", "false"),
    ("dfs.datanode.hostname", "127.0.0.1"),
    ("dfs.datanode.address", "127.0.0.1:0"),
    ("dfs.datanode.http.address", "127.0.0.1:0"),
    ("dfs.datanode.ipc.address", "127.0.0.1:0"),
];

struct Cluster {
    server: Server,
    /// The URLs of the NameNodes. The first one starts as the standby.
    urls: Vec<String>,
    _home: Workspace,
}

impl Cluster {
    fn start() -> Result<Option<Cluster>> {
        let Some(jars) = require_variable("BERTH_TEST_YARN") else { return Ok(None) };
        let Some(jdk) = require_variable("BERTH_TEST_JAVA_17") else { return Ok(None) };
        let home = Workspace::new()?;
        let port = free_port();

        let mut urls = Vec::new();
        let property = |name: &str, value: &str| {
            format!("<property><name>{name}</name><value>{value}</value></property>")
        };
        let mut xml: String = SETTINGS.iter().map(|(name, value)| property(name, value)).collect();
        for name in ["dfs.namenode.shared.edits.dir", "dfs.datanode.data.dir"] {
            xml += &property(name, &format!("file://{}", home.path(name).display()));
        }
        for id in ["a", "b"] {
            let [rpc, http] = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
            xml += &property(&format!("dfs.namenode.rpc-address.lake.{id}"), &rpc);
            xml += &property(&format!("dfs.namenode.http-address.lake.{id}"), &http);
            urls.push(format!("http://{http}"));
        }
        home.write("hdfs-site.xml", format!("<configuration>{xml}</configuration>"))?;

        let mut java = Command::new(jdk.join("bin/java"));
        java.args(JVM_OPTIONS).arg(format!("-Djava.io.tmpdir={}", home.dir().display()));
        java.arg("-cp").arg(format!("{}:{}/*", home.dir().display(), jars.display()));
        java.arg(home.write("Hdfs.java", include_str!("Hdfs.java"))?).arg(port.to_string());
        java.env("LC_ALL", "C.UTF-8").current_dir(home.dir());
        let server = Server::start(&mut java, port, &home.path("log"), Signal::SIGKILL)?;

        let cluster = Cluster { server, urls, _home: home };
        cluster.shell(&["-chmod", "777", "/"])?;
        Ok(Some(cluster))
    }

    /// Returns a workspace in which the connection `lake` is this cluster.
    fn workspace(&self) -> Result<Workspace> {
        let workspace = Workspace::new()?;
        workspace.connect("lake", &connection(&self.urls.join(",")))?;
        Ok(workspace)
    }

    /// Runs `hdfs dfs` as the superuser, and returns its output.
    fn shell(&self, arguments: &[&str]) -> Result<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.server.port))?;
        stream.write_all(arguments.join("\0").as_bytes())?;
        stream.shutdown(Shutdown::Write)?;
        let reply = io::read_to_string(stream)?;

        // The reply is the command's output, followed by its exit code.
        Ok(reply.strip_suffix('0').with_context(|| format!("{arguments:?} failed: {reply}"))?.to_owned())
    }

    /// Checks that a directory in HDFS has exactly the contents of a local one, including hidden files.
    fn ensure_equal(&self, remote: &str, workspace: &Workspace, local: &str) -> Result<()> {
        self.shell(&["-get", "-ignoreCrc", remote, &workspace.path("got").to_string_lossy()])?;
        workspace.sh(&format!("diff -r {local} got >&2; rm -r got")).map(drop)
    }
}

fn connection(endpoint: &str) -> String {
    format!("kind=hdfs\naccount=etl\nendpoint={endpoint}\n\n")
}

#[test]
fn files_are_copied_to_and_from_a_cluster() -> Result<()> {
    let _jvm = exclusive_jvm();
    let Some(cluster) = Cluster::start()? else { return Ok(()) };
    tree_survives_a_round_trip(&cluster)?;
    only_changes_are_copied(&cluster)?;
    archives_and_backups_work(&cluster)?;
    tables_are_exported_and_loaded(&cluster)?;
    private_files_stay_private(&cluster)?;
    inbox_gets_each_file_once(&cluster)?;
    errors_name_a_remedy(&cluster)?;
    open_file_is_not_truncated(&cluster)?;
    completed_parts_are_kept(&cluster)?;
    killed_uploads_leave_nothing_missing(&cluster)
}

fn inbox_gets_each_file_once(cluster: &Cluster) -> Result<()> {
    crate::deliveries::check_inbox(&cluster.workspace()?, "hdfs://lake/inbox/", |name, to| {
        let path = format!("/inbox/{name}");
        if cluster.shell(&["-test", "-e", &path]).is_ok() {
            cluster.shell(&["-get", "-ignoreCrc", &path, &to.to_string_lossy()])?;
            cluster.shell(&["-rm", &path])?;
        }
        Ok(())
    })
}

fn private_files_stay_private(cluster: &Cluster) -> Result<()> {
    let mode_of = |path: &str| cluster.shell(&["-stat", "%a", &format!("/private/{path}")]);
    crate::privacy::check_store(&cluster.workspace()?, "hdfs://lake/private/", mode_of)
}

fn tree_survives_a_round_trip(cluster: &Cluster) -> Result<()> {
    let workspace = cluster.workspace()?;
    // HDFS lists `a` before `a-b`, and `é` before both, in batches of seven.
    for name in
        ["a/x", "a-b", "é 😀", "1+1", "50%41", "x;y=z&w", "#?", "b\\c", "[{*}]", "at=00%3A00/_SUCCESS"]
    {
        workspace.write(format!("in/{name}"), name)?;
    }
    workspace.write("in/a,b+c/large %41", random_bytes(2 * PART_SIZE + 1))?;
    workspace.sh("cd in; mkdir dir; : > empty; chmod 640 a-b; touch -d '2001-02-03 04:05:06Z' a-b")?;
    workspace.run("from in/\nto hdfs://lake/tree/\nverify read_back")?.expect(exit::OK, "12 files")?;
    cluster.ensure_equal("/tree", &workspace, "in")?;
    ensure!(cluster.shell(&["-stat", "%u %a %y", "/tree/a-b"])? == "etl 640 2001-02-03 04:05:06\n");
    workspace.run("from hdfs://lake/tree/\nto out/\n")?.expect(exit::OK, "12 files")?;
    workspace.run("from hdfs://lake/tree/1+1\nto hdfs://lake/single\n")?.expect(exit::OK, "1 file")?;
    ensure!(cluster.shell(&["-cat", "/single"])? == "1+1");
    workspace.sh("diff -r in out >&2").map(drop)
}

fn only_changes_are_copied(cluster: &Cluster) -> Result<()> {
    let workspace = cluster.workspace()?;
    let copy = |options: &str| workspace.run(&format!("from in/\nto hdfs://lake/sync/\n{options}"));
    workspace.sh("mkdir -p in/old; cd in; for n in a b c d old/e; do echo 1 > $n; done")?;
    copy("")?.expect(exit::OK, "")?.expect_output("copied", 5)?;
    copy("")?.expect(exit::OK, "")?.expect_output("copied", 0)?;

    // Neither change shows in the size or the time.
    workspace.sh("echo 2 > new; touch -r in/a new; mv new in/a; echo 3 > other; touch -r in/b other")?;
    cluster.shell(&["-put", "-f", "-p", &workspace.path("other").to_string_lossy(), "/sync/b"])?;
    copy("overwrite never")?.expect(exit::OK, "it differs")?.expect_output("copied", 0)?;
    workspace.sh("rm -r in/old in/c; mkdir in/c; echo 4 > in/c/f")?;
    copy("mirror 100")?.expect(exit::OK, "")?;
    cluster.ensure_equal("/sync", &workspace, "in")?;

    // The four files are `a`, `b`, `c/f` and `d`.
    let download = || workspace.run("from hdfs://lake/sync/\nto out/\n")?.expect(exit::OK, "");
    download()?.expect_output("copied", 4)?;
    cluster.shell(&["-appendToFile", &workspace.path("other").to_string_lossy(), "/sync/d"])?;
    download()?.expect_output("copied", 1)?;
    ensure!(workspace.read("out/d")? == b"1\n3\n");
    Ok(())
}

fn archives_and_backups_work(cluster: &Cluster) -> Result<()> {
    let workspace = cluster.workspace()?;
    workspace.write("in/a/b", "first")?;
    workspace.run("from in/\nto hdfs://lake/in.zip\narchive pack")?.expect(exit::OK, "")?;
    workspace
        .run("from hdfs://lake/in.zip\nto hdfs://lake/unpacked/\narchive unpack")?
        .expect(exit::OK, "")?;
    cluster.ensure_equal("/unpacked", &workspace, "in")?;
    let backup = "from in/\nto hdfs://lake/backup/\ngenerations 1\nverify read_back";
    workspace.run(backup)?.expect(exit::OK, "")?;
    workspace.write("in/a/b", "second")?;
    workspace.run(backup)?.expect(exit::OK, "")?.expect_output("deleted", 1)?;
    workspace.run("from hdfs://lake/backup/\nto out/\nrestore latest")?.expect(exit::OK, "")?;
    workspace.sh("diff -r in out >&2").map(drop)
}

fn tables_are_exported_and_loaded(cluster: &Cluster) -> Result<()> {
    let Some(programs) = require_variable("BERTH_TEST_POSTGRES") else { return Ok(()) };
    let workspace = cluster.workspace()?;
    let postgres = start_postgres(&programs, workspace.dir())?;
    let endpoint = format!("127.0.0.1:{}/postgres", postgres.port);
    workspace.connect("crm", &format!("kind=pg\nendpoint={endpoint}\naccount=postgres\n\n"))?;
    wait_for("PostgreSQL", || workspace.test_connection("crm").ok().filter(|run| run.code == exit::OK))?;

    let rows = "id,name\n1,Ann\n";
    cluster.shell(&["-put", &workspace.write("a.csv", rows)?.to_string_lossy(), "/a.csv"])?;

    workspace.run("from hdfs://lake/a.csv\nto pg://crm/a\n")?.expect(exit::OK, "")?;
    workspace.run("from pg://crm/a\nto hdfs://lake/export/a.csv\nverify read_back")?.expect(exit::OK, "")?;
    ensure!(cluster.shell(&["-cat", "/export/*"])? == rows);
    Ok(())
}

fn open_file_is_not_truncated(cluster: &Cluster) -> Result<()> {
    cluster.shell(&["leave-open"])?;
    ensure!(cluster.shell(&["-cat", "/open/log.csv"])? == "n\n1\n");
    cluster
        .workspace()?
        .run("from hdfs://lake/open/\nto out/\n")?
        .expect(exit::REJECTED, "still being written")
        .map(drop)
}

fn completed_parts_are_kept(cluster: &Cluster) -> Result<()> {
    let workspace = cluster.workspace()?;
    let spec = "from in/\nto hdfs://lake/resumed/\nat_once 1\n";
    workspace.write("in/large", random_bytes(3 * PART_SIZE))?;
    let mut child = workspace.command(&format!("{spec}max_rate 2000000"))?.stderr(Stdio::null()).spawn()?;
    let first_part = "/resumed/.*.berth-part/* 0 *";
    let written = wait_for("the first part", || {
        cluster.shell(&["-stat", "%b", first_part]).ok().filter(|size| size.trim() == PART_SIZE.to_string())
    });
    child.kill()?;
    child.wait()?;
    written?;
    // The first part becomes the file, so its group shows whether it was written again.
    cluster.shell(&["-chgrp", "marked", first_part])?;
    workspace.run(spec)?.expect(exit::OK, "")?;
    ensure!(cluster.shell(&["-stat", "%g", "/resumed/large"])? == "marked\n");
    cluster.ensure_equal("/resumed", &workspace, "in")
}

fn errors_name_a_remedy(cluster: &Cluster) -> Result<()> {
    let workspace = cluster.workspace()?;
    let copy = |from: &str, to: &str| workspace.run(&format!("from {from}\nto {to}\n"));
    workspace.test_connection("lake")?.expect(exit::OK, "")?;

    workspace.write("large", random_bytes(PART_SIZE))?;
    workspace.write("odd/a:b", "")?;
    cluster.shell(&["-mkdir", "-p", "/locked", "/taken/large"])?;

    copy("large", "hdfs://lake/locked/")?.expect(exit::ACCESS_DENIED, "Permission denied: user=etl")?;
    copy("large", "hdfs://lake/taken/")?.expect(exit::INVALID, "is a directory")?;
    copy("odd/", "hdfs://lake/odd/")?.expect(exit::REJECTED, "does not allow `:`")?;
    copy("hdfs://lake/missing/", "out/")?.expect(exit::NOT_FOUND, "does not exist")?;
    copy("hdfs://lake/single/", "out/")?.expect(exit::INVALID, "it is a file")?;
    copy("hdfs://lake/a/../b", "out/")?.expect(exit::INVALID, "without `//`")?;

    workspace.connect("lake", &connection(&format!("{}/other", cluster.urls[1])))?;
    copy("hdfs://lake/tree/", "out/")?.expect(exit::INVALID, "HTTP address of a NameNode")?;

    workspace.connect("lake", &connection(&cluster.urls[0]))?;
    let standby = workspace.test_connection("lake")?;
    ensure!(standby.code != exit::OK && standby.stderr.contains("is a standby"), "{standby:?}");
    Ok(())
}

fn killed_uploads_leave_nothing_missing(cluster: &Cluster) -> Result<()> {
    let workspace = cluster.workspace()?;
    let spec = "from in/\nto hdfs://lake/killed/\nat_once 2\n";
    workspace.write("in/0-large", random_bytes(4 * PART_SIZE + 1))?;
    cluster.shell(&["-mkdir", "/killed"])?;
    cluster.shell(&["-chown", "etl", "/killed"])?;
    for round in 0..20 {
        // Each attempt has more files to copy, and is killed as soon as it has changed anything.
        (0..3).try_for_each(|n| {
            workspace.write(format!("in/{round}-{n}"), random_bytes(round * 999)).map(drop)
        })?;
        let before = cluster.shell(&["-count", "/killed"])?;
        let mut child = workspace.command(spec)?.stderr(Stdio::null()).spawn()?;
        if round == 10 {
            cluster.shell(&["failover"])?;
        }
        let changed =
            wait_for("a write", || cluster.shell(&["-count", "/killed"]).ok().filter(|now| *now != before));
        child.kill()?;
        child.wait()?;
        changed?;
    }

    // The large file, and three from each of the 20 rounds.
    workspace.run(spec)?.expect(exit::OK, "61 files")?;
    cluster.ensure_equal("/killed", &workspace, "in")
}

/// A real cluster issues delegation tokens only with Kerberos, so scripted services stand in for it.
#[test]
fn token_goes_only_to_the_name_node_and_never_leaves_tls() -> Result<()> {
    let (sender, targets) = mpsc::sync_channel(8);
    let data_node = serve(move |request| {
        sender.send(format!("{} {:?}", request.target, request.headers)).ok()?;
        respond(200, "data")
    })?;
    let name_node = move |request: &Request| {
        let status = json!({
            "pathSuffix": "", "type": "FILE", "length": 4, "modificationTime": 1, "permission": "644",
        });
        if !request.target.ends_with("&delegation=s3cret") {
            respond(401, "")
        } else if request.target.contains("op=OPEN") {
            Some(Response {
                status: 307,
                headers: format!("Location: {data_node}/f\r\n"),
                body: String::new(),
            })
        } else {
            respond(200, json!({ "FileStatus": status }))
        }
    };
    let workspace = Workspace::new()?;
    let download = |settings: &str, token: &str| {
        workspace.connect("lake", &format!("kind=hdfs\nauth=delegation-token\n{settings}\n\n{token}"))?;
        workspace.run("from hdfs://lake/f\nto f\n")
    };

    // A NameNode with TLS redirects to a DataNode without it, which must receive no request.
    let (secure, ca) = serve_tls(name_node.clone())?;
    let secure = format!("endpoint={secure}\nca={}", BASE64.encode(ca));
    download(&secure, "s3cret")?.expect(exit::ACCESS_DENIED, "without TLS")?;
    download(&secure, "expired")?.expect(exit::ACCESS_DENIED, "Kerberos is not supported")?;
    ensure!(targets.try_recv().is_err());

    // If neither has TLS, the redirect is followed, but without the token.
    download(&format!("endpoint={}", serve(name_node)?), "s3cret")?.expect(exit::OK, "")?;
    ensure!(workspace.read("f")? == b"data" && !targets.try_recv()?.contains("s3cret"));
    Ok(())
}
