//! Starts a Kafka broker, and sends commands to the Java client that runs next to it.

use std::io::Write as _;
use std::net::{Shutdown, TcpStream};
use std::process::Command;

use anyhow::{Context as _, Result};
use berth_test_support::{free_port, require_variable};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::{PrivateCa, Server, Workspace};

pub(crate) struct Broker {
    port: u16,
    /// Requires TLS, and the password `secret`: of `ann` with PLAIN, or of `bob` with SCRAM-SHA-512.
    pub(super) secure_port: u16,
    pub(super) ca: PrivateCa,
    process: Server,
    home: Workspace,
}

impl Broker {
    pub(crate) fn start() -> Result<Option<Broker>> {
        let Some(jars) = require_variable("BERTH_TEST_KAFKA") else { return Ok(None) };
        let home = Workspace::new()?;
        let ca = PrivateCa::new()?;
        let [port, secure_port, controller, commands] = [free_port(), free_port(), free_port(), free_port()];

        let issued = ca.issue("127.0.0.1")?;
        home.write("keystore.pem", issued.key + &issued.certificate)?;

        let listeners = format!("PLAINTEXT://127.0.0.1:{port},SECURE://127.0.0.1:{secure_port}");
        let addresses = format!(
            "listeners={listeners},CONTROLLER://127.0.0.1:{controller}\nadvertised.listeners={listeners}\n\
             controller.quorum.voters=1@127.0.0.1:{controller}\n"
        );
        home.write("server.properties", addresses + include_str!("server.properties"))?;

        home.write("Broker.java", include_str!("Broker.java"))?;
        let mut java = Command::new("java");
        java.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx768m", "-cp"]).arg(jars.join("*"));
        java.args(["Broker.java", "server.properties", &format!("127.0.0.1:{port}"), &commands.to_string()]);
        let process =
            Server::start(java.current_dir(home.dir()), commands, &home.path("log"), Signal::SIGKILL)?;
        Ok(Some(Broker { port, secure_port, ca, process, home }))
    }

    /// Creates the connection `bus`.
    pub(crate) fn connect(&self, workspace: &Workspace) -> Result<()> {
        self.connect_as(workspace, "bus")
    }

    pub(super) fn connect_as(&self, workspace: &Workspace, name: &str) -> Result<()> {
        workspace.connect(name, &format!("kind=kafka\nauth=anonymous\nendpoint=127.0.0.1:{}\n\n", self.port))
    }

    /// Runs a command of `Broker.java`.
    pub(crate) fn call(&self, command: &Value) -> Result<Value> {
        let mut socket = TcpStream::connect(("127.0.0.1", self.process.port))?;
        socket.write_all(command.to_string().as_bytes())?;
        socket.shutdown(Shutdown::Write)?;
        serde_json::from_reader(std::io::BufReader::new(socket))
            .with_context(|| String::from_utf8_lossy(&self.home.read("log").unwrap_or_default()).into_owned())
    }

    /// Commits records, each of which is an array of partition, key, value and optionally timestamp.
    pub(crate) fn send(&self, topic: &str, records: &Value) -> Result<()> {
        self.call(&json!(["begin", topic, records]))?;
        self.call(&json!(["commit", topic])).map(drop)
    }

    /// Returns the key and the value of each committed record.
    pub(crate) fn read(&self, topic: &str) -> Result<Vec<(Option<String>, Option<String>)>> {
        Ok(serde_json::from_value(self.call(&json!(["read", topic]))?)?)
    }
}
