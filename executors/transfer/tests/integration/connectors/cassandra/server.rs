//! Starts Cassandra with passwords and mutual TLS. `BERTH_TEST_CASSANDRA` is a directory with its JAR files.

use std::cell::RefCell;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, anyhow};
use berth_test_support::{free_port, require_variable};
use nix::sys::signal::Signal;

use crate::connectors::Fixture;
use crate::support::{PrivateCa, Server, stdout_of, wait_for};

const LOGBACK: &str = r#"<configuration><appender name="out" class="ch.qos.logback.core.ConsoleAppender">
    <encoder><pattern>%msg%n</pattern></encoder></appender><root level="WARN"><appender-ref ref="out"/></root></configuration>"#;
const CQLSHRC: &str = "[ssl]\ncertfile = ca.pem\nusercert = client.pem\nuserkey = client.pem\n";

/// A server with the keyspace `shop`, which is the fixture's connection `wide`.
pub(crate) struct Cassandra<'a> {
    fixture: &'a Fixture,
    pub(super) ca: PrivateCa,
    connection: String,
    /// The Python driver, which exits when its stdin is closed.
    client: RefCell<Child>,
    server: Server,
}

impl Cassandra<'_> {
    pub(crate) fn start(fixture: &Fixture) -> Result<Option<Cassandra<'_>>> {
        let Some(jars) = require_variable("BERTH_TEST_CASSANDRA") else { return Ok(None) };
        let Some(jdk) = require_variable("BERTH_TEST_JAVA_17") else { return Ok(None) };
        let home = &fixture.workspace;
        let ca = PrivateCa::new()?;
        let port = free_port();

        let node = ca.write_server_files(home.dir())?;
        let user = ca.issue("user")?;
        home.write("node.pem", [fs::read(node.key)?, fs::read(node.certificate)?].concat())?;
        home.write("client.pem", format!("{}{}", user.key, user.certificate))?;

        home.write("logback.xml", LOGBACK)?;
        home.write("jvm.options", include_str!("jvm.options"))?;
        home.write("cqlshrc", CQLSHRC)?;
        let settings = include_str!("cassandra.yaml").replace("$STORAGE_PORT", &free_port().to_string());
        let settings = home.write("cassandra.yaml", settings.replace("$PORT", &port.to_string()))?;

        let mut java = Command::new(jdk.join("bin/java"));
        java.args(["@jvm.options", "-cp"]).arg(jars.join("*"));
        java.arg(format!("-javaagent:{}", jars.join("jamm-0.4.0.jar").display()));
        java.arg(format!("-Dcassandra.config=file://{}", settings.display()));
        java.arg("org.apache.cassandra.service.CassandraDaemon").current_dir(home.dir());
        let server = Server::start(&mut java, port, &home.path("cassandra.log"), Signal::SIGKILL)?;

        let mut python = Command::new(&fixture.python);
        python.args(["-c", include_str!("client.py"), &port.to_string()]).current_dir(home.dir());
        let client = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?.into();
        let tls = ca.setting() + &user.setting();
        let key = &user.key;
        let connection = format!(
            "kind=cassandra\nendpoint=127.0.0.1:{port}/shop\naccount=cassandra\n{tls}\ncassandra\n{key}"
        );
        home.connect("wide", &connection)?;
        let cassandra = Cassandra { fixture, ca, connection, client, server };
        let create =
            "CREATE KEYSPACE shop WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}";

        // The port opens before the default user exists, so retry while the login is refused.
        wait_for("Cassandra's superuser", || {
            cassandra
                .cql(create)
                .err()
                .is_none_or(|error| !error.to_string().contains("credentials"))
                .then_some(())
        })?;
        cassandra.cql("USE shop")?;
        Ok(Some(cassandra))
    }

    /// Returns the text of the connection `wide`.
    pub(super) fn connection(&self) -> &str {
        &self.connection
    }

    /// Runs a statement, and returns one line for each row, with spaces between the values.
    pub(crate) fn cql(&self, statement: &str) -> Result<String> {
        let mut client = self.client.borrow_mut();
        let mut reply = String::new();
        writeln!(client.stdin.as_mut().context("no stdin")?, "{}", serde_json::to_string(statement)?)?;
        BufReader::new(client.stdout.as_mut().context("no stdout")?).read_line(&mut reply)?;
        serde_json::from_str::<Result<String, String>>(&reply)?
            .map_err(|error| anyhow!("{statement}: {error}"))
    }

    /// Runs a command of `cqlsh` in the workspace.
    pub(super) fn cqlsh(&self, command: &str) -> Result<String> {
        let home = self.fixture.workspace.dir();
        let mut cqlsh = Command::new(self.fixture.python.with_file_name("cqlsh"));
        cqlsh.args([
            "--cqlshrc=cqlshrc",
            "--ssl",
            "-u",
            "cassandra",
            "-p",
            "cassandra",
            "-k",
            "shop",
            "-e",
            command,
        ]);
        cqlsh.args([
            "--connect-timeout=60",
            "--request-timeout=60",
            "127.0.0.1",
            &self.server.port.to_string(),
        ]);
        stdout_of(cqlsh.env("HOME", home).env("TZ", "UTC").current_dir(home))
    }
}

impl Drop for Cassandra<'_> {
    fn drop(&mut self) {
        let _ = self.client.get_mut().wait();
    }
}
