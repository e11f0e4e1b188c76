//! Runs the steps of a part with this build, at the paths and addresses that the release had.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result, bail, ensure};
use berth_test_support::free_port;
use nix::sys::signal::Signal;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use super::forwarder::Forwarder;
use crate::databases::servers::Databases;
use crate::support::{Azurite, AzuriteOptions, Server, Workspace, exit, stdout_of};

const CLIENTS: &str = include_str!("../../../../../tests/releases/record/transfers/clients.sh");
/// Runs its arguments with the directory `$0` at /srv.
const ENTER: &str = r#"mount --bind "$0" /srv && cd /srv && umask 022 && exec "$@""#;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Part {
    /// The loopback address of the servers.
    host: String,
    /// The port of each kind of server.
    servers: BTreeMap<String, u16>,
    /// A script that fills the databases from their dumps.
    setup: String,
    steps: Vec<Step>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Step {
    about: String,
    /// A script that runs before the task.
    prepare: String,
    document: Option<Box<RawValue>>,
    environment: BTreeMap<String, String>,
    code: i32,
    /// Lines that the task's outputs must have.
    outputs: Vec<String>,
    /// What the task must print. Each line may have further fields.
    listing: Vec<Map<String, Value>>,
    /// A text that the task's log must contain.
    log: String,
    /// The most bytes that the task may exchange with the servers.
    max_traffic: Option<u64>,
    /// A script that runs after the task, and what it must print.
    check: String,
    found: String,
}

impl Step {
    /// Replaces the results that have changed on purpose since they were recorded.
    fn allow_for_changes(&mut self, release: &str) {
        match self.about.as_str() {
            // It could mean either source, so it asks which.
            "a restore of `latest` mentions the other source" => {
                (self.code, self.outputs) = (exit::INVALID, Vec::new());
                (self.check, self.found) = (String::new(), String::new());
            }
            // A variable chooses the data of these commands, and nothing says which value their old generations had.
            "the latest generation of backups/shell-pipe/ is the new one"
            | "the latest generation of backups/dump/ is the new one"
                if release == "61f700a1c" =>
            {
                let names = self.check.split(" -e ").skip(1).filter_map(|rest| rest.split(' ').next());
                self.found = names.map(|name| format!("{name}\n")).collect();
            }
            _ => {}
        }
    }
}

/// Replays a part, unless one of its servers is not installed.
pub(super) fn run(path: &Path) -> Result<()> {
    let mut part: Part = serde_json::from_slice(&fs::read(path)?)?;
    let release = path.ancestors().nth(2).and_then(Path::file_name).unwrap_or_default().to_string_lossy();
    part.steps.iter_mut().for_each(|step| step.allow_for_changes(&release));
    let workspace = super::unpack(path)?;

    // The program must find the scripted connectors next to itself, and not a real one.
    let program = env!("CARGO_BIN_EXE_berth-transfer");
    workspace.sh(&format!("ln '{program}' bin/ 2> /dev/null || cp '{program}' bin/"))?;

    let Some(servers) = Servers::start(&part, &workspace)? else { return Ok(()) };
    let replay = Replay { workspace: &workspace, host: &part.host, servers };
    replay.sh(&part.setup)?;
    for step in &part.steps {
        replay.step(step).with_context(|| format!("expected: {}", step.about))?;
    }
    Ok(())
}

#[derive(Default)]
struct Servers {
    forwarders: Vec<Forwarder>,
    databases: Option<Databases>,
    azurite: Option<Azurite>,
    http: Option<Server>,
}

impl Servers {
    fn start(part: &Part, workspace: &Workspace) -> Result<Option<Servers>> {
        let mut servers = Servers::default();
        for (kind, recorded_port) in &part.servers {
            let Some(port) = servers.start_one(kind, workspace)? else { return Ok(None) };
            let address = SocketAddr::new(part.host.parse()?, *recorded_port);
            servers.forwarders.push(Forwarder::start(address, port)?);
        }
        Ok(Some(servers))
    }

    /// Returns the port of the server, or `None` if it is not installed.
    fn start_one(&mut self, kind: &str, workspace: &Workspace) -> Result<Option<u16>> {
        if matches!(kind, "postgres" | "mariadb") && self.databases.is_none() {
            self.databases = Databases::start()?;
        }

        Ok(match kind {
            "postgres" => self.databases.as_ref().map(|databases| databases.postgres.port),
            "mariadb" => self.databases.as_ref().map(|databases| databases.mariadb.port),
            "blob" | "queue" => {
                let data = workspace.path(kind);
                let options = AzuriteOptions { data: Some(&data), ..AzuriteOptions::default() };
                self.azurite = Azurite::start_service(kind, &options)?;
                self.azurite.as_ref().map(|azurite| azurite.server.port)
            }
            "http" => {
                let port = free_port();
                let mut command = Command::new("python3");
                command.args(["bin/service.py", "127.0.0.1", &port.to_string()]).current_dir(workspace.dir());
                self.http =
                    Some(Server::start(&mut command, port, &workspace.path("http.log"), Signal::SIGKILL)?);
                Some(port)
            }
            _ => bail!("unknown server `{kind}`"),
        })
    }

    fn take_traffic(&self) -> u64 {
        self.forwarders.iter().map(Forwarder::take_traffic).sum()
    }
}

struct Replay<'a> {
    workspace: &'a Workspace,
    host: &'a str,
    servers: Servers,
}

impl Replay<'_> {
    fn step(&self, step: &Step) -> Result<()> {
        // The old watermark does not show which values `add` had, or that another query has other keys. These steps
        // hide a change in the source, which a load that reads the old rows would rightly copy.
        let reloads = step.about.starts_with("a repeated load of ") && step.about.contains("://added ");
        let compares = step.about.contains("://regions keeps its own watermark");
        if !reloads && !compares {
            self.sh(&step.prepare)?;
        }
        let expected_outputs = if reloads { &["rows=4".to_owned()] } else { &step.outputs[..] };

        self.workspace.write("spec/task.json", step.document.as_ref().context("no document")?.get())?;
        self.workspace.write("outputs", "")?;

        let mut command = self.command("/srv/bin/berth-transfer");
        command.arg("/srv/spec").env("BERTH_OUTPUT", "/srv/outputs").envs(&step.environment);
        self.servers.take_traffic();
        let result = command.output()?;
        let traffic = self.servers.take_traffic();

        let log = String::from_utf8_lossy(&result.stderr);
        ensure!(result.status.code() == Some(step.code), "{}: {log}", result.status);
        ensure!(log.contains(&step.log), "the log lacks `{}`: {log}", step.log);
        ensure!(step.max_traffic.is_none_or(|max| traffic <= max), "{traffic} bytes were exchanged: {log}");

        let outputs = String::from_utf8(self.workspace.read("outputs")?)?;
        for expected in expected_outputs {
            ensure!(outputs.lines().any(|line| line == expected), "no `{expected}` in\n{outputs}{log}");
        }
        if !step.listing.is_empty() {
            ensure_listing(&result.stdout, &step.listing)?;
        }

        let found = self.sh(&step.check)?;
        ensure!(found == step.found, "found\n{found}instead of\n{}after\n{log}", step.found);
        Ok(())
    }

    fn sh(&self, script: &str) -> Result<String> {
        if script.is_empty() {
            return Ok(String::new());
        }

        let mut command = self.command("bash");
        command.arg("-c").arg(format!("{CLIENTS}{script}")).env("HOST", self.host);
        command.envs(self.servers.azurite.as_ref().map(|azurite| ("SAS", azurite.account().account_sas())));
        command.envs(env::vars_os().filter(|(name, _)| name == "BERTH_TEST_POSTGRES"));
        stdout_of(&mut command)
    }

    fn command(&self, program: &str) -> Command {
        let path = format!("/usr/bin:/bin:{}", env::var("PATH").unwrap_or_default());
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", ENTER]).arg(self.workspace.dir()).arg(program);
        command.env_clear().env("PATH", path).env("BERTH_NODE", "corpus");
        command
    }
}

fn ensure_listing(printed: &[u8], expected: &[Map<String, Value>]) -> Result<()> {
    let lines: Vec<Value> =
        serde_json::Deserializer::from_slice(printed).into_iter().collect::<Result<_, _>>()?;
    ensure!(lines.len() == expected.len(), "listed {lines:#?} instead of {expected:#?}");

    for (line, fields) in lines.iter().zip(expected) {
        ensure!(
            fields.iter().all(|(name, value)| line[name] == *value),
            "listed {line} instead of {fields:?}"
        );
    }
    Ok(())
}
