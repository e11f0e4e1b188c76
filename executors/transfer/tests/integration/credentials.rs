//! Cloud identities and TLS. Tokens come from local endpoints, and are checked by Azurite and SeaweedFS.

mod aws;
mod azure;
mod google;
mod token_service;

use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use crate::support::{ObjectStore, PrivateCa, Run, Workspace, exit};
use token_service::{Response, serve};

/// A store, and a workspace in which it is the connection `cloud`.
struct Cloud<'a> {
    workspace: Workspace,
    store: &'a dyn ObjectStore,
    /// The URL scheme.
    kind: &'static str,
    /// The settings that locate the store.
    location: String,
}

impl Cloud<'_> {
    /// Sets the connection's remaining settings, which are separated by whitespace, and its secret.
    fn connect(&self, settings: &str, secret: &str) -> Result<()> {
        let all = format!("kind={} {} {settings}", self.kind, self.location);
        self.workspace.connect("cloud", &format!("{}\n{secret}\n", lines(&all)))
    }

    /// Uploads a file called `name`, with further environment variables.
    fn upload(&self, name: &str, variables: &[(&str, &str)]) -> Result<Run> {
        self.workspace.write(name, name)?;
        let mut command =
            self.workspace.command(&format!("from $DIR/{name}\nto {}://cloud/raw/\n", self.kind))?;
        Run::of(without_cloud_variables(&mut command).envs(variables.iter().copied()))
    }

    /// Like [`Cloud::upload`], and checks that the file has arrived.
    fn ensure_upload(&self, name: &str, variables: &[(&str, &str)]) -> Result<()> {
        self.upload(name, variables)?
            .expect(exit::OK, "complete: 1 file")
            .with_context(|| name.to_owned())?;
        ensure!(self.store.get(&format!("raw/{name}"))?.text() == name);
        Ok(())
    }

    /// Checks that a task cannot use a provider of the machine itself, but can use the token that the agent
    /// fetches from it.
    fn ensure_lent_only_by_the_agent(&self, provider: &str) -> Result<()> {
        // This variable tells the program that it runs as a task.
        let task = [("BERTH_TASK", "copy")];
        self.connect(provider, "")?;
        self.upload("node", &task)?.expect(exit::ACCESS_DENIED, "--auth node")?;

        // Act as the agent: fetch a token, and put it next to the connection.
        let mut fetch = Command::new(env!("CARGO_BIN_EXE_berth-transfer"));
        without_cloud_variables(&mut fetch).arg("--fetch-token").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = fetch.spawn()?;
        let identity = lines(&format!("kind={} {provider}", self.kind));
        child.stdin.take().context("no stdin")?.write_all(identity.as_bytes())?;
        self.workspace.write("spec/cloud.token", child.wait_with_output()?.stdout)?;
        self.connect("auth=node identity=lake", "")?;
        self.ensure_upload("node", &task)
    }
}

fn lines(settings: &str) -> String {
    settings.split_whitespace().flat_map(|setting| [setting, "\n"]).collect()
}

/// Hides the identity of the machine that runs the tests.
fn without_cloud_variables(command: &mut Command) -> &mut Command {
    for (name, _) in std::env::vars_os() {
        if ["AWS_", "AZURE_", "IDENTITY_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    command
}

#[test]
fn https_source_is_verified_against_the_roots_of_the_system() -> Result<()> {
    let workspace = Workspace::new()?;
    let ca = PrivateCa::new()?;
    let spec = format!("from {}/a\nto $DIR/out/\n", serve(Some(&ca), |_| Response::ok("content"))?);
    workspace.run(&spec)?.expect(exit::ACCESS_DENIED, "cannot establish TLS")?;
    let roots = ca.write_server_files(workspace.dir())?.ca;
    Run::of(workspace.command(&spec)?.env("SSL_CERT_FILE", roots))?.expect(exit::OK, "complete: 1 file")?;
    ensure!(workspace.read("out/a")? == b"content");
    Ok(())
}
